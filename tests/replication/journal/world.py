"""A test harness with one journal, a model of its expected content, and the faults that can hit it.

`acknowledged` holds the content of all writes that have returned. After a crash, the journal may
also hold the write that was in progress, but never only a part of it.
"""

from __future__ import annotations

import errno
import random
from pathlib import Path
from typing import NamedTuple

import trio

from grid.protocol.branches import Branch
from grid.replication.journal.journal import Journal, ReplicaInfo
from grid.replication.raft.effects import Persist, Point
from grid.replication.raft.log import Durable
from grid.replication.raft.messages import (
    Appended,
    Entry,
    HardState,
    NodeId,
    Record,
    Snapshot,
    config_of,
)
from tests.doubles.material import signed_spec
from tests.replication.journal.disks import MemoryDisk

ME, OTHER = NodeId(b"a" * 20, 1), NodeId(b"b" * 20, 2)
CONFIG = config_of([ME, OTHER])
INFO = ReplicaInfo(b"j" * 32, Branch(), ME, signed_spec())
STUCK_S = 2.5
"""If a write takes longer than this in virtual time, the disk is assumed to accept no writes."""


class Crash(BaseException):
    """The process died here."""


class Content(NamedTuple):
    """The content of a journal."""

    hard: HardState = HardState()
    snapshot: Snapshot = Snapshot()
    entries: tuple[Entry, ...] = ()

    @property
    def last_index(self) -> int:
        return self.snapshot.index + len(self.entries)

    def after(self, *records: Record) -> Content:
        """Return the content after `records` are written, computed without the journal's code."""
        hard, snapshot, entries = self
        for record in records:
            if isinstance(record, HardState):
                hard = record
            elif isinstance(record, Appended):
                entries = (
                    *(entry for entry in entries if entry.index < record.entries[0].index),
                    *record.entries,
                )
            else:
                terms = {snapshot.index: snapshot.term} | {
                    entry.index: entry.term for entry in entries
                }
                agrees = terms.get(record.index) == record.term
                snapshot, entries = (
                    record,
                    tuple(entry for entry in entries if agrees and entry.index > record.index),
                )
        return Content(hard, snapshot, entries)


def content_of(durable: Durable) -> Content:
    return Content(durable.hard, durable.snapshot, tuple(durable.entries))


def persist(*records: Record) -> list[Persist]:
    return [Persist(Point.PERSIST_TERM, records)]


class World:
    """A journal and its expected content. `journal` is None while the process is down."""

    def __init__(self, folder: Path, disk: MemoryDisk | None = None) -> None:
        self.folder = folder
        self.disk = disk or MemoryDisk()
        self.journal: Journal | None = None
        self.acknowledged: Content | None = None
        self.may_be: Content | None = None
        self.crash_at = ""
        self.points: list[str] = []
        self.crashes = 0

    def at(self, point: str) -> None:
        self.points.append(point)
        if point == self.crash_at:
            self.crash_at = ""
            raise Crash(point)

    async def start(self) -> None:
        """Create the journal, or open it and compare its content with the expected content."""
        assert self.journal is None
        try:
            if self.acknowledged is None:
                self.journal = await Journal.create(self.folder, INFO, self.disk, self.at)
                self.acknowledged = Content()
                return
            self.journal = await Journal.open(self.folder, self.disk, self.at)
        except (Crash, OSError):
            self.crashes += 1
            self.disk.kill()
            return
        assert self.journal.info == INFO
        found = content_of(self.journal.durable)
        assert found in (self.acknowledged, self.may_be)
        self.acknowledged, self.may_be = found, None

    async def write(self, *records: Record) -> bool:
        """Write `records`, and return whether the write was acknowledged.

        If it was not, the process is down.
        """
        assert self.journal is not None
        assert self.acknowledged is not None
        self.may_be = self.acknowledged.after(*records)
        with trio.move_on_after(STUCK_S):
            try:
                await self.journal.write(persist(*records))
            except Crash:
                self.kill()
                return False
            self.acknowledged, self.may_be = self.may_be, None
            return True
        self.kill()
        return False

    def kill(self) -> None:
        self.crashes += 1
        self.journal = None
        self.disk.kill()

    def lose_power(self, rng: random.Random) -> None:
        self.kill()
        self.disk.lose_power(rng)

    async def close(self) -> None:
        if self.journal is not None:
            journal, self.journal = self.journal, None
            await journal.close()
            assert not self.disk.fds

    def heal(self) -> None:
        self.disk.broken.clear()
        self.disk.free_bytes = float("inf")

    # ---- at random ----

    async def act(self, rng: random.Random) -> None:
        """Make one random write of a kind that a Raft member could make."""
        assert self.acknowledged
        hard, snapshot, entries = self.acknowledged
        last, kind = (
            self.acknowledged.last_index,
            rng.choice(("vote", "append", "append", "append", "cut", "compact", "install")),
        )
        records: list[Record] = []
        if kind == "vote" or hard.term == 0:
            hard = HardState(hard.term + rng.randint(1, 2), rng.choice((None, ME, OTHER)))
            records.append(hard)
        if kind == "compact" and entries:
            entry = rng.choice(entries)
            records.append(
                Snapshot(entry.index, entry.term, CONFIG, rng.randbytes(rng.choice((3, 700))))
            )
        elif kind == "install":
            records.append(
                Snapshot(
                    last + rng.randint(1, 3),
                    hard.term,
                    CONFIG,
                    rng.randbytes(rng.choice((3, 2000))),
                )
            )
        elif kind != "vote" or rng.random() < 0.3:
            first = rng.randint(snapshot.index + 1, last) if kind == "cut" and entries else last + 1
            count, size = rng.choice(((1, 20), (3, 40), (2, 1500), (1, 2500)))
            new = (
                Entry(index, hard.term, data=rng.randbytes(size))
                for index in range(first, first + count)
            )
            records.append(Appended(tuple(new)))
        await self.write(*records)

    async def misfortune(self, rng: random.Random, points: tuple[str, ...]) -> None:
        """Inject one random fault."""
        match rng.randrange(7):
            case 0:
                self.kill()
            case 1:
                self.lose_power(rng)
            case 2:
                await self.close()
            case 3:
                # Favour the crash point right after an append, which has the most possible
                # outcomes.
                self.crash_at = rng.choice(
                    (*points, *["journal.append.written"] * (len(points) // 2))
                )
            case 4:
                self.disk.free_bytes = rng.choice((0, 10, 300, 1000))
            case 5:
                self.disk.broken = {
                    rng.choice(
                        ("pwrite", "fsync", "fsync folder", "replace", "open", "pread")
                    ): errno.EIO
                }
            case _:
                self.disk.broken = {"fsync": errno.ENOSPC}


async def torture(seed: int, folder: Path, points: tuple[str, ...], steps: int = 60) -> World:
    """Run random writes and faults. Raises AssertionError or JournalDamaged if a guarantee
    fails.
    """
    rng = random.Random(seed)
    world = World(folder)
    world.disk.write_bytes_max = rng.choice((1 << 30, 1000, 512))
    world.crash_at = rng.choice((*points, *[""] * len(points)))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_heal_now_and_then, world, rng)
        for _ in range(steps):
            if world.journal is None:
                if rng.random() < 0.5:
                    world.lose_power(rng)
                await world.start()
            elif rng.random() < 0.2:
                await world.misfortune(rng, points)
            else:
                await world.act(rng)
            await trio.sleep(0.1)
        nursery.cancel_scope.cancel()
    world.heal()
    world.crash_at = ""
    for _ in range(2):
        world.lose_power(rng)
        await world.start()
    await world.close()
    return world


async def _heal_now_and_then(world: World, rng: random.Random) -> None:
    while True:
        await trio.sleep(rng.random() * 3)
        world.heal()
