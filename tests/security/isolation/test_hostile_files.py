"""What the peer and the command line do with names and files that a job chose."""

from __future__ import annotations

import io
import os
import stat
import tarfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from cli.errors import Failure
from grid.platform.notifications import COUNTING
from grid.protocol.errors import RefusedError
from grid.scheduler.output import output_files
from grid.storage import payload, trees
from grid.storage.blobs.store import BlobStore
from grid.worker import tarball, workspace_builder
from tests.cli import downloading
from tests.cli.downloading import offered

pytestmark = pytest.mark.slow


@pytest.fixture
def secret(tmp_path: Path) -> Path:
    (tmp_path / "outside").mkdir()
    (tmp_path / "outside/key").write_text("decoy")
    return tmp_path / "outside/key"


@pytest.fixture
def spool(tmp_path: Path) -> payload.Spool:
    for name in ("held", "spool"):
        (tmp_path / name).mkdir()
    return payload.Spool(tmp_path / "held", tmp_path / "spool", hostile=True)


def test_peer_takes_only_regular_files_of_the_job(spool: payload.Spool, secret: Path) -> None:
    theirs = spool.exchange.folder
    (theirs / "link").symlink_to(secret)
    (theirs / "way").symlink_to(secret.parent)
    os.mkfifo(theirs / "pipe")
    with (theirs / "holes").open("wb") as file:
        file.truncate(1 << 36)
    for name in (
        str(secret),
        "../outside/key",
        "link",
        "way/key",
        "way/",
        "pipe",
        "holes",
        "..",
        "a\0",
    ):
        with pytest.raises(OSError):  # noqa: PT011
            spool.take(os.path.join(theirs, name))
    assert not list(spool.folder.iterdir())
    assert secret.read_text() == "decoy"


def test_peer_gives_files_into_the_jobs_folder_alone(spool: payload.Spool, secret: Path) -> None:
    (spool.exchange.folder / "key").symlink_to(secret)
    (part := spool.exchange.private_path()).write_text("part")
    assert spool.exchange.give(part, str(secret)).read_text() == "part"
    assert secret.read_text() == "decoy"


@pytest.mark.parametrize("size", [5, 2 << 20])
@pytest.mark.parametrize("swapped", ["out", "out/key"])
async def test_output_that_becomes_a_link_after_it_was_listed(
    spool: payload.Spool,
    secret: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    size: int,
    swapped: str,
) -> None:
    root, left_in = tmp_path / "work/driver", output_files.left_in
    (root / "out").mkdir(parents=True)
    (root / "out/key").write_bytes(bytes(size))
    os.truncate(secret, size)

    def swap(*where: Any) -> Any:
        found = left_in(*where)
        trees.remove(root / swapped)
        (root / swapped).symlink_to(secret.parent if swapped == "out" else secret)
        return found

    monkeypatch.setattr(output_files, "left_in", swap)
    setup = SimpleNamespace(workdir="", code=str(tmp_path / "code"), env={})
    place: Any = SimpleNamespace(folder=tmp_path, spool=spool, setup=setup, stubs=None)
    place.data = SimpleNamespace(inputs=None)
    services: Any = SimpleNamespace(store=BlobStore(tmp_path / "blobs", 1 << 30), name="here")
    kept, error, *_ = await output_files.keep_output(place, root, services, "outcome")
    assert (kept, len(services.store), error[:12]) == ((), 0, "1 of 1 files")


@pytest.mark.parametrize("script_folder", ["/root/.ssh", "//root", "/../..", "..", "a/../..", ""])
@pytest.mark.parametrize("name", ["authorized_keys", "..", "../../x", "/x", "a/../../x"])
def test_no_name_of_a_script_or_an_input_leads_out_of_the_job(
    script_folder: str, name: str
) -> None:
    place = Path(workspace_builder._input_place(script_folder, name))
    assert not place.is_absolute()
    assert ".." not in place.parts


def test_compressed_archive_is_not_unpacked(tmp_path: Path) -> None:
    with tarfile.open(tmp_path / "bomb", "w:gz") as tar:
        tar.addfile(tarfile.TarInfo("job.py"), io.BytesIO())
    with pytest.raises(RefusedError, match="damaged"):
        tarball.unpack(tmp_path / "bomb", tmp_path / "code")


def test_archive_with_a_huge_header_is_not_parsed(tmp_path: Path) -> None:
    member = tarfile.TarInfo("job.py")
    member.pax_headers = {"comment": "x" * (1 << 20)}
    (tmp_path / "bomb").write_bytes(member.tobuf())
    with pytest.raises(RefusedError, match="a header is too long"):
        tarball.unpack(tmp_path / "bomb", tmp_path / "code")


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's, in which `grid submit` was typed."""
    (tmp_path / "home/project/.git").mkdir(parents=True)
    (tmp_path / "home/shortcut").symlink_to("project/.git")
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "home")
    return tmp_path / "home"


@pytest.mark.parametrize(
    "name",
    [
        ".bashrc",
        ".anything",
        ".ssh/config",
        "project/.git/hooks/x",
        "a/../a/.envrc",
        "shortcut/config",
        "../etc/x",
    ],
)
def test_nothing_comes_home_that_would_run_unasked(home: Path, name: str) -> None:
    with pytest.raises(Failure, match="not written"):
        downloading.fetch_in_place(
            *offered({name: (0o644, "evil"), "data.zarr/.zarray": (0o644, "")}),
            home.parent / "tmp/job.py",
            [],
        )
    assert not os.path.lexists(os.path.normpath(home / name))
    assert (home / "data.zarr/.zarray").exists()
    downloading.fetch(*offered({name: (0o644, "evil")}), home / "new")


@pytest.mark.parametrize(
    "name",
    ["bin/ls", "env/bin/activate", "conda/bin/python", "peer/machine.json", "__pycache__/a.pyc"],
)
def test_nothing_comes_home_into_programs_or_a_peers_home(home: Path, name: str) -> None:
    for mark in ("env/pyvenv.cfg", "conda/conda-meta", "peer/control.sock"):
        (home / mark).parent.mkdir()
        (home / mark).touch()
    with pytest.raises(Failure, match="would run or read"):
        downloading.fetch_in_place(
            *offered({name: (0o755, "evil"), "project/bin/tool": (0o755, "")}), home / "job.py", []
        )
    assert not (home / name).exists()
    assert (home / "project/bin/tool").exists()


def test_link_in_a_named_folder_opens_no_neighbour(
    capsys, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(home / "project")
    (home / "other").mkdir()
    links = {"../out/way": (stat.S_IFLNK, "../other"), "../out/latest": (stat.S_IFLNK, "run-1")}
    downloading.fetch_in_place(
        *offered(links | {"../out/way/main.py": (0o644, "evil")}), Path("job.py"), ["../out"]
    )
    assert "left out: ../out/way" in capsys.readouterr().err
    assert not list((home / "other").iterdir())
    assert (home / "out/latest").is_symlink()


def test_folder_is_checked_again_after_a_link_has_taken_its_name(home: Path) -> None:
    (home / "later").symlink_to("project")
    (home / "project/way").symlink_to(".")
    (home / "other/way").mkdir(parents=True)
    (home / "other/way/hooks").symlink_to("../../project/.git")
    first = {"later/way/hooks/harmless": (0o644, ""), "later": (stat.S_IFLNK, "other")}
    with pytest.raises(Failure, match="would run or read"):
        downloading.fetch_in_place(
            *offered(first | {"later/way/hooks/config": (0o644, "evil")}), home / "job.py", []
        )
    assert not list((home / "project/.git").iterdir())


def test_files_come_home_plain(capsys, home: Path) -> None:
    modes = {"setuid": 0o6777, "device": stat.S_IFBLK | 0o666}
    links = {"up": "later/..", "later": ".", "loop": "loop", "hooks": "project/.git", "etc": "/etc"}
    contents = {name: (mode, "") for name, mode in modes.items()} | {
        name: (stat.S_IFLNK, to) for name, to in links.items()
    }
    downloading.fetch_in_place(*offered(contents), home / "job.py", [])
    assert "left out: hooks and etc" in capsys.readouterr().err
    assert all((home / name).lstat().st_mode & ~0o777 == stat.S_IFREG for name in modes)
    assert (home / "up").resolve() == home


def test_walk_that_begins_during_the_removal_leaves_no_folder_behind(tmp_path, monkeypatch):
    workspace = tmp_path / "workspace"
    (workspace / "work").mkdir(parents=True)
    (workspace / "work/result").touch()
    listdir = os.listdir
    walks = []

    def list_and_begin_a_walk(folder):
        names = listdir(folder)
        if "result" in names:
            with trees.announced_walk(workspace, COUNTING):
                walks.append((workspace / "work" / COUNTING).exists())
        return names

    with monkeypatch.context() as patches:
        patches.setattr(os, "listdir", list_and_begin_a_walk)
        trees.remove(workspace)
    assert walks == [True]
    assert not workspace.exists()
