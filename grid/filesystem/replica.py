"""One peer's replica of the catalogue, which lists the files in the shared file system (grid://).

The catalogue is built from a log of changes. Several peers replicate the log with Raft. This module
applies that log to a `Catalogue`, and reuses the Raft implementation and log storage of
`grid.replication`. `group.py` creates and stops replicas in the peer.

The catalogue must survive even if a majority of these peers is lost. The survivors then continue
from their own logs. That leads to two differences from plain Raft:

- The leader waits for a majority before it acknowledges a change. For a limited time, it also waits
  for every other responsive member. Any survivor is then likely to have the change.
- A replica without a leader cannot tell which of its entries are committed. `latest` therefore
  includes all entries.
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
"""The maximum time to wait for the remaining responsive members after a change is committed."""
POLL_S: Final = 0.002
"""The interval at which those members' progress is polled. Raft reports only when a majority has an
entry. It doesn't report when the other members get the entry, so we must poll.
"""


async def open_journal(place: Path, disk: Disk) -> Journal:
    """Open a replica's log on disk, and check that its snapshot and all its events can be decoded.

    Raises the same errors as `Journal.open`.
    """
    journal = await Journal.open(place, disk)
    try:
        if journal.durable.snapshot.data:
            catalogue.decode(journal.durable.snapshot.data)
        for entry in journal.durable.entries:
            if entry.kind is Kind.DATA:
                msgspec.msgpack.decode(entry.data, type=list[Event])
    except ValueError as error:
        await journal.close()
        raise JournalDamaged(f"the catalogue's log has an unknown version: {error}") from error
    return journal


class CatalogueReplica:
    """One member of the catalogue's Raft group. `run` may be called only once."""

    def __init__(self, journal: Journal, post: Post, rng: random.Random) -> None:
        self.history = journal.info.branch.name
        """The id of the history (the sequence of changes) to which this replica belongs. If
        survivors continue without a majority, they start a new history with a new id.
        """
        self.state = Catalogue()
        self.applied = 0
        """The index of the last entry that was applied to `state`."""
        self.complete = False
        """True if this replica is the leader and its group needs no more voters: either the group
        is full, or no other peer is willing to join.
        """
        self.united = False
        """True if this replica leads and has found no other history to merge with. The value
        reflects the last time that it asked all peers for their status.
        """
        self.raft, initial_effects = Raft.restart(
            journal.info.node, journal.durable, rng, boot_time_s()
        )
        self._batch = Batch()
        """The queue of new events, which `loop` combines into log entries."""
        self.loop = RaftLoop(self.raft, initial_effects, journal, self._batch, post, boot_time_s)
        self.closed = trio.Event()
        self._journal = journal
        self._own_term = 0
        """The term in which this replica leads and has applied an entry of its own, or else 0."""
        self._is_snapshot_wanted = False
        """True while Raft waits for a snapshot, with which it can shorten its log."""
        self._latest: tuple[tuple[int, int], Catalogue] | None = None
        """The log's last (term, index), and the result of `latest` that is cached for it."""
        self._progress = trio.lowlevel.ParkingLot()
        """Calls of `commit` wait here until entries are applied or the leadership ends."""
        self._running = trio.CancelScope()

    def has_lease(self) -> bool:
        """Return whether this replica is the leader, has applied the entries of all earlier terms,
        and has recently heard from a majority.
        """
        return self._own_term == self.raft.term and boot_time_s() < self.raft.quorum_until_s()

    @property
    def standing(self) -> Standing:
        """The description of this replica that is sent to other peers."""
        raft = self.raft
        has_leader = self.loop.hears_leader() and not self.closed.is_set()
        leader = PeerId(raft.leader.peer) if raft.leader is not None and has_leader else None
        end = raft.log.last_term, raft.log.last_index
        # A replica's id contains a number that Raft messages to it must quote. `masked` hashes that
        # number, so that peers outside the group can't forge such messages.
        members = tuple(map(masked, raft.log.config.members))
        # `awaited` is not empty while the history is provisional, having begun without a majority.
        return Standing(
            self.history, masked(raft.node), leader, members, end, bool(self.state.awaited)
        )

    def latest(self) -> Catalogue:
        """Return the catalogue with all entries of this log applied, including uncommitted ones."""
        log = self.raft.log
        end = self.standing.end
        if self.applied == log.last_index:
            return self.state
        if self._latest is None or self._latest[0] != end:
            state = catalogue.decode(log.snapshot.data)
            for entry in log.slice(log.snapshot.index + 1, log.last_index):
                self._apply(state, entry)
            self._latest = end, state
        return self._latest[1]

    async def commit(self, event: Event) -> Outcome:
        """Append `event` to the log, and return its outcome once it is applied and replicated.

        Raises NoAnswer if this replica is not the leader or stops being the leader. In the second
        case the event may still take effect. Raises ValueError if the event is too large.
        """
        if not self.has_lease():
            raise NoAnswer("this peer does not lead the catalogue")
        # An event from this machine has not been decoded yet. If one of its numbers is too large,
        # no replica could read the log from that entry on.
        msgspec.msgpack.decode(msgspec.msgpack.encode(event), type=Event)
        term = self._own_term
        self._batch.add([event], boot_time_s())
        self.loop.wake()
        # Applying an event records its outcome in the catalogue, under the event's id.
        while (outcome := self.state.outcomes.get(event.id)) is None:
            if self._own_term != term:
                raise NoAnswer("this peer does not lead the catalogue any more")
            await self._progress.park()
        index = self.applied
        with trio.move_on_after(STRAGGLER_S):
            while self._has_straggler(index):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        return outcome

    def _has_straggler(self, index: int) -> bool:
        """Return whether a responsive member has yet to store entry `index`."""
        since_s = boot_time_s() - ELECTION_S
        return any(
            member.match < index and member.contact_s > since_s
            for member in self.raft.progress.values()
        )

    async def run(self) -> None:
        """Run the replica until `stop` is called, and then close its log."""
        try:
            with self._running:
                await self.loop.run(self._on_effect)
        finally:
            self._step_down()
            with trio.CancelScope(shield=True):
                await self._journal.close()
            self.closed.set()

    async def stop(self) -> None:
        """Stop the replica, and wait until it can no longer vote or acknowledge entries."""
        self._running.cancel()
        await self.closed.wait()

    async def _on_effect(self, effect: fx.Effect) -> None:
        """Carry out what Raft asks of the state machine."""
        match effect:
            case fx.Commit():
                for entry in effect.entries:
                    self._apply(self.state, entry)
                    self.applied = entry.index
                    self._latest = None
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
                self._is_snapshot_wanted = True
            case fx.SteppedDown():
                self._step_down()
        # If the snapshot would be too large, compacting the log is postponed. That can happen in
        # only two cases. The catalogue may still have records of contents that no file uses. Or it
        # may be in the middle of a merge with another history. Both are temporary, so the catalogue
        # will shrink again.
        if self._is_snapshot_wanted and len(snapshot := self.state.encode()) <= SNAPSHOT_BYTES_MAX:
            self._is_snapshot_wanted = False
            self.loop.push(fx.Compacted(self.applied, snapshot))

    def _apply(self, state: Catalogue, entry: Entry) -> None:
        if entry.kind is Kind.DATA:
            # Each event gets a unique id (a `table.Dot`), by which merges tell new files from
            # removed ones. An entry holds several events, so the index is scaled.
            term = b"%s%d" % (self.history, entry.term)
            for number, event in enumerate(msgspec.msgpack.decode(entry.data, type=list[Event])):
                state.apply(event, (term, entry.index * BATCH_EVENTS + number))

    def _step_down(self) -> None:
        self._own_term = 0
        self.complete = False
        self.united = False
        # Drop the events that are not committed yet. Their `commit` calls wake up and raise.
        self._batch.lose()
        self._progress.unpark_all()
