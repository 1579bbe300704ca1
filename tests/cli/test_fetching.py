"""Tests the download of a job's output files, including long file lists and file permissions."""

from __future__ import annotations

import os
import stat
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from blake3 import blake3

from cli import dead_paths
from cli.errors import Failure
from cli.history import History, Kind, Record
from grid.ipc.answers.following import File
from grid.packing.versions import Version
from grid.protocol import limits, listing
from grid.protocol.job import BlobRef, OutputFile
from tests.cli import downloading

PACK = BlobRef(b"p" * 32, 10)
PAGE = b"l" * 32


def peer_with(page: bytes) -> tuple[Any, str, list[File]]:
    """Return the first arguments of `fetch`, for a job whose file list is stored in `page`.

    The contents of the listed files are slices of b"0123456789".
    """
    blobs = {PACK.id.hex(): b"0123456789", PAGE.hex(): page}
    client = SimpleNamespace(
        home="",
        stream=lambda _, job, name, blob, start, size, whole: [
            ("", {}, blobs[blob][start : start + size])
        ],
        call=mock.Mock(),
    )
    entries = [
        OutputFile(listing.PLACEHOLDER, BlobRef(PAGE, len(page)), start=1),
        OutputFile(listing.PLACEHOLDER, PACK),
    ]
    return client, "job", [listing.entry_of(entry) for entry in entries]


def fetch(into: Path, modes: dict[str, int]) -> dict[str, int]:
    """Fetch files with these recorded modes, and return the modes that they get."""
    downloading.fetch(
        *peer_with(
            listing.pack_page([OutputFile(name, PACK, mode, 0, 1) for name, mode in modes.items()])
        ),
        into,
    )
    return {name: stat.S_IMODE((into / name).stat().st_mode) for name in modes}


@pytest.fixture(params=[0o002, 0o022, 0o077], ids=oct)
def mask(request: pytest.FixtureRequest) -> Iterator[int]:
    before = os.umask(request.param)
    yield request.param
    os.umask(before)


def test_files_on_a_page_come_home(tmp_path: Path) -> None:
    page = listing.pack_page(
        [OutputFile(f"out/{i}", PACK, 0o666, i, 2) for i in range(9)] + [OutputFile("empty", PACK)]
    )
    downloading.fetch(*peer_with(page), tmp_path)
    assert {path.name: path.read_text() for path in (tmp_path / "out").iterdir()} == {
        str(i): f"{i}{i + 1}" for i in range(9)
    }
    assert sorted(os.listdir(tmp_path)) == ["empty", "out"]


@pytest.mark.parametrize(
    "page",
    [
        b"garbage",
        zlib.compress(b"\x91\x01"),
        listing.pack_page([OutputFile(str(i), PACK) for i in range(4)]),
    ],
    ids=["not packed", "no rows", "too many rows"],
)
def test_damaged_page_is_an_error_and_nothing_is_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, page: bytes
) -> None:
    monkeypatch.setattr(limits, "OUTPUT_FILES_MAX", 3)
    with pytest.raises(Failure, match="list of files is damaged"):
        downloading.fetch(*peer_with(page), tmp_path)
    assert not os.listdir(tmp_path)


def test_new_files_and_folders_get_the_users_umask(tmp_path: Path, mask: int) -> None:
    modes = {
        "a/plain": 0o666,
        "a/program": 0o777,
        "key": 0o600,
        "private": stat.S_IFDIR | 0o700,
        "empty": stat.S_IFDIR | 0o777,
    }
    assert fetch(tmp_path, modes) == {name: mode & 0o777 & ~mask for name, mode in modes.items()}
    assert stat.S_IMODE((tmp_path / "a").stat().st_mode) == 0o777 & ~mask


def test_overwritten_file_keeps_its_mode_unless_the_script_chose_one(
    tmp_path: Path, mask: int
) -> None:
    for name, mode in {"private": 0o600, "shared": 0o664, "program": 0o750, "key": 0o644}.items():
        (tmp_path / name).touch()
        (tmp_path / name).chmod(mode)
    got = fetch(tmp_path, {"private": 0o666, "shared": 0o666, "program": 0o666, "key": 0o600})
    assert got == {"private": 0o600, "shared": 0o664, "program": 0o750, "key": 0o600}


def test_setgid_folder_and_default_acl_work_as_for_plain_python(tmp_path: Path, mask: int) -> None:
    group = 4242 if os.geteuid() == 0 else os.getgroups()[-1]
    os.chown(tmp_path, -1, group)
    tmp_path.chmod(0o2770)
    owner, owning_group, named_group, limit, others = 0x01, 0x04, 0x08, 0x10, 0x20
    rules = [
        (owner, 7, -1),
        (owning_group, 7, -1),
        (named_group, 7, 4243),
        (limit, 7, -1),
        (others, 0, -1),
    ]
    try:
        os.setxattr(
            tmp_path,
            "system.posix_acl_default",
            struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *r) for r in rules),
        )
    except (OSError, AttributeError):
        pytest.skip("this disk has no ACLs")
    (tmp_path / "plain").mkdir()
    (tmp_path / "plain/file").write_text("0")

    def rights(name: str) -> tuple[int, int, bytes]:
        status = (tmp_path / name).stat()
        return (
            status.st_mode,
            status.st_gid,
            os.getxattr(tmp_path / name, "system.posix_acl_access"),
        )

    for _ in ("new", "overwritten"):
        assert fetch(tmp_path, {"job/file": 0o666}) == {"job/file": 0o660}
        assert (rights("job"), rights("job/file")) == (rights("plain"), rights("plain/file"))


def fetch_contents(into: Path, contents: dict[str, bytes], mode: int = 0o666, history=None) -> None:
    """Fetch files that each have a blob of their own."""
    blobs = {name: BlobRef(blake3(data).digest(), len(data)) for name, data in contents.items()}
    client: Any = SimpleNamespace(
        home="", stream=lambda _, name, **place: [("", {}, contents[name])], call=mock.Mock()
    )
    files = [OutputFile(name, blob, mode, 0, blob.size) for name, blob in blobs.items()]
    downloading.fetch(client, "job", [*map(listing.entry_of, files)], into, history=history)


DEAD = b"/srv/a peer/workspaces/12/work/worker-3/desk/a.dat"


def test_one_warning_names_the_files_with_paths_into_the_workspace(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    contents = {
        "a.list": b"x\n" * 50_000 + DEAD,
        "b.json": b'{"in": "/h/workspaces/0/work/driver-1/w"}',
        "similar": b"/workspaces/1/work/a workspaces/x/work/worker-1/ /work/worker-2/w/a",
        "slurm-5_1.out": DEAD,
        "train.log": DEAD,
        "late": bytes(dead_paths.SEARCHED_BYTES_MAX) + DEAD,
    }
    fetch_contents(tmp_path, contents)
    (warning,) = (line for line in capsys.readouterr().err.splitlines() if "warning:" in line)
    assert warning.startswith("warning: the paths in a.list and b.json lead into")
    assert {name: (tmp_path / name).read_bytes() for name in contents} == contents


def test_link_into_another_workers_copy_is_explained(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fetch_contents(tmp_path, {"latest": DEAD}, stat.S_IFLNK)
    assert "the paths in latest lead into" in capsys.readouterr().err
    assert not (tmp_path / "latest").is_symlink()


def test_links_that_lead_out_are_left_out_with_one_note(tmp_path: Path, capsys) -> None:
    links = {"log": b"/root/.cache/wandb/core.log", "up": b"../../x", "best": b"model.pt"}
    fetch_contents(tmp_path, links, stat.S_IFLNK)
    assert capsys.readouterr().err.count("left out: log and up") == 1
    assert [path.name for path in tmp_path.iterdir() if path.is_symlink()] == ["best"]


@pytest.mark.parametrize(
    ("new", "case", "is_extended"),
    [
        (b"one two", "", True),
        (b"ONE two", "", False),
        (b"one two", "edited", False),
        (b"one two", "linked", False),
    ],
)
def test_an_early_copy_grows_in_place_only_if_it_is_ours_and_a_prefix(
    tmp_path, new, case, is_extended
):
    (path := tmp_path / "events").write_bytes(b"one")
    history = History(Record(), "job")
    history.add(str(path), Kind.EARLY_COPY, Version.of([b"one"]))
    history.record.save()
    if case == "edited":
        path.write_bytes(b"own")
    if case == "linked":
        os.link(path, tmp_path / "backup")
    with path.open("rb") as reader:
        fetch_contents(tmp_path, {"events": new}, history=history)
        assert reader.read() == (new if is_extended else b"own" if case == "edited" else b"one")
    assert path.read_bytes() == new


def test_startup_file_is_refused_only_if_the_job_has_changed_it(tmp_path: Path) -> None:
    (tmp_path / ".Rprofile").write_text("mine")
    fetch_contents(tmp_path, {".Rprofile": b"mine"})
    with pytest.raises(Failure, match=r"not written: \.Rprofile"):
        fetch_contents(tmp_path, {".Rprofile": b"theirs"})
    assert (tmp_path / ".Rprofile").read_text() == "mine"
