"""Tests a job's input files: untrusted manifests, confined extraction, and concurrent access."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from grid.ipc.patterns import PACK_BYTES
from grid.platform import stubs
from grid.storage.blobs import extract
from grid.storage.blobs.blob import BlobId, BlobUnavailable, StoreFull, blob_id
from grid.storage.blobs.inputs import InputTree
from grid.storage.blobs.manifest import Manifest
from grid.storage.blobs.store import BlobStore
from tests.storage.blobs.faulty import FaultyDisk
from tests.storage.blobs.helpers import BIG, bytes_of, content

MakeStore = Callable[..., BlobStore]
HEX = blob_id(b"").hex()


class Packs:
    """Serves packs (blobs that hold input files) from the store, and records each request."""

    owner = "job"

    def __init__(self, store: BlobStore) -> None:
        self.store = store
        self.asked: list[bytes] = []

    async def path(self, blob: bytes, size: int) -> Path:
        self.asked.append(blob)
        await trio.lowlevel.checkpoint()
        path = await self.store.path(BlobId(blob))
        if path is None:
            raise BlobUnavailable(BlobId(blob), {})
        assert self.store.size(BlobId(blob)) == size
        return path


class Job:
    """Input files in packs, their manifest, and a tree that extracts them."""

    def __init__(self, tmp_path: Path, store: BlobStore) -> None:
        self.store = store
        self.packs = Packs(store)
        self.folder = tmp_path / "job" / "inputs"
        self.path = tmp_path / "manifest"
        self.rows: list[list[Any]] = []
        self.files: dict[str, bytes] = {}

    async def pack(self, **files: bytes) -> BlobId:
        blob = await self.store.put(b"".join(files.values()), durable=True)
        offset = 0
        for name, data in files.items():
            self.rows.append([name, len(data), blob.hex(), offset])
            self.files[name] = data
            offset += len(data)
        return blob

    async def open(self) -> InputTree:
        self.path.write_text(json.dumps(self.rows))
        return await InputTree.open(self.store, self.packs, self.path, self.folder)

    def extracted(self) -> dict[str, bytes]:
        return {
            str(path.relative_to(self.folder)): path.read_bytes()
            for path in self.folder.rglob("*")
            if path.is_file()
        }


@pytest.fixture
def job(tmp_path: Path, make: MakeStore) -> Job:
    return Job(tmp_path, make())


async def test_files_are_extracted_whole(job: Job) -> None:
    await job.pack(
        **{"a.txt": b"alpha", "deep/er/b.txt": bytes_of(BIG), "deep/empty": b"", "@up1/c": b"c"}
    )
    await job.pack(**{"@/data/d": b"d"})
    tree = await job.open()
    for name, data in job.files.items():
        path = await tree.materialize(name)
        assert path == job.folder / name
        assert path.read_bytes() == data
        assert path.stat().st_mode & 0o777 == (0o444 if name.startswith("@/") else 0o644)
    assert job.extracted() == job.files, "and nothing else is left in the folder"


async def test_a_pack_is_extracted_whole(job: Job) -> None:
    await job.pack(**{f"{n:03}.txt": str(n).encode() for n in range(50)})
    tree = await job.open()
    await tree.materialize("010.txt")
    assert job.extracted() == job.files
    await tree.materialize("020.txt")
    assert len(job.packs.asked) == 1


async def test_writing_to_an_input_leaves_the_store_alone(job: Job) -> None:
    blob = await job.pack(huge=bytes_of(5 * BIG))
    tree = await job.open()
    path = await tree.materialize("huge")
    stored = await job.store.path(blob)
    assert stored is not None
    assert path.read_bytes() == bytes_of(5 * BIG)
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.write(b"scribble")
    assert await content(job.store, blob) == bytes_of(5 * BIG)


@pytest.mark.parametrize("in_kernel", [True, False])
async def test_with_and_without_kernel_copies(
    job: Job, monkeypatch: pytest.MonkeyPatch, in_kernel: bool
) -> None:
    def refuse(*args: object, **options: object) -> None:
        raise OSError(18, "Invalid cross-device link")

    if not in_kernel:
        monkeypatch.setattr(extract.os, "copy_file_range", refuse, raising=False)
        monkeypatch.setattr("grid.platform.files.COPY_BYTES", 1000)
    await job.pack(whole=bytes_of(BIG))
    await job.pack(one=b"1" * 5000, two=b"2" * 5000)
    tree = await job.open()
    for name, data in job.files.items():
        assert (await tree.materialize(name)).read_bytes() == data
    assert job.extracted() == job.files


async def test_inputs_are_laid_out_at_their_places(job: Job, tmp_path: Path) -> None:
    await job.pack(**{"data/a": b"a", "data/b": b"b", "elsewhere": b"e"})
    tree = await job.open()
    desk = tmp_path / "desk"
    (desk / "data").mkdir(parents=True)
    (desk / "data/b").write_bytes(b"was here")
    await tree.lay_out(desk, lambda name: name if name != "elsewhere" else "")
    for path, data in ((desk / "data/a", b"a"), (desk / "data/b", b"was here")):
        assert path.read_bytes() == data
    assert len([*desk.rglob("*")]) == 3


async def test_many_tasks_at_once(job: Job) -> None:
    await job.pack(**{f"{n}": bytes([n]) * 100 for n in range(100)})
    tree = await job.open()

    async def use(name: str) -> None:
        assert (await tree.materialize(name)).read_bytes() == job.files[name]

    async with trio.open_nursery() as nursery:
        for name in job.files:
            for _ in range(3):
                nursery.start_soon(use, name)
    assert job.extracted() == job.files
    # The first task fetches the pack, and all other tasks wait for it.
    assert len(job.packs.asked) == 1


async def test_asking_again_costs_no_fetch_and_mends_what_was_deleted(job: Job) -> None:
    await job.pack(a=b"alpha")
    tree = await job.open()
    path = await tree.materialize("a")
    assert await tree.materialize("a") == path
    assert len(job.packs.asked) == 1
    path.unlink()
    assert (await tree.materialize("a")).read_bytes() == b"alpha"
    path.unlink()
    # This file has another mode, so the tree can tell that it isn't the extracted one.
    path.write_bytes(b"ALPHA")
    path.chmod(0o600)
    assert (await tree.materialize("a")).read_bytes() == b"alpha"


async def test_what_stood_there_before_a_restart_is_not_trusted(job: Job) -> None:
    await job.pack(a=b"alpha")
    job.folder.mkdir(parents=True)
    (job.folder / "a").write_bytes(b"wrong")
    (job.folder / "a").chmod(0o444)
    tree = await job.open()
    assert (await tree.materialize("a")).read_bytes() == b"alpha"


async def test_unknown_name_is_a_clear_error(job: Job) -> None:
    await job.pack(a=b"alpha")
    tree = await job.open()
    for name in ("b", "", "/etc/passwd", "../manifest", "a/"):
        with pytest.raises(FileNotFoundError, match="--file"):
            await tree.materialize(name)


async def test_pack_that_is_nowhere(job: Job) -> None:
    job.rows = [["a", 1, HEX, 5]]
    tree = await job.open()
    with pytest.raises(BlobUnavailable):
        await tree.materialize("a")
    with pytest.raises(BlobUnavailable):
        await tree.prefetch(bytes.fromhex(HEX))
    assert job.extracted() == {}


async def test_prefetch_brings_the_files_of_a_pack(job: Job) -> None:
    blob = await job.pack(a=b"alpha", b=b"beta")
    tree = await job.open()
    await tree.prefetch(blob)
    await tree.prefetch(blob_id(b"something else"))
    assert job.packs.asked == [blob]
    assert job.extracted() == job.files


async def test_links_planted_in_the_folder_are_not_followed(job: Job, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "target").write_bytes(b"precious")
    await job.pack(**{"dir/a": b"alpha"})
    await job.pack(b=b"beta")
    tree = await job.open()
    (job.folder / "dir").symlink_to(outside)
    (job.folder / "b").symlink_to(outside / "target")
    with pytest.raises(OSError, match=r"Not a directory|symbolic"):
        await tree.materialize("dir/a")
    assert (await tree.materialize("b")).read_bytes() == b"beta"
    assert not (job.folder / "b").is_symlink()
    assert [p.name for p in outside.iterdir()] == ["target"]
    assert (outside / "target").read_bytes() == b"precious"


async def test_pack_shorter_than_its_files(job: Job) -> None:
    blob = await job.store.put(b"short", durable=True)
    job.rows = [["a", 5, blob.hex(), 0], ["b", 10, blob.hex(), 0]]

    class Careless(Packs):
        async def path(self, blob: bytes, size: int) -> Path:
            path = await self.store.path(BlobId(blob))
            assert path is not None
            return path

    job.packs = Careless(job.store)
    tree = await job.open()
    with pytest.raises(OSError, match="too early"):
        await tree.materialize("b")
    assert job.extracted().keys() <= {"a"}


async def test_full_disk_is_told(
    job: Job, monkeypatch: pytest.MonkeyPatch, disk: FaultyDisk
) -> None:
    await job.pack(a=b"alpha", b=b"beta")
    tree = await job.open()

    def full(*args: object, **options: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(extract, "copy_range", full)
        with pytest.raises(StoreFull, match="the disk is full"):
            await tree.materialize("a")
    assert job.extracted() == {}
    assert (await tree.materialize("a")).read_bytes() == b"alpha"


# ---- manifests from strangers ----

BAD_ROWS: list[Any] = [
    {},
    [["a", 1, HEX]],
    [["a", "1", HEX, 0]],
    [["a", 1, "zz", 0]],
    [["a", -1, HEX, 0]],
    [["a", 1, HEX, -1]],
    [["a", 1, HEX, 1 << 62]],
    [["a", 1.5, HEX, 0]],
    [["a", 1, HEX, 0], ["a", 1, HEX, 0]],
    [["a", 1, HEX, 0], ["a/b", 1, HEX, 0]],
    [["a/b/c", 1, HEX, 0], ["a", 1, HEX, 0]],
    *(
        [[name, 1, HEX, 0]]
        for name in ("", "/", "/a", "a/", "a//b", ".", "..", "a/../b", "../a", "a/.", "a\0b")
    ),
    [["x" * 256, 1, HEX, 0]],
    [["x/" * 2000 + "x", 1, HEX, 0]],
    [["\ud800", 1, HEX, 0]],
]


@pytest.mark.slow
@pytest.mark.parametrize("rows", BAD_ROWS, ids=repr)
def test_manifest_is_refused(tmp_path: Path, rows: Any) -> None:
    path = tmp_path / "manifest"
    path.write_text(json.dumps(rows))
    with pytest.raises(ValueError, match=r"input|blob name") as caught:
        Manifest.read(path)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("text", [b"", b"[", b"\xff", b"[" * 100_000])
def test_manifest_that_is_no_json(tmp_path: Path, text: bytes) -> None:
    path = tmp_path / "manifest"
    path.write_bytes(text)
    with pytest.raises(ValueError, match="can't be read"):
        Manifest.read(path)


def test_manifest_tells_modes_and_times(tmp_path: Path) -> None:
    path = tmp_path / "manifest"
    path.write_text(json.dumps([["a", 1, HEX, 0, [0o755, 1.5]], ["b", 1, HEX, 1]]))
    manifest = Manifest.read(path)
    assert [(file.mode, file.changed_s) for file in manifest.files.values()] == [
        (0o755, 1.5),
        (0o444, 0.0),
    ]
    path.write_text(json.dumps([["a", 1, HEX, 0, [0o755, float("nan")]]]))
    with pytest.raises(ValueError, match="invalid modification time"):
        Manifest.read(path)


def test_manifest_may_grow_columns_and_odd_names(tmp_path: Path) -> None:
    path = tmp_path / "manifest"
    odd = os.fsdecode(b"caf\xe9 \n\xc3\xa9")
    path.write_text(
        json.dumps([[odd, 1, HEX, 0, "new"], ["@/etc/x", 2, HEX, 1], ["...", 0, HEX, 3]])
    )
    manifest = Manifest.read(path)
    assert set(manifest.files) == {odd, "@/etc/x", "..."}
    assert manifest.packs[blob_id(b"")].size == 3


@pytest.mark.slow
@given(
    st.lists(
        st.sampled_from(["a", "b", "..", ".", "", "c d", "\0", "~", "é"]), min_size=1, max_size=5
    )
)
def test_no_accepted_name_leaves_the_folder(parts: list[str]) -> None:
    name = "/".join(parts)
    rows = json.dumps([[name, 1, HEX, 0]])
    read, write = os.pipe()
    os.write(write, rows.encode())
    os.close(write)
    try:
        manifest = Manifest.read(Path(f"/dev/fd/{read}"))
    except ValueError:
        return
    finally:
        os.close(read)
    assert os.path.normpath(os.path.join("/job", name)) == f"/job/{name}"
    assert set(manifest.files) == {name}


async def test_manifest_that_makes_much_of_few_bytes_meets_the_jobs_limit(job: Job) -> None:
    await job.pack(first=b"1" * 100)
    blob = await job.pack(second=b"2" * 100)
    job.rows.append(["again", 100, blob.hex(), 0])
    tree = await job.open()
    tree.room_bytes = 299
    await tree.materialize("first")
    with pytest.raises(StoreFull, match="--scratch"):
        await tree.materialize("second")
    assert list(job.extracted()) == ["first"]


def table_of(tree: InputTree) -> stubs.Table:
    (folder := tree.folder.with_name("placeholders")).mkdir(exist_ok=True)
    return stubs.Table(str(folder))


async def large_tree(job: Job, count: int) -> InputTree:
    """Return a tree of stubs for files that are each a whole pack."""
    for number in range(count):
        await job.pack(**{f"scans/{number}": bytes_of(PACK_BYTES, number)})
    tree = await job.open()
    if not stubs.can_exist_in(tree.folder):
        pytest.skip("the file system has no file handles")
    tree.links = True
    await tree.defer(table_of(tree))
    return tree


async def test_a_large_file_is_on_the_disk_once_and_is_not_hashed_again(
    job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    tree = await large_tree(job, 2)
    blob = tree.manifest.files["scans/0"].pack
    path = await tree.materialize("scans/0")
    monkeypatch.delattr("grid.storage.blobs.disk.hash_file")
    assert path.samefile(await job.store.path(blob))
    assert job.packs.asked == [blob]
    assert table_of(tree).content_of(str(tree.folder / "scans/1")) is not None


async def test_equal_files_keep_their_own_times(job: Job, tmp_path: Path) -> None:
    await job.pack(scan=bytes_of(PACK_BYTES, 0))
    paths = []
    for seconds in 1000, 2000:
        job.rows[0][4:], job.folder = [[0o644, seconds]], tmp_path / str(seconds)
        tree = await job.open()
        tree.links = True
        paths.append(await tree.materialize("scan"))
    assert [path.stat().st_mtime for path in paths] == [1000, 2000]


async def test_a_stub_can_be_filled_in_place(job: Job) -> None:
    tree = await large_tree(job, 1)
    before = (tree.folder / "scans/0").stat()
    path = await tree.materialize("scans/0", keeps_inode=True)
    after = path.stat()
    assert (after.st_ino, after.st_mode, after.st_mtime) == (before[1], before[0], before.st_mtime)
    assert (path.read_bytes(), table_of(tree).content_of(str(path))) == (job.files["scans/0"], None)


async def test_files_of_commands_come_and_go_without_stubs(job: Job) -> None:
    await job.pack(shared=b"all commands need this")
    for number in range(12):
        await job.pack(**{f"@/files/{number}": bytes_of(PACK_BYTES, number)})
    tree = await job.open()
    tree.has_commands, tree.room_bytes = True, 9 * PACK_BYTES
    for name in [*job.files, "@/files/0"]:
        assert (await tree.materialize(name)).read_bytes() == job.files[name]
    assert set(job.extracted()) == {"shared", "@/files/11", "@/files/0"}


async def test_more_files_are_read_than_there_is_room_for(job: Job) -> None:
    tree = await large_tree(job, 12)
    tree.room_bytes = 8 * PACK_BYTES
    for name in [*job.files, "scans/0"]:
        assert (await tree.materialize(name)).read_bytes() == job.files[name]
    here = [name for name in job.files if not table_of(tree).content_of(str(tree.folder / name))]
    assert here == ["scans/0", "scans/11"]
