"""Tests the journal under crashes, power cuts, full disks, I/O errors and corrupted data."""

from __future__ import annotations

import errno
import random
from pathlib import Path

import pytest
import trio

from grid.replication.journal.journal import Journal, JournalDamaged
from grid.replication.raft.messages import Appended, Entry, HardState, Record, Snapshot
from tests import seeds
from tests.replication.journal.disks import JOURNAL_POINTS as POINTS
from tests.replication.journal.disks import MemoryDisk
from tests.replication.journal.world import (
    CONFIG,
    INFO,
    ME,
    OTHER,
    Content,
    Crash,
    World,
    content_of,
    persist,
    torture,
)

LOST = {"kill": None, "power 1": 1, "power 2": 2, "power 3": 3, "power 4": 4}


def entry(index: int, term: int = 1, size: int = 8) -> Appended:
    return Appended((Entry(index, term, data=bytes([index]) * size),))


LIFE: tuple[tuple[Record, ...], ...] = (
    (HardState(1, ME),),
    (entry(1), entry(2)),
    (Snapshot(1, 1, CONFIG, b"one" * 300),),
    (entry(3, size=1500),),
    (HardState(2, OTHER), entry(3, term=2)),
    (Snapshot(9, 2, CONFIG, b"nine"),),
)


async def live(world: World) -> None:
    """Run a short workload that reaches every crash point in the journal's code."""
    await world.start()
    for records in LIFE:
        if world.journal is None:
            return
        await world.write(*records)
    await world.close()
    await world.start()


@pytest.mark.slow
@pytest.mark.parametrize("lost", LOST)
@pytest.mark.parametrize("point", POINTS)
async def test_a_crash_at_every_point_loses_nothing_acknowledged(
    folder: Path, autojump_clock: object, point: str, lost: str
) -> None:
    """Crash at the first visit to a crash point, then at the second, and so on for all visits."""
    times = 0
    while True:
        times += 1
        fresh = World(folder / f"{times}")
        left = times

        def at(name: str) -> None:
            nonlocal left
            left -= name == point
            if left == 0 and name == point:
                raise Crash(name)

        fresh.at = at  # type: ignore[method-assign]
        await live(fresh)
        if left > 0:
            break
        if (seed := LOST[lost]) is not None:
            fresh.lose_power(random.Random(seed))
        fresh.kill()
        await fresh.start()
        assert fresh.journal is not None
        assert await fresh.write(HardState(7), entry(fresh.acknowledged.last_index + 1, 7))  # type: ignore[union-attr]
        await fresh.close()
    assert times > 1


async def test_a_life_meets_every_point_and_no_other(world: World, autojump_clock: object) -> None:
    await live(world)
    assert {point for point in world.points if point.startswith("journal")} == set(POINTS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(30, 150))
async def test_random_lives(folder: Path, autojump_clock: object, seed: int) -> None:
    world = await torture(seed, folder, POINTS)
    assert world.crashes


# ---- rot ----


async def small_journal(folder: Path, disk: MemoryDisk) -> Content:
    """Write a small journal as a killed process leaves it, and return the acknowledged content."""
    journal = await Journal.create(folder, INFO, disk)
    records: tuple[Record, ...] = (
        HardState(3, OTHER),
        entry(1),
        Snapshot(1, 1, CONFIG, b"one"),
        entry(2, 3),
        entry(3, 3),
    )
    for record in records:
        await journal.write(persist(record))
    disk.kill()
    return Content().after(*records)


async def opened(folder: Path, disk: MemoryDisk) -> Content | None:
    """Return the journal's content, or None if it is reported as damaged. The disk is unchanged."""
    names = dict(disk.names)
    contents = {path: disk.content(path) for path in names}
    try:
        journal = await Journal.open(folder, disk)
    except JournalDamaged:
        return None
    await journal.close()
    disk.names = names
    for path, content in contents.items():
        disk.put(path, content)
    return content_of(journal.durable)


@pytest.mark.parametrize("marked", [True, False])
async def test_every_flip_in_the_log_is_damage(
    folder: Path, disk: MemoryDisk, marked: bool
) -> None:
    acknowledged = await small_journal(folder, disk)
    if not marked:
        disk.put(folder / "mark", b"")
    assert await opened(folder, disk) == acknowledged
    content = disk.content(folder / "log")
    for bit in range(0, len(content) * 8, 3):
        disk.flip(folder / "log", bit)
        assert await opened(folder, disk) is None
        disk.put(folder / "log", content)


async def test_every_flip_in_the_mark_is_survived(folder: Path, disk: MemoryDisk) -> None:
    acknowledged = await small_journal(folder, disk)
    content = disk.content(folder / "mark")
    for bit in range(len(content) * 8):
        disk.flip(folder / "mark", bit)
        assert await opened(folder, disk) == acknowledged
        disk.put(folder / "mark", content)


@pytest.mark.slow
async def test_a_truncated_log_is_damage_a_torn_write_is_cut(
    folder: Path, disk: MemoryDisk
) -> None:
    """Missing data counts as damage if it had been synced. Unsynced data may end at any byte."""
    acknowledged = await small_journal(folder, disk)
    log = folder / "log"
    content = disk.content(log)
    for length in range(len(content)):
        for rest in (b"", bytes(len(content) - length)):
            disk.put(log, content[:length] + rest)
            assert await opened(folder, disk) is None
    disk.put(log, content)

    def at(name: str) -> None:
        if name == "journal.append.written":
            raise Crash(name)

    journal = await Journal.open(folder, disk, at)
    synced = disk.content(log)
    more = (entry(4, 3, size=700), entry(5, 3))
    with pytest.raises(Crash):
        await journal.write(persist(*more))
    disk.kill()
    longer = disk.content(log)
    for length in range(len(synced), len(longer)):
        for rest in (b"", bytes(len(longer) - length), bytes(9000)):
            disk.put(log, longer[:length] + rest)
            assert await opened(folder, disk) == acknowledged
    disk.put(log, longer)
    assert await opened(folder, disk) == acknowledged.after(*more)


async def test_rot_is_not_copied_when_the_log_is_written_anew(
    folder: Path, disk: MemoryDisk
) -> None:
    journal = await Journal.create(folder, INFO, disk)
    await journal.write(persist(HardState(1, ME), entry(1), entry(2)))
    disk.names[folder / "log"].seen[-30] ^= 1
    await journal.write(persist(Snapshot(1, 1, CONFIG, b"one")))
    await journal.close()
    assert (await Journal.open(folder, disk)).durable.last_index == 2


# ---- a full disk, a failing disk ----


@pytest.mark.parametrize(
    ("operation", "number"),
    [
        ("pwrite", errno.EIO),
        ("fsync", errno.EIO),
        ("fsync", errno.ENOSPC),
        ("pwrite", errno.ENOSPC),
        ("full", 0),
        ("full", 100),
    ],
)
async def test_a_replica_stands_still_until_its_disk_takes_what_it_writes(
    world: World,
    autojump_clock: object,
    operation: str,
    number: int,
    caplog: pytest.LogCaptureFixture,
) -> None:
    await world.start()
    assert await world.write(HardState(1, ME), entry(1))
    journal = world.journal
    assert journal is not None
    if operation == "full":
        world.disk.free_bytes = number
    else:
        world.disk.broken = {operation: number}
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.write, entry(2, size=700))
        await trio.sleep(1.5)
        assert journal.stuck
        world.heal()
        world.disk.calls.clear()
    assert "can't write the job's log" in caplog.text
    # a file whose write or fsync failed is never appended to again
    assert "replace" in world.disk.calls
    assert not journal.stuck
    world.lose_power(random.Random(1))
    await world.start()
    assert world.acknowledged == Content().after(HardState(1, ME), entry(1), entry(2, size=700))


async def test_after_a_failed_fsync_nothing_in_the_page_cache_is_believed(
    world: World, folder: Path, autojump_clock: object
) -> None:
    """After a failed fsync, an entry may be readable from the page cache but missing on disk.

    If `open` returns such an entry, the entry must be durable from then on.
    """
    await world.start()
    assert await world.write(HardState(1, ME))
    world.disk.broken = {"fsync": errno.EIO}
    assert not await world.write(entry(1))
    world.heal()
    await world.start()
    assert world.acknowledged == Content().after(HardState(1, ME), entry(1))
    world.lose_power(random.Random(1))
    await world.start()
    assert world.acknowledged == Content().after(HardState(1, ME), entry(1))


@pytest.mark.parametrize(
    "operation", ["open", "pread", "pwrite", "fsync", "replace", "fsync folder", "full"]
)
async def test_a_disk_that_fails_at_open_or_create_is_no_damage(
    folder: Path, disk: MemoryDisk, operation: str
) -> None:
    acknowledged = await small_journal(folder, disk)
    disk.broken = {operation: errno.EIO}
    if operation == "full":
        disk.free_bytes = 10
    with pytest.raises(OSError, match=r"error|space"):
        await Journal.open(folder, disk)
    if operation != "pread":
        with pytest.raises(OSError, match=r"error|space"):
            await Journal.create(folder.parent / "other", INFO, disk)
    assert disk.fds == {}
    disk.broken.clear()
    disk.free_bytes = float("inf")
    assert await opened(folder, disk) == acknowledged
