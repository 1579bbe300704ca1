"""One replica of the catalogue: the consensus core, loop and journal of jobs' logs, over another
state.

Rules:
- a change is acknowledged when a majority has it on disk, and every other member that answers. So
  whichever of them survives knows it;
- without a leader nobody can tell what is committed, so `latest` counts the whole log.
"""

from __future__ import annotations

import random
from pathlib import Path
from typing import Final

import msgspec
import trio

from dht.core.identity import PeerId
from grid.filesystem import catalogue
from grid.filesystem.catalogue import Catalogue
from grid.filesystem.events import Event, Outcome
from grid.filesystem.messages import Standing, masked
from grid.filesystem.peers import NoAnswer
from grid.replication.batch import BATCH_EVENTS, Batch
from grid.replication.journal.journal import Journal, JournalDamaged
from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.limits import ELECTION_S, SNAPSHOT_BYTES_MAX
from grid.replication.raft.messages import Entry, Kind
from grid.replication.raft.raft import Raft
from grid.replication.raft_loop import Post, RaftLoop
from grid.replication.replica import boot_time_s
from grid.storage.blobs.disk import Disk

STRAGGLER_S: Final = 5.0
"""For members that answer, beyond the majority, to store a change."""
POLL_S: Final = 0.002
"""Between looks at them: the core tells of nothing but the majority."""


async def open_journal(place: Path, disk: Disk) -> Journal:
    """Return a journal whose snapshot and events all decode. Raises as `Journal.open` does."""
    journal = await Journal.open(place, disk)
    try:
        if journal.durable.snapshot.data:
            catalogue.decode(journal.durable.snapshot.data)
        for entry in journal.durable.entries:
            if entry.kind is Kind.DATA:
                msgspec.msgpack.decode(entry.data, type=list[Event])
    except ValueError as error:
        await journal.close()
        raise JournalDamaged(f"its content is of an unknown version: {error}") from error
    return journal


class CatalogueReplica:
    """A member of one history's group. `run` it once."""

    def __init__(self, journal: Journal, post: Post, rng: random.Random) -> None:
        self.history = journal.info.branch.name
        self.state = Catalogue()
        self.applied = 0
        self.complete = False
        """Whether the leader has made voters of all that it can."""
        self.united = False
        """Whether the leader has found no other history that is about to be merged."""
        self.raft, first = Raft.restart(journal.info.node, journal.durable, rng, boot_time_s())
        self._batch = Batch()
        self.loop = RaftLoop(self.raft, first, journal, self._batch, post, boot_time_s)
        self.closed = trio.Event()
        self._journal = journal
        self._own_term = 0
        self._compact = False
        self._latest: tuple[tuple[int, int], Catalogue] | None = None
        self._progress = trio.lowlevel.ParkingLot()
        self._running = trio.CancelScope()

    def leads(self) -> bool:
        """Return whether it knows all that was committed, and a majority follows it."""
        return self._own_term == self.raft.term and boot_time_s() < self.raft.quorum_until_s()

    @property
    def standing(self) -> Standing:
        """What it tells others."""
        raft = self.raft
        led = self.loop.hears_leader() and not self.closed.is_set()
        leader = PeerId(raft.leader.peer) if raft.leader is not None and led else None
        end = raft.log.last_term, raft.log.last_index
        members = tuple(map(masked, raft.log.config.members))
        return Standing(
            self.history, masked(raft.node), leader, members, end, bool(self.state.awaited)
        )

    def latest(self) -> Catalogue:
        """Return the catalogue after the last entry here, committed or not."""
        entries, end = self.raft.log, self.standing.end
        if self.applied == entries.last_index:
            return self.state
        if self._latest is None or self._latest[0] != end:
            state = catalogue.decode(entries.snapshot.data)
            for entry in entries.slice(entries.snapshot.index + 1, entries.last_index):
                self._apply(state, entry)
            self._latest = end, state
        return self._latest[1]

    async def commit(self, event: Event) -> Outcome:
        """Return what came of an event. Raises NoAnswer if it doesn't lead; it may count all the
        same.
        """
        if not self.leads():
            raise NoAnswer("this peer does not lead the catalogue")
        term = self._own_term
        self._batch.add([event], boot_time_s())
        self.loop.wake()
        while (outcome := self.state.outcomes.get(event.id)) is None:
            if self._own_term != term:
                raise NoAnswer("this peer does not lead the catalogue any more")
            await self._progress.park()
        index = self.applied
        with trio.move_on_after(STRAGGLER_S):
            while self._awaits(index):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        return outcome

    def _awaits(self, index: int) -> bool:
        since_s = boot_time_s() - ELECTION_S
        return any(
            member.match < index and member.contact_s > since_s
            for member in self.raft.progress.values()
        )

    async def run(self) -> None:
        """Run until `stop`. Closes the journal."""
        try:
            with self._running:
                await self.loop.run(self._take)
        finally:
            self._step_down()
            with trio.CancelScope(shield=True):
                await self._journal.close()
            self.closed.set()

    async def stop(self) -> None:
        """Return when it promises nothing more to anybody."""
        self._running.cancel()
        await self.closed.wait()

    async def _take(self, effect: fx.Effect) -> None:
        match effect:
            case fx.Commit():
                for entry in effect.entries:
                    self._apply(self.state, entry)
                    self.applied, self._latest = entry.index, None
                    self._batch.applied(entry.index)
                    if entry.term == self.raft.term and self.raft.role is Role.LEADER:
                        self._own_term = entry.term
                self._progress.unpark_all()
            case fx.ApplySnapshot():
                self.state, self.applied = (
                    catalogue.decode(effect.snapshot.data),
                    effect.snapshot.index,
                )
            case fx.SnapshotWanted():
                self._compact = True
            case fx.SteppedDown():
                self._step_down()
        # One that is too large holds garbage or half a merge, and is smaller later.
        if self._compact and len(snapshot := self.state.encode()) <= SNAPSHOT_BYTES_MAX:
            self._compact = False
            self.loop.push(fx.Compacted(self.applied, snapshot))

    def _apply(self, state: Catalogue, entry: Entry) -> None:
        if entry.kind is Kind.DATA:
            term = b"%s%d" % (self.history, entry.term)
            for number, event in enumerate(msgspec.msgpack.decode(entry.data, type=list[Event])):
                state.apply(event, (term, entry.index * BATCH_EVENTS + number))

    def _step_down(self) -> None:
        self._own_term, self.complete, self.united = 0, False, False
        self._batch.lose()
        self._progress.unpark_all()
