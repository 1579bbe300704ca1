"""Tests that packed files behave like other files, and what earlier releases see of them."""

from __future__ import annotations

import errno
import random
import zlib
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from grid.filesystem import answers, table
from grid.filesystem.catalogue import CONFLICTS, Catalogue, decode
from grid.filesystem.events import (
    Content,
    Event,
    Merge,
    Operation,
    Outcome,
    Remove,
    Rename,
    Source,
    Write,
    WritePacked,
)
from grid.filesystem.messages import List
from grid.ipc import file_requests
from grid.storage.blobs.blob import blob_id
from tests.filesystem.world import World, until

pytestmark = pytest.mark.slow


NAMES = "a", "a.b", "a0", "b", "é"
"""These names sort on both sides of "a/", where the borders of a folder are easy to get wrong."""


class Side:
    """A history of the catalogue, in which each file's size identifies its content."""

    def __init__(self, history: bytes, state: Catalogue) -> None:
        self.history, self.state, self.index = history, decode(state.encode()), 0

    def do(self, operation: Operation) -> Outcome:
        self.index += 1
        event = Event(b"%s%d" % (self.history, self.index), operation)
        return self.state.apply(event, (self.history, self.index))

    def write(self, sizes: dict[str, int], packed: bool, overwrite: bool = True) -> Outcome:
        if not packed:
            blobs = {path: b"%d" % size for path, size in sizes.items()}
            contents = tuple(Content(blob, int(blob)) for blob in blobs.values())
            return self.do(Write(tuple(blobs.items()), contents, 0.0, overwrite))
        pack = Content(blob_id(repr(sizes).encode()), 1 << 30)
        files = tuple((path, pack.blob) for path in sizes)
        parts = {path: (size * 7 % 1000, size) for path, size in sizes.items()}
        return self.do(WritePacked(files, (pack,), 0.0, overwrite, (), parts))

    def merge(self, other: Side, source: Source = Source.SUBMITTER) -> Outcome:
        data = other.state.encode()
        return self.do(Merge(blob_id(data), 0, len(data), data, source))

    def list(self, path: str = "", depth: int = -1) -> Any:
        listings, rows, cursor = answers.Listings(random.Random(0)), [], b""
        while True:
            page = listings.page(
                self.state,
                List(stale=False, path=path, depth=depth, cursor=cursor),
                stale=False,
            )
            rows += page.rows
            if not (cursor := page.cursor):
                return sorted(
                    (row.path, row.part[1] if row.part else row.content and row.content.size)
                    for row in rows
                )


def random_path(rng: random.Random, parts_min: int = 1) -> str:
    return "/".join(rng.choices(NAMES, k=rng.randint(parts_min, 3)))


def change_both(rng: random.Random, plain: Side, packed: Side) -> None:
    """Make one random change on both sides, and check that it has the same effect."""
    flags = [rng.random() < 0.7 for _ in range(3)]
    if rng.random() < 0.6:
        paths = (random_path(rng, rng.choice((2, 3, 3, 3, 3, 3))) for _ in range(rng.randint(1, 8)))
        sizes = {path: rng.randrange(1, 1 << 28) for path in paths}
        assert packed.write(sizes, flags[0], flags[1]) == plain.write(
            sizes, packed=False, overwrite=flags[1]
        )
    else:
        operation = rng.choice(
            [
                Remove((random_path(rng),), flags[0]),
                Rename(random_path(rng), random_path(rng), *flags),
            ]
        )
        assert packed.do(operation) == plain.do(operation)
    for path, depth in (
        ("", -1),
        (random_path(rng), -1),
        (random_path(rng), 0),
        (random_path(rng), 1),
    ):
        assert packed.list(path, depth) == plain.list(path, depth)


@pytest.mark.parametrize("seed", range(40))
def test_packed_files_behave_as_others_in_changes_and_merges(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "BLOCK_FILES_MAX", 4)
    monkeypatch.setattr(answers, "PAGE_ROWS", 5)
    rng, ours = random.Random(seed), [Side(b"a", Catalogue()) for _ in range(2)]
    for _ in range(30):
        change_both(rng, *ours)
    theirs = [Side(b"b", side.state) for side in ours]
    for _ in range(20):
        change_both(rng, *rng.choice((ours, theirs)))
    source = Source(seed % 2)
    assert ours[0].merge(theirs[0], source) == ours[1].merge(theirs[1], source)
    # The name of a file in lost+found ends in a hash, which differs for a pack.
    plain, packed = (
        sorted(
            (path.rpartition(".")[0] if CONFLICTS in path else path, size)
            for path, size in side.list()
        )
        for side in ours
    )
    assert packed == plain
    state, health = ours[1].state, answers.health(ours[1].state, {}, b"", stale=False)
    assert (health.files, health.bytes) == (len(plain), sum(size for _, size in plain))
    assert (health.unavailable, len(health.examples)) == (len(plain), min(10, len(plain)))
    loaded = decode(state.encode())
    assert (loaded, loaded.links, loaded.table.bytes) == (state, state.links, state.table.bytes)


def data_set(files: int) -> Side:
    side = Side(b"a", Catalogue())
    for at in range(0, files, 400):
        side.write(
            {f"set/{n // 1000:03}/{n:06}.jpg": 100 + n % 7 for n in range(at, at + 400)},
            packed=True,
        )
    return side


def test_a_packed_file_costs_the_catalogue_a_few_bytes_even_after_scattered_changes() -> None:
    side = data_set(8_000)
    side.write({f"set/{n // 1000:03}/{n:06}.jpg": 1 for n in range(0, 8_000, 20)}, packed=True)
    side.do(Remove(tuple(f"set/{n // 1000:03}/{n:06}.jpg" for n in range(1, 8_000, 20))))
    assert (len(side.list()), len(side.state.table.entries())) == (7_600, 38)
    assert len(side.state.encode()) < 8_000 * 10


def test_a_whole_folder_is_renamed_merged_and_removed_without_decoding_most_of_it() -> None:
    ours = data_set(8_000)
    theirs = Side(b"b", ours.state)
    table._decompress.cache_clear()
    assert theirs.do(Rename("set", "data/old")).files == 8_000
    assert ours.merge(theirs) == Outcome()
    assert ours.list("", 1) == [("data", None)]
    assert ours.do(Remove(("data",), recursive=True)).files == 8_000
    assert not ours.state.links
    assert table._decompress.cache_info().misses <= 4


def test_a_rename_that_makes_a_packed_files_path_too_long_is_refused() -> None:
    side = data_set(400)
    assert side.do(Rename("set", "x" * 1010)).errno == errno.ENAMETOOLONG
    assert side.do(Rename("set", "x" * 1009)).files == 400


@pytest.mark.parametrize(
    "columns", [b"", zlib.compress(msgspec.msgpack.encode([["a"], [9], [0], [1]]))]
)
def test_a_malformed_block_from_a_worker_is_merged_as_empty(columns: bytes) -> None:
    ours, theirs = Side(b"b", Catalogue()), data_set(400)
    for key, block in theirs.state.blocks.items():
        theirs.state.blocks[key] = replace(block, columns=columns)
    assert ours.merge(theirs, Source.WORKER) == Outcome()
    assert ours.list() == []


async def test_packs_survive_the_loss_of_a_holder(world: World, autojump_clock: object) -> None:
    hosts, files = await world.add(4), {f"d/{number}": b"x" * number for number in range(9)}
    await hosts[0].put({"first": b"1"})
    writer = hosts[1]
    assert await writer.put_packed(files) == 3
    holder = next(host for host in hosts if host.held and host is not writer)
    holder.kill()
    await until(lambda: all(host.held == 2 for host in hosts if host.running))
    assert await writer.files() == {"first": b"1", **files}
    await writer.ask(file_requests.Remove(("d",), recursive=True))
    await until(lambda: all(host.held == 1 for host in hosts if host.running))


async def test_a_part_beyond_the_largest_blob_is_refused_and_harms_no_replica(
    world: World, autojump_clock: object
) -> None:
    (host,) = await world.add(1)
    await host.put({"first": b"1"})
    (host.home / "pack").write_bytes(b"x")
    request = file_requests.WritePacked((("a", "pack"),), overwrite=True, parts={"a": (0, 1 << 41)})
    with pytest.raises(OSError, match=f"Errno {errno.E2BIG}"):
        await host.ask(request)
    await host.put({"second": b"2"})
    assert await host.files() == {"first": b"1", "second": b"2"}
