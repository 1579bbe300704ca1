"""Connects one member's Raft state machine to the disk, the network and the clock.

The state machine in `raft/` does no I/O. It takes events and returns effects, such as disk writes
and outgoing messages. `RaftLoop` is a task in the peer's daemon. It feeds events to the state
machine and carries out the effects. Both the jobs' logs and the table of files in the grid's shared
file system are replicated with this loop.

The loop works in rounds. A round passes the queued events to the state machine, and then:

1. carries out the effects that precede the first write;
2. performs all writes together, with one fsync;
3. carries out the remaining effects in order.

A member therefore never sends a vote or an acknowledgement before the matching record is on disk.
While the disk is busy, new events wait in the inbox.

Before sending each message, the loop calls the hook `Journal.at` with the name of that protocol
step. A test can use the hook to kill the process at any such step.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from dht.core.identity import PeerId
from grid.protocol.messages import Mail
from grid.replication.batch import Batch
from grid.replication.journal.journal import Journal
from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.limits import ELECTION_S, ELECTION_SPREAD_S
from grid.replication.raft.messages import NodeId, decode, encode
from grid.replication.raft.raft import Raft
from grid.replication.stickiness import Stickiness

INBOX_EVENTS_MAX: Final = 8_192
"""The maximum number of events that wait for a slow disk. Further messages are dropped, which is
safe because Raft resends them.
"""
INBOX_BYTES_MAX: Final = 32 << 20
ROUND_EVENTS_MAX: Final = 512
"""The maximum number of events in one round. All their writes share one fsync."""
CLOCK_SLACK_S: Final = 1e-6
"""The amount by which a timer may fire early. Deadlines are sums of floats, so they have rounding
errors.
"""
STEPPED_DOWN: Final = b""
"""A special message by which a leader reports that it has stepped down. Followers normally ignore a
new leader until the old leader has been silent for a while (see `stickiness.py`). After this
message they accept a new leader at once.
"""

Post = Callable[[PeerId, Mail], object]


class RaftLoop:
    """The task that drives one member of a Raft group."""

    def __init__(
        self,
        raft: Raft,
        first: list[fx.Effect],
        journal: Journal,
        batch: Batch,
        post: Post,
        clock: Callable[[], float],
    ) -> None:
        """Prepare to drive `raft`.

        `first` holds the effects that were produced when `raft` was created. `journal` is the
        member's log on disk, and `post` sends a message to a peer. `batch` holds the application's
        events, which the member will propose as log entries while it leads. Those events are
        not the events that the loop feeds to the state machine.
        """
        self.raft = raft
        self.heard_s = clock()
        """The last time at which this member heard from a leader or was the leader itself."""
        self.was_led = False
        """True if the group has had a leader at any time since this loop started."""
        self.led_term = raft.log.last_term
        """The latest term that is known to have had a leader."""
        self._first = first
        self._stickiness = Stickiness(raft)
        self._journal = journal
        self._batch = batch
        self._post = post
        self._clock = clock
        self._wake = trio.lowlevel.ParkingLot()
        self._wake_s = math.inf
        self._inbox: deque[tuple[fx.Event, int]] = deque()
        self._inbox_bytes = 0

    def hears_leader(self) -> bool:
        """Return whether this member has recently heard from a leader.

        On the leader itself, return whether a majority has answered it within the election timeout.
        """
        raft = self.raft
        if raft.role is Role.LEADER:
            return self._clock() < raft.quorum_until_s()
        return (
            raft.leader is not None
            and self._clock() < raft.leader_heard_s + ELECTION_S + ELECTION_SPREAD_S
        )

    def mail(self, sender: NodeId, data: bytes) -> None:
        """Queue a message from another member, or drop it if the inbox is full.

        Raises CodecError if the message is malformed.
        """
        if data == STEPPED_DOWN:
            if waited := self._stickiness.release(sender):
                self.push(waited)
            return
        message = decode(data)
        if len(self._inbox) < INBOX_EVENTS_MAX and self._inbox_bytes + len(data) <= INBOX_BYTES_MAX:
            self.push(fx.Receive(sender, self.raft.node, message), len(data))

    def push(self, event: fx.Event, size: int = 0) -> None:
        """Queue an event for the state machine."""
        self._inbox.append((event, size))
        self._inbox_bytes += size
        self.wake()

    def wake(self) -> None:
        """Wake the loop, so that it checks its inbox and its deadlines again."""
        self._wake.unpark_all()

    async def run(self, take: Callable[[fx.Effect], Awaitable[None]]) -> None:
        """Run until cancelled.

        The loop handles writes, messages and timers itself, and passes all other effects to `take`.
        """
        effects = self._first
        while True:
            first = next(
                (at for at, effect in enumerate(effects) if isinstance(effect, fx.Persist)),
                len(effects),
            )
            for effect in effects[:first]:
                await self._do(effect, take)
            if persists := [effect for effect in effects[first:] if isinstance(effect, fx.Persist)]:
                await self._journal.write(persists)
            for effect in effects[first:]:
                if not isinstance(effect, fx.Persist):
                    await self._do(effect, take)
            await self._until_due()
            effects = self._round()

    async def _do(self, effect: fx.Effect, take: Callable[[fx.Effect], Awaitable[None]]) -> None:
        if isinstance(effect, fx.Send):
            self._journal.at(f"before {effect.point}")
            self._send(effect.to, encode(effect.message))
        elif isinstance(effect, fx.WakeAt):
            self._wake_s = effect.time_s
        else:
            if isinstance(effect, fx.SteppedDown) and effect.why is not fx.Why.LOST_QUORUM:
                for node in self.raft.log.config.members:
                    if node != self.raft.node:
                        self._send(node, STEPPED_DOWN)
            await take(effect)

    def _send(self, to: NodeId, data: bytes) -> None:
        info = self._journal.info
        self._post(
            PeerId(to.peer),
            Mail(info.job, info.branch.name, info.node.incarnation, to.incarnation, data),
        )

    async def _until_due(self) -> None:
        """Wait until an event is queued or a deadline has passed.

        The clock is read again after each sleep, because the machine may have been suspended.
        """
        await trio.lowlevel.checkpoint()
        while not self._inbox:
            wait_s = min(self._wake_s, self._batch.due_s()) - self._clock()
            if wait_s <= CLOCK_SLACK_S:
                return
            with trio.move_on_after(wait_s):
                await self._wake.park()

    def _round(self) -> list[fx.Effect]:
        """Pass the queued events, and any due timer tick or proposals, to the state machine.

        Return the resulting effects.
        """
        now_s = self._clock()
        if now_s < self._wake_s <= now_s + CLOCK_SLACK_S:
            now_s = self._wake_s
        effects: list[fx.Effect] = []
        for _ in range(min(len(self._inbox), ROUND_EVENTS_MAX)):
            event, size = self._inbox.popleft()
            self._inbox_bytes -= size
            if not isinstance(event, fx.Receive) or self._stickiness.admits(event, now_s):
                effects += self.raft.handle(event, now_s)
        if now_s >= self._wake_s:
            effects += self.raft.handle(fx.Tick(), now_s)
        if now_s + CLOCK_SLACK_S >= self._batch.due_s():
            effects += self._propose(now_s)
        if self.hears_leader():
            self.led_term, self.was_led = self.raft.term, True
            self.heard_s = (
                now_s
                if self.raft.role is Role.LEADER
                else max(self.heard_s, self.raft.leader_heard_s)
            )
        return effects

    def _propose(self, now_s: float) -> list[fx.Effect]:
        """Propose the events in the batch. Raft refuses them if this member has stopped leading."""
        entries = self._batch.entries()
        effects = self.raft.handle(fx.Propose(tuple(payload for payload, _ in entries)), now_s)
        for effect in effects:
            if isinstance(effect, fx.Proposed):
                self._batch.proposed(effect.first, entries)
        return effects
