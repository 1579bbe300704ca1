"""Tests that a job's output files are stored as blobs, and that too much output is an error."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from grid.ipc.control_client import plain
from grid.platform import stubs
from grid.protocol import codec, limits, listing
from grid.protocol.job import FINISHED, BlobRef, Outcome, OutputFile
from grid.scheduler.output import output_files, output_search
from grid.scheduler.output.output_files import keep_output
from grid.storage.blobs.store import BlobStore
from grid.storage.payload import Spool


def workspace(tmp_path: Path, **env: str) -> Any:
    setup = SimpleNamespace(
        workdir=str(tmp_path / "code/job"), code=str(tmp_path / "code"), env=env
    )
    table = stubs.Table(str(tmp_path)) if stubs.can_exist_in(tmp_path) else None
    data = SimpleNamespace(inputs=None)
    return SimpleNamespace(
        folder=tmp_path, setup=setup, spool=Spool(tmp_path), stubs=table, data=data
    )


async def keep(
    tmp_path: Path, **env: str
) -> tuple[tuple[OutputFile, ...], list[dict[str, Any]], str]:
    """Keep the driver's folder. Return the outcome's entries, the files with their data, and the
    error.
    """
    store: Any = BlobStore(tmp_path / "blobs", 1 << 30)
    services: Any = SimpleNamespace(store=store, name="this peer")
    entries, error, *_ = await keep_output(
        workspace(tmp_path, **env), tmp_path / "work/driver", services, "outcome"
    )
    files = [listing.entry_of(entry) for entry in entries if entry.name != listing.PLACEHOLDER]
    for entry in entries:
        if entry.name == listing.PLACEHOLDER and entry.start:
            files += listing.unpack_page(await store.read(entry.blob.id, 0, entry.blob.size))
    files = plain(files)
    for file in files:
        file["data"] = await store.read(bytes.fromhex(file["blob"]), file["start"], file["size"])
    assert listing.count(entries) == len(files)
    # which is what replicas keep
    assert set(store.pinned_by("outcome")) == {entry.blob.id for entry in entries}
    return entries, files, error


def write(tmp_path: Path, sizes: dict[str, int]) -> None:
    (tmp_path / "code/job").mkdir(parents=True, exist_ok=True)
    for name, size in sizes.items():
        (path := tmp_path / "work/driver/job" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(bytes(size))


async def leave(tmp_path: Path, names: list[str]) -> tuple[dict[str, tuple[int, bytes]], str]:
    """Gather a folder in which a driver made these files, changed one and left one as it was."""
    code, root = tmp_path / "code", tmp_path / "work/driver"
    for folder in (code, root):
        (folder / "job/empty").mkdir(parents=True)
        for name in ("changed", "kept"):
            (folder / "job" / name).write_text("as sent")
            os.utime(folder / "job" / name, (1, 1))
    (root / "job/changed").write_text("anew")
    (root / "job/link").symlink_to(root / "job/changed")
    (root / "job/new").mkdir()
    for name in names:
        (root / name).write_text(name)
    _, files, error = await keep(tmp_path)
    return {file["name"]: (stat.S_IFMT(file["mode"]), file["data"]) for file in files}, error


async def test_what_is_new_or_changed_is_kept(tmp_path: Path) -> None:
    found, error = await leave(tmp_path, ["job/a", "beside"])
    assert not error
    assert found == {
        "../beside": (stat.S_IFREG, b"beside"),
        "a": (stat.S_IFREG, b"job/a"),
        "changed": (stat.S_IFREG, b"anew"),
        "link": (stat.S_IFLNK, b"changed"),
        "new": (stat.S_IFDIR, b""),
    }


async def test_long_list_of_files_goes_into_pages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listing, "PAGE_BYTES", 5_000)
    monkeypatch.setattr(output_files, "PACKED_FILES_MAX", 70)
    monkeypatch.setattr(output_search, "SORTED_AT_ONCE", 30)
    sizes = {f"{i % 7}/caf\udce9 {i}": i for i in range(200)} | {"3/large": 2 << 20}
    write(tmp_path, sizes)
    entries, files, error = await keep(tmp_path)
    assert not error
    assert {file["name"]: len(file["data"]) for file in files} == sizes
    assert {entry.name for entry in entries} == {listing.PLACEHOLDER}
    assert sum(bool(entry.start) for entry in entries) == 4
    assert [file["name"] for file in files if file["name"] != "3/large"] == sorted(
        sizes.keys() - {"3/large"}
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "name", "fits"),
    [
        (10_000, lambda i: f"out/{i}.txt", True),
        (10_001, str, False),
        (10_000, lambda i: f"{'x' * 300}{i}", False),
        (10_000, lambda _: os.urandom(90).hex(), False),
    ],
    ids=["usual", "one too many", "too long for a command", "too long for the log"],
)
def test_outcome_names_the_files_that_earlier_versions_could_fetch(
    count: int, name: Any, fits: bool
) -> None:
    files = [
        OutputFile(name(i), BlobRef(bytes(32), 1 << 20), start=i, size=1, time_ns=1 << 60)
        for i in range(count)
    ]
    assert output_files._fit_outcome(files) == fits


def test_outcome_stored_by_an_earlier_version_opens() -> None:
    stored = codec.encode(
        [FINISHED, 0, "", 1.0, [["a.txt", [bytes(32), 9], 0o644, 4, 5, 7]], 0, 0, False, 0, ""]
    )
    assert listing.count(codec.decode(stored, Outcome).files) == 1


async def test_too_many_files_are_taken_from_the_fullest_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "OUTPUT_FILES_MAX", 50)
    write(
        tmp_path,
        {**{f"parts/{i}": 1 for i in range(300)}, "a/report": 1, "summary": 1, "z/report": 1},
    )
    _, files, error = await keep(tmp_path)
    assert len(files) == 50
    assert {"a/report", "summary", "z/report"} < {file["name"] for file in files}
    assert error.startswith(
        "253 of 303 files that the script left on this peer are lost: a job can return at most 50 files"
    )


async def test_stubs_are_named_without_being_read(tmp_path: Path) -> None:
    if not stubs.can_exist_in(tmp_path):
        pytest.skip("this file system has no file handles")
    write(tmp_path, {"a": 1, "z": 1})
    for name, content, size in (
        ("frame", stubs.Content(b"f" * 32, 3 << 30), 3 << 30),
        ("renamed input", stubs.Content(b"p" * 32, 900, 100), 50),
    ):
        stubs.Table(str(tmp_path)).create(
            str(tmp_path / "work/driver/job" / name), content, size, 0o644
        )
    store = BlobStore(tmp_path / "blobs", 0)
    services: Any = SimpleNamespace(store=store, name="this peer")
    kept = await keep_output(workspace(tmp_path), tmp_path / "work/driver", services, "outcome")
    assert {file.name: (file.blob, file.start, file.size) for file in kept.files[:2]} == {
        "frame": (BlobRef(b"f" * 32, 3 << 30), 0, 3 << 30),
        "renamed input": (BlobRef(b"p" * 32, 900), 100, 50),
    }
    assert (len(kept.files), len(store), kept.error) == (4, 1, "")


@pytest.mark.slow
async def test_outcome_of_very_many_large_files_fits_into_the_log(tmp_path: Path) -> None:
    files = output_files._FileList(BlobStore(tmp_path, 1 << 30), "outcome")
    for number in range(100_000):
        await files.add(OutputFile(str(number), BlobRef(os.urandom(32), 1 << 20), size=1 << 20))
    await files.close()
    assert listing.count(files.entries()) == 100_000
    assert len(codec.encode(files.entries())) < 1000


async def test_job_is_told_while_it_runs_that_it_has_passed_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(limits, "OUTPUT_FILES_MAX", 20)
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)
    told: list[str] = []
    write(tmp_path, {f"out/{i}/part": 1 for i in range(20)})
    watched = (
        workspace(tmp_path),
        tmp_path / "work/driver",
        trio.Event(),
        lambda key, text: told.append(text),
    )
    with trio.fail_after(100):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(output_search.warn_of_limits, *watched)
            await trio.sleep(10)
            assert not told
            write(tmp_path, {"one more": 1})
    assert [text.partition(",")[0] for text in told] == ["the job has written more than 20 files"]


async def inline(function: Any, *arguments: Any, **_: Any) -> Any:
    return function(*arguments)


@pytest.mark.parametrize("mask", [0o022, 0o002, 0o027])
async def test_modes_are_recorded_as_the_script_asked_for_them(tmp_path: Path, mask: int) -> None:
    write(tmp_path, {"plain": 1, "program": 1, "key": 1, "private/large": 2 << 20, "open/file": 1})
    made = {
        "plain": 0o666,
        "program": 0o777,
        "key": 0o600,
        "private": 0o700,
        "private/large": 0o666,
        "open/file": 0o666,
    }
    for name, mode in (made | {"open": 0o777}).items():
        (tmp_path / "work/driver/job" / name).chmod(mode & ~mask)
    _, files, _ = await keep(tmp_path, GRID_UMASK=f"{mask:03o}")
    assert {file["name"]: file["mode"] & 0o777 for file in files} == made
    assert [file["name"] for file in files][-3:-1] == ["private", "private/large"]
