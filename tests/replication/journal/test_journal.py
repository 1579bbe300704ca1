"""Tests the journal (the file that stores a replica's Raft log) on a disk without faults."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from grid.replication.journal import journal as journal_module
from grid.replication.journal.journal import Journal, JournalDamaged, JournalTooNew, destroy
from grid.replication.raft.log import InvariantError
from grid.replication.raft.messages import Appended, Entry, HardState, Record, Snapshot
from grid.storage.blobs.disk import RealDisk
from tests.replication.journal.disks import MemoryDisk
from tests.replication.journal.world import (
    CONFIG,
    INFO,
    ME,
    OTHER,
    Content,
    World,
    content_of,
    persist,
)


def entries(first: int, last: int, term: int = 1, data: bytes = b"event") -> Appended:
    return Appended(tuple(Entry(index, term, data=data) for index in range(first, last + 1)))


async def made(folder: Path, disk: MemoryDisk, *records: Record) -> Journal:
    journal = await Journal.create(folder, INFO, disk)
    await journal.write(persist(HardState(1, ME), *records))
    return journal


async def test_on_a_real_disk_all_comes_back(folder: Path) -> None:
    disk = RealDisk()
    journal = await Journal.create(folder, INFO, disk)
    records = (
        HardState(2, ME),
        entries(1, 5),
        Snapshot(2, 1, CONFIG, b"state at 2"),
        entries(5, 6, term=2),
    )
    for record in records:
        await journal.write(persist(record))
    await journal.close()
    for _ in range(2):
        journal = await Journal.open(folder, disk)
        assert journal.info == INFO
        assert content_of(journal.durable) == Content().after(*records)
        assert {entry.stat().st_mode & 0o777 for entry in os.scandir(folder)} == {0o600}
        await journal.close()
    await destroy(folder, disk)
    assert not os.listdir(folder.parent)


async def test_a_snapshot_keeps_what_agrees_and_drops_what_does_not(world: World) -> None:
    """Entries after a snapshot are kept if the log has its last entry (Raft paper, figure 13)."""
    await world.start()
    assert await world.write(HardState(2, ME), entries(1, 6))
    for index, term, last in ((4, 1, 6), (5, 2, 5), (9, 2, 9)):
        assert await world.write(Snapshot(index, term, CONFIG, b"state"))
        assert world.acknowledged is not None
        assert world.acknowledged.last_index == last
        world.kill()
        await world.start()


async def test_snapshots_keep_a_long_log_small(folder: Path, disk: MemoryDisk) -> None:
    journal = await made(folder, disk)
    for index in range(1, 400):
        await journal.write(persist(entries(index, index, data=bytes(3_000))))
        if index % 40 == 0:
            await journal.write(persist(Snapshot(index, 1, CONFIG, bytes(10_000))))
            assert sum(len(inode.seen) for inode in disk.names.values()) < 12_000


@pytest.mark.parametrize(
    ("record", "why"),
    [
        (HardState(2), "goes back"),
        (HardState(3, OTHER), "second vote"),
        (HardState(3), "second vote"),
        (entries(5, 5, term=2), "gap"),
        (Snapshot(1, 1), "goes back"),
    ],
)
async def test_what_no_member_may_write_is_refused(
    folder: Path, disk: MemoryDisk, record: Record, why: str
) -> None:
    journal = await made(
        folder, disk, HardState(3, ME), Snapshot(2, 1, CONFIG), entries(3, 3, term=2)
    )
    writes = disk.calls.count("pwrite")
    with pytest.raises(InvariantError, match=why):
        await journal.write(persist(record))
    assert disk.calls.count("pwrite") == writes


async def test_what_is_written_together_shares_one_fsync(folder: Path, disk: MemoryDisk) -> None:
    journal = await made(folder, disk)
    disk.calls.clear()
    await journal.write(
        [each for index in range(1, 100) for each in persist(entries(index, index))]
        + persist(HardState(2))
    )
    assert disk.calls.count("fsync") == 1


async def test_a_new_replica_takes_the_place_of_an_old_one(folder: Path, disk: MemoryDisk) -> None:
    for _ in range(3):
        journal = await made(folder, disk, entries(1, 3))
        await journal.close()
    await (await Journal.create(folder, INFO, disk)).close()
    journal = await Journal.open(folder, disk)
    assert content_of(journal.durable) == Content()
    await journal.close()
    assert disk.fds == {}


async def test_a_missing_file_is_a_damaged_journal(folder: Path, disk: MemoryDisk) -> None:
    with pytest.raises(JournalDamaged, match="no journal"):
        await Journal.open(folder, disk)
    assert disk.fds == {}


async def test_an_older_copy_of_a_file_is_damage(folder: Path, disk: MemoryDisk) -> None:
    journal = await made(folder, disk)
    old = disk.content(folder / "log")
    await journal.write(persist(Snapshot(1, 1, CONFIG)))
    await journal.close()
    disk.put(folder / "log", old)
    with pytest.raises(JournalDamaged, match="older copy"):
        await Journal.open(folder, disk)


async def test_a_newer_format_is_no_damage(
    folder: Path, disk: MemoryDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal_module, "FORMAT", journal_module.FORMAT + 1)
    await (await made(folder, disk)).close()
    monkeypatch.undo()
    with pytest.raises(JournalTooNew, match="a newer version"):
        await Journal.open(folder, disk)


async def test_well_framed_nonsense_is_damage(
    folder: Path, disk: MemoryDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    apply: Callable[..., None] = journal_module.Durable.apply
    journal = await made(folder, disk)
    monkeypatch.setattr(journal_module.Durable, "apply", lambda self, record: None)
    await journal.write(persist(entries(7, 7)))
    monkeypatch.setattr(journal_module.Durable, "apply", apply)
    await journal.close()
    with pytest.raises(JournalDamaged, match="gap"):
        await Journal.open(folder, disk)
