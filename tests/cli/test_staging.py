"""Tests the download of large output files, from the command's request to the holders' answers."""

from __future__ import annotations

import errno
import os
import shutil
import stat
import struct
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from cli import staging
from cli.destination import Destination
from cli.display import progress
from cli.staging import Staging
from dht.core.identity import PeerId
from grid.ipc.answers.following import File
from grid.ipc.control_client import ControlError
from grid.peer.commands import downloads
from grid.protocol.answers import FinishedFiles
from grid.storage.blobs.blob import CHUNK_BYTES, BlobId, BlobMissing, blob_id
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.store import BlobStore
from simulations.host import LocalCall
from tests.cli import downloading
from tests.storage.blobs.faulty import FaultyDisk
from tests.storage.blobs.helpers import GIB
from tests.storage.blobs.world import A, B, hashes_of

JOB = "ab" * 32
TIME_NS = 1_700_000_000 * 10**9
ONE, TWO = b"1" * (3 * CHUNK_BYTES + 5), b"2" * CHUNK_BYTES
CONTENTS = {blob_id(data): data for data in (ONE, TWO)}


class Events(list[Any]):
    result: Any = None


class Machine:
    """Acts as the user's client and peer. The peer A has nothing, and B has the job's blobs."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.disk = FaultyDisk()
        self.store = BlobStore(home, GIB, disk=self.disk)
        self.held = dict(CONTENTS)
        self.received = 0
        self.received_max = float("inf")
        self.fetcher = Fetcher(self.store, self._read)
        self.queries = SimpleNamespace()

    async def _read(self, peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
        data = self.held.get(BlobId(name[:32]))
        if peer == A or data is None or self.received >= self.received_max:
            raise BlobMissing
        if len(name) > 32:
            return hashes_of(data)[offset : offset + length]
        self.received += length
        return data[offset : offset + length]

    def download(self, folder: Path) -> downloads.Download:
        async def search(blob: BlobId) -> list[PeerId]:
            return [A, B]

        holders: Any = SimpleNamespace(
            connected=lambda: [A], search=search, queries=self.queries, job=JOB
        )
        return downloads.Download(self.fetcher, holders, folder)

    def stream(self, method: str, job: str, folder: bytes, blobs: Any) -> Events:
        events = Events()
        call: Any = LocalCall({}, lambda *event: events.append(event))
        events.result = trio.run(self.download(Path(os.fsdecode(folder))).rest, call, blobs)
        return events

    def call(self, method: str, job: str) -> None:
        assert method == "downloaded"

    def fetch(self, into: Path, *files: File) -> None:
        client: Any = self
        downloading.fetch(client, JOB, files, into)


def file(name: str, data: bytes, start: int = 0, size: int = 0, mode: int = 0o666) -> File:
    blob = blob_id(data).hex()
    size = size or len(data)
    return File(
        name=name, size=size, mode=mode, time_ns=TIME_NS, blob=blob, start=start, whole=len(data)
    )


def contents(folder: Path) -> dict[str, bytes]:
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path / "home")


@pytest.fixture
def out(tmp_path: Path) -> Iterator[Path]:
    (tmp_path / "out").mkdir()
    before = os.umask(0o027)
    yield tmp_path / "out"
    os.umask(before)


def test_each_blob_arrives_once_and_not_in_the_store(machine: Machine, out: Path) -> None:
    parts = file("pack/x", TWO, 0, 7), file("pack/y", TWO, 7, len(TWO) - 7)
    machine.fetch(out, file("a", ONE), *parts, file("sub/b", ONE, mode=0o777))
    assert contents(out) == {"a": ONE, "sub/b": ONE, "pack/x": TWO[:7], "pack/y": TWO[7:]}
    assert sorted(os.listdir(out)) == ["a", "pack", "sub"]
    assert (machine.received, len(machine.store)) == (len(ONE) + len(TWO), 0)
    found = [(out / name).stat() for name in ("a", "sub/b")]
    assert [(stat.S_IMODE(each.st_mode), each.st_mtime_ns, each.st_nlink) for each in found] == [
        (0o640, TIME_NS, 1),
        (0o750, TIME_NS, 1),
    ]


def test_blob_in_the_store_is_copied_and_never_linked(machine: Machine, out: Path) -> None:
    blob = trio.run(machine.store.put, ONE)
    machine.fetch(out, file("a", ONE))
    assert (contents(out), machine.received, machine.store.links(blob)) == ({"a": ONE}, 0, 1)


def test_download_resumes_within_a_file_after_its_holder_was_lost(
    machine: Machine, out: Path
) -> None:
    files = file("b", TWO), file("a", ONE)
    machine.fetch(out, files[0])
    machine.received_max = len(TWO) + 2 * CHUNK_BYTES
    for _ in ("cut off", "absent from the start"):
        with pytest.raises(ControlError, match="intact copy of the file 'a'") as caught:
            machine.fetch(out, *files)
    assert caught.value.hint.endswith(f"grid result {JOB[:8]} -o {out}")
    assert not (out / "a").exists()
    machine.received_max = float("inf")
    machine.fetch(out, *files)
    assert sorted(os.listdir(out)) == ["a", "b"]
    assert (contents(out), machine.received) == ({"a": ONE, "b": TWO}, len(ONE) + len(TWO))


def test_file_with_the_same_size_and_time_but_other_content_is_replaced(
    machine: Machine, out: Path
) -> None:
    (out / "b").write_bytes(bytes(len(TWO)))
    os.utime(out / "b", ns=(TIME_NS, TIME_NS))
    machine.fetch(out, file("b", TWO))
    assert contents(out) == {"b": TWO}


def test_disk_that_fills_up_keeps_what_has_arrived(machine: Machine, out: Path) -> None:
    machine.disk.free_bytes = 2 * CHUNK_BYTES
    with pytest.raises(ControlError, match="is full") as caught:
        machine.fetch(out / "new", file("a", ONE), file(".envrc", ONE))
    assert f"grid result {JOB[:8]} -o {out}/new" in caught.value.hint
    machine.disk.free_bytes, machine.received = float("inf"), 0
    machine.fetch(out / "new", file("a", ONE), file(".envrc", ONE))
    assert contents(out) == {"new/a": ONE, "new/.envrc": ONE}, "the folder still counts as new"
    assert machine.received <= len(ONE) - 2 * CHUNK_BYTES + 5


def test_destination_without_room_is_refused_before_anything_moves(
    machine: Machine, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (out / "a").write_text("old")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=GIB, free=1 << 20))
    with pytest.raises(ControlError, match=r"need another 3\.0 MiB, but .* only 1\.0 MiB free"):
        machine.fetch(out, file("a", ONE))
    assert (contents(out), machine.received) == ({"a": b"old"}, 0)


def test_more_blobs_than_one_request_names(
    machine: Machine, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staging, "BLOBS_PER_REQUEST", 1)
    machine.fetch(out, file("a", ONE), file("b", TWO))
    assert contents(out) == {"a": ONE, "b": TWO}


def early(machine: Machine, out: Path, listed: Callable[[], tuple[str, list[bytes]]]) -> None:
    """Run an early download for a minute. `listed` returns the leader and its finished files."""

    async def ask(job: str, method: str, params: dict[str, int]) -> tuple[FinishedFiles, bytes]:
        by, datas = listed()
        rows = [(blob_id(data).hex(), len(data), [B.hex()]) for data in datas]
        return FinishedFiles(by, rows[params["index"] :]), b""

    async def main() -> None:
        running = machine.download(Staging(JOB, out).folder)
        running.listing.deadline = trio.current_time() + 60
        await running.early()

    machine.queries.ask = ask
    trio.run(main, clock=MockClock(autojump_threshold=0))


def test_early_download_follows_a_takeover_and_leaves_only_output(
    machine: Machine, out: Path
) -> None:
    def listed() -> tuple[str, list[bytes]]:
        if not machine.received:
            return "aa:1", [TWO]
        if len(failures) < 2:
            failures.append(None)
            raise ControlError("no-leader", "no machine runs the job")
        return "bb:2", [ONE, TWO]

    failures: list[None] = []
    early(machine, out, listed)
    assert [name.startswith(".") for name in os.listdir(out)] == [True]
    assert machine.received == len(ONE) + len(TWO)
    machine.held.clear()
    machine.fetch(out, file("a", ONE))
    assert (os.listdir(out), contents(out)) == (["a"], {"a": ONE})


def test_early_download_leaves_room_on_the_disk(
    machine: Machine, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = SimpleNamespace(total=100 * CHUNK_BYTES, free=12 * CHUNK_BYTES)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    early(machine, out, lambda: ("aa:1", [ONE]))
    assert not os.listdir(out)


@pytest.mark.slow
def test_script_that_reads_a_downloaded_file_causes_no_second_transfer(
    machine: Machine, out: Path
) -> None:
    early(machine, out, lambda: ("aa:1", [ONE]))
    path = trio.run(machine.fetcher.fetch, blob_id(ONE), len(ONE), [B])
    assert (path.read_bytes(), machine.received) == (ONE, len(ONE))
    assert not machine.store.pinned(blob_id(ONE))


def test_job_cannot_write_into_a_staging_folder(out: Path) -> None:
    folder = Staging(JOB, out).folder
    folder.mkdir()
    (out / "link").symlink_to(folder)
    destination = Destination(str(out), lambda name: str(out))
    for name in (folder.name, f"{folder.name}/x", f"{folder.name.upper()}/x", "link/x"):
        assert destination.path_of(name, 0o666) is None


def test_staged_file_is_copied_if_it_cannot_be_moved(
    machine: Machine, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace(source: str, target: str) -> None:
        if os.path.dirname(source) != os.path.dirname(target):
            raise OSError(errno.EXDEV, "another file system")
        os.rename(source, target)

    monkeypatch.setattr(os, "replace", replace)
    machine.fetch(out, file("a", ONE))
    assert (os.listdir(out), contents(out)) == (["a"], {"a": ONE})


def test_moved_file_gets_the_group_and_acl_of_its_own_folder(machine: Machine, out: Path) -> None:
    (out / "plain").mkdir()
    (out / "shared").mkdir()
    os.chown(out / "shared", -1, 4242 if os.geteuid() == 0 else os.getgroups()[-1])
    (out / "shared").chmod(0o2770)
    try:
        for folder, group in ((out, 4243), (out / "shared", 4244)):
            rules = (1, 7, -1), (4, 7, -1), (8, 7, group), (16, 7, -1), (32, 0, -1)
            acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *rule) for rule in rules)
            os.setxattr(folder, "system.posix_acl_default", acl)
    except (OSError, AttributeError):
        pytest.skip("this disk has no ACLs")

    def rights(path: Path) -> tuple[int, int, list[bytes]]:
        attributes = [os.getxattr(path, name) for name in os.listxattr(path)]
        return path.stat().st_mode, path.stat().st_gid, attributes

    machine.fetch(out, file("plain/a", ONE), file("shared/a", TWO))
    for folder in (out / "plain", out / "shared"):
        (folder / "python").touch()
        assert rights(folder / "a") == rights(folder / "python")


def test_long_download_prints_its_rate_and_the_time_left(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(progress, "LINE_INTERVAL_S", 10.0)
    now_s = 0.0
    transfer = progress.Transfer(4 * GIB, lambda: now_s)
    transfer.show(3 * GIB)
    assert not capsys.readouterr().err
    now_s = 16.0
    transfer.show(2 * GIB)
    assert capsys.readouterr().err.endswith("2.0 GiB to go at 64.0 MiB/s, about 32s\n")
