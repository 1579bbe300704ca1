"""Tests that a job's input files are read, stored and sent only if they are new."""

from __future__ import annotations

import os
import shutil
import tarfile
import tempfile
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from grid.ipc.errors import PackError
from grid.packing import borders, staging
from grid.packing.commands import programs
from grid.packing.commands.command import Command
from grid.packing.commands.pack import pack_command
from grid.packing.hash_cache import FileState
from grid.packing.pack import Submission, pack
from grid.peer.reuse.differences import in_manifests
from grid.platform.files import copy_some
from grid.storage.blobs.blob import CHUNK_BYTES, blob_id
from grid.storage.blobs.manifest import Manifest, names_in

pytestmark = pytest.mark.slow


class Desk:
    """Submits the folder `data` to a peer that is a dictionary of packs."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.packs: dict[bytes, bytes] = {}
        self.read: list[str] = []
        self.recipient = staging.Recipient(stock=self.stock)

    def stock(self, hashes: Path, size: int) -> bytes | None:
        return b"".join(blob for blob in names_in(hashes.read_bytes()) if blob in self.packs)

    def submit(self, how: str = "--file") -> Submission:
        self.read.clear()
        folder = Path(tempfile.mkdtemp(dir=self.root))
        options = {"name": "job", "files": [] if how == "mention" else ["data"]}
        Path("job.py").write_text("import os\nos.listdir('data')" * (how == "mention"))
        if how == "command":
            job = pack_command(
                Command(programs.program_of(["cat", "{}"]), [("x",)]),
                options,
                folder,
                recipient=self.recipient,
            )
        else:
            job = pack("job.py", [], options, folder, recipient=self.recipient)
        for path in (folder / "packs").glob("?" * 64):
            assert blob_id(path.read_bytes()).hex() == path.name
            assert path.stat().st_nlink == 1
            self.packs[bytes.fromhex(path.name)] = path.read_bytes()
        return job

    def contents(self, job: Submission) -> dict[str, bytes]:
        return {
            name.rpartition("/")[2]: self.packs[file.pack][file.offset :][: file.size]
            for name, file in Manifest.read(Path(str(job.manifest))).files.items()
            if "data/" in name
        }


@pytest.fixture
def desk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Desk:
    desk = Desk(tmp_path)
    (tmp_path / "desk" / "data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "desk")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(FileState, "is_settled", lambda state, now_ns: True)
    monkeypatch.setattr(staging, "refuse_key", lambda fd, path: desk.read.append(path))
    for number in range(40):
        Path(f"data/{number:02}").write_bytes(bytes([number]) * 100_000)
    Path("data/large").write_bytes(b"L" * 2_500_000)
    return desk


def on_disk() -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in Path("data").iterdir()}


@pytest.mark.parametrize("how", ["--file", "mention", "command"])
def test_second_run_reads_only_the_pack_of_an_added_file(desk: Desk, how: str) -> None:
    first = desk.submit(how)
    assert desk.contents(first) == on_disk()
    assert first.lay_out
    assert os.path.getsize(first.code) < 100_000
    again = desk.submit(how)
    assert [path for path in desk.read if "/data/" in path] == []
    assert Path(str(again.manifest)).read_bytes() == Path(str(first.manifest)).read_bytes()
    Path("data/00a").write_bytes(b"new" * 30_000)
    assert desk.contents(desk.submit(how)) == on_disk()
    assert 1 <= len(desk.read) <= 12


def test_change_that_keeps_the_size_and_the_time_is_noticed(desk: Desk) -> None:
    desk.submit()
    Path("data/new").write_bytes(b"M" * 2_500_000)
    shutil.copystat("data/large", "data/new")
    Path("data/new").replace("data/large")
    assert desk.contents(desk.submit()) == on_disk()
    assert desk.read == [os.path.abspath("data/large")]


def test_pack_that_the_peer_has_evicted_is_staged_again(desk: Desk) -> None:
    desk.submit()
    del desk.packs[blob_id(b"L" * 2_500_000)]
    assert desk.contents(desk.submit()) == on_disk()
    assert desk.read == [os.path.abspath("data/large")]


def test_small_settings_and_code_stay_in_the_archive(desk: Desk) -> None:
    Path("data/settings.json").write_text("{}")
    Path("data/module.py").write_text("#" * 2_000_000)
    with tarfile.open(desk.submit().code) as tar:
        names = {os.path.basename(member.name) for member in tar if member.isfile()}
    assert names == {"job.py", "settings.json", "module.py"}


@pytest.mark.parametrize("listing", ["os.listdir('data')", "glob.glob('data/[0-9]*')"])
def test_script_may_list_very_many_files_if_all_are_named(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, listing: str
) -> None:
    monkeypatch.setattr("grid.packing.auto_files.FILES_MAX", 10)
    Path("job.py").write_text(f"import glob, os\n{listing}")
    assert pack("job.py", [], {"files": ["data"]}, desk.root).notes == []
    with pytest.raises(PackError, match="too large to send automatically"):
        pack("job.py", [], {"files": ["data/0*"]}, desk.root)


def test_reuse_tells_an_added_file_from_an_edited_one(desk: Desk) -> None:
    before = Path(str(desk.submit().manifest))
    Path("data/00a").write_bytes(b"new")
    assert in_manifests(before, Path(str(desk.submit().manifest))) == (False, True)
    Path("data/07").write_bytes(b"x" * 100_001)
    assert in_manifests(before, Path(str(desk.submit().manifest))) == (True, True)


def during_copy(monkeypatch: pytest.MonkeyPatch, mode: str, data: bytes) -> None:
    """Write to the large file after its first megabyte has been copied."""

    def copy(source: int, target: int, offset: int, length: int) -> int:
        if offset == staging.COPY_BYTES:
            with open("data/large", mode) as file:
                file.write(data)
            os.utime("data/large", (1, 1))
        return copy_some(source, target, offset, length)

    monkeypatch.setattr(staging, "copy_some", copy)


@pytest.mark.parametrize(
    ("mode", "data"),
    [("r+b", b"x"), ("wb", b""), ("wb", b"x" * 3_000_000)],
    ids=["edited", "emptied", "rewritten"],
)
def test_file_that_changes_while_it_is_read_is_refused(
    desk: Desk, monkeypatch: pytest.MonkeyPatch, mode: str, data: bytes
) -> None:
    during_copy(monkeypatch, mode, data)
    with pytest.raises(PackError, match="data/large changed while it was being read"):
        desk.submit()


def test_file_that_grows_while_it_is_read_is_sent_as_it_was(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = on_disk()
    during_copy(monkeypatch, "ab", b"more")
    assert desk.contents(desk.submit()) == before


@pytest.mark.parametrize(
    ("change", "message"),
    [(Path.unlink, "data/07: No such file"), (lambda path: os.truncate(path, 1 << 20), "changed")],
)
def test_small_file_that_vanishes_or_becomes_large_is_refused(
    desk: Desk, change: Callable[[Path], None], message: str
) -> None:
    desk.recipient = staging.Recipient(stock=lambda *_: change(Path("data/07")) or b"")
    with pytest.raises(PackError, match=message):
        desk.submit()


def test_data_larger_than_the_disk_is_refused_before_it_is_read(
    desk: Desk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1 << 20))
    with pytest.raises(PackError, match=r"new input files take 6\.\d Mi?B, but the disk"):
        desk.submit()
    assert desk.read == []


@given(st.dictionaries(st.text("abc", max_size=5), st.integers(1, 12), min_size=2), st.data())
def test_removing_an_item_moves_no_distant_border(
    weights: dict[str, int], data: st.DataObject
) -> None:
    def firsts(names: list[str]) -> set[str]:
        runs = [names[run] for run in borders.split(names, map(weights.__getitem__, names), 10)]
        assert [name for run in runs for name in run] == names
        assert all(len(run) == 1 or sum(map(weights.__getitem__, run)) <= 10 for run in runs)
        return {run[0] for run in runs}

    names = sorted(weights)
    gone = data.draw(st.sampled_from(names))
    for name in firsts(names) ^ firsts([name for name in names if name != gone]):
        lo, hi = sorted((name, gone))
        assert sum(weights[each] for each in names if lo < each < hi) <= 10


def test_added_row_changes_one_chunk_of_a_long_manifest(tmp_path: Path) -> None:
    def chunks(names: list[str]) -> set[bytes]:
        borders.write_aligned(tmp_path / "rows", names, [name * 200 for name in names])
        data = (tmp_path / "rows").read_bytes()
        assert data.replace(b" ", b"").decode() == "".join(name * 200 for name in names)
        return {data[lo:hi] for lo, hi in pairwise(range(0, len(data) + CHUNK_BYTES, CHUNK_BYTES))}

    names = [f"{number:05}" for number in range(6000)]
    before, after = chunks(names), chunks(sorted([*names, "00010a"]))
    assert len(before) > 5
    assert len(after - before) == 1
