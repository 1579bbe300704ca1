"""Connects one member's Raft state machine to the disk, the network and the clock.

The state machine in `raft/` does no I/O. It takes events and returns effects, such as disk writes
and outgoing messages. `RaftLoop` is a task in the peer. It feeds events to the state
machine and carries out the effects. Both the jobs' logs and the table of files in the grid's shared
file system are replicated with this loop.

The loop works in rounds. A round passes the queued events to the state machine, and then:

1. carries out the effects that precede the first write;
2. performs all writes together, with one fsync;
3. carries out the remaining effects in order.

A member therefore never sends a vote or an acknowledgement before the matching record is on disk.
While the disk is busy, new events wait in the inbox.

Signs of life must not wait for a round, or a slow disk would look like a dead machine. While its
round is slow or its heartbeats go unanswered, a leader therefore sends *pulses* from a second task.
A pulse is a heartbeat that says nothing about the log, and so needs no write. A follower answers it
on arrival, and promises to ignore candidates for one election timeout. The leader counts the answer
on arrival too, towards its *lease*: the time for which a majority's promises hold. Both messages
overtake the other traffic on their connection. A member whose disk fails or hangs sends neither, so
that its group continues without it.

The loop also reports late messages and slow writes to `Delays`. That class turns them into a *grace
period*, which lengthens the election timeout. The loop copies it into `raft.grace_s` before use.

Before sending each message, the loop calls the hook `Journal.at` with the name of that protocol
step. A test can use the hook to kill the process at any such step.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from dht.core.callbacks import Clock
from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.protocol.messages import Mail
from grid.replication.batch import Batch
from grid.replication.delays import Delays
from grid.replication.journal.journal import Journal
from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.limits import ELECTION_SPREAD_S, HEARTBEAT_S
from grid.replication.raft.messages import (
    AppendEntries,
    AppendReply,
    InstallSnapshot,
    NodeId,
    RaftMessage,
    RequestVote,
    SnapshotReply,
    TimeoutNow,
    decode,
    encode,
    is_pulse,
)
from grid.replication.raft.raft import Raft
from grid.replication.stickiness import Stickiness

INBOX_EVENTS_MAX: Final = 8_192
"""The maximum number of events that wait for a slow disk. Further messages are dropped, which is
safe because Raft resends them.
"""
INBOX_BYTES_MAX: Final = 32 << 20
ROUND_EVENTS_MAX: Final = 512
"""The maximum number of events in one round. All their writes share one fsync."""
SLOW_ROUND_S: Final = 0.05
"""A round that has taken this long may delay a heartbeat or its answer, so pulses stand in."""
HUNG_ROUND_S: Final = 30.0
"""If a round has taken this long, the disk hangs, and the member stops giving signs of life."""
UNANSWERED_S: Final = 1.5 * HEARTBEAT_S
"""A follower gets pulses if it has answered no message that was sent within this time."""
CLOCK_SLACK_S: Final = 1e-6
"""The amount by which a timer may fire early. Deadlines are sums of floats, so they have rounding
errors.
"""
STEPPED_DOWN: Final = b""
"""A special message by which a leader reports that it has stepped down. Followers normally ignore a
new leader until the old leader has been silent for a while (see `stickiness.py`). After this
message they accept a new leader at once.
"""

TakeEffect = Callable[[fx.Effect], Awaitable[None]]
Post = Callable[[PeerId, Mail, bool], object]
"""A function that sends a message. If the flag is set, the message overtakes those that wait."""


class RaftLoop:
    """The task that drives one member of a Raft group."""

    def __init__(
        self,
        raft: Raft,
        first_effects: list[fx.Effect],
        journal: Journal,
        batch: Batch,
        post: Post,
        clock: Clock,
    ) -> None:
        """Prepare to drive `raft`.

        `first_effects` were produced when `raft` was created. `journal` is the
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
        self.delays = Delays()
        self._first_effects = first_effects
        self._stickiness = Stickiness(raft)
        self._journal = journal
        self._batch = batch
        self._post = post
        self._clock = clock
        self._wake = trio.lowlevel.ParkingLot()
        self._wake_s = math.inf
        """The time at which the state machine wants its next `Tick`."""
        self._round_began_s = clock()
        """The start of the round in progress, or infinity between rounds."""
        self._until_leading = trio.lowlevel.ParkingLot()
        self._inbox: deque[tuple[fx.Event, int]] = deque()
        """The queued events, each with its size in bytes."""
        self._inbox_bytes = 0

    def hears_leader(self) -> bool:
        """Return whether this member has recently heard from a leader.

        On the leader itself, return whether a majority has answered it within the election timeout.
        """
        raft = self.raft
        # `quorum_until_s()` is the end of a leader's lease, and `promised_s` is the end of a
        # follower's promise. A follower starts an election up to `ELECTION_SPREAD_S` after that.
        if raft.role is Role.LEADER:
            return self._clock() < raft.quorum_until_s()
        return raft.leader is not None and self._clock() < raft.promised_s + ELECTION_SPREAD_S

    def mail(self, sender: NodeId, data: bytes) -> None:
        """Queue a message from another member, or drop it if the inbox is full.

        Signs of life take effect here, before the message is queued. A pulse from the current
        leader needs nothing more, and is not queued. Raises CodecError if the message is malformed.
        """
        raft = self.raft
        now_s = self._clock()
        if data == STEPPED_DOWN:
            # The sender's silence from now on is deliberate, and must not count as a delay.
            self.delays.excuse(sender)
            if sender == raft.leader and raft.grace_s:
                # Replace this member's promise by one without a grace period, so that an election
                # starts sooner if the leader's chosen successor fails.
                raft.promise(now_s, 0.0)
            # The successor's request for a vote may have overtaken this message. `_stickiness` has
            # then held it back, because the old leader still seemed to lead.
            if held_vote_request := self._stickiness.release(sender):
                self.push(held_vote_request)
            return
        message = decode(data)
        from_leader = sender == raft.leader != raft.node
        is_leader_traffic = (
            from_leader
            and message.term == raft.term
            and isinstance(message, AppendEntries | InstallSnapshot)
        )
        self.delays.heard(sender, is_leader_traffic, now_s)
        if is_leader_traffic and isinstance(message, AppendEntries):
            self._answer_at_once(sender, message, now_s)
            if is_pulse(message):
                return
        elif isinstance(message, AppendReply | SnapshotReply) and message.term == raft.term:
            self._renew_lease(sender, message, now_s)
        elif from_leader and isinstance(message, RequestVote) and message.term > raft.term:
            # Our leader is a candidate again, so it has lost its lease. This member's promise may
            # still hold, and would block the election. `Disconnected` makes the state machine stop
            # relying on that leader.
            self.push(fx.Disconnected(sender))
        if len(self._inbox) < INBOX_EVENTS_MAX and self._inbox_bytes + len(data) <= INBOX_BYTES_MAX:
            self.push(fx.Receive(sender, self.raft.node, message), len(data))

    def _is_working(self, now_s: float) -> bool:
        """Return False if this member's disk fails or hangs."""
        return not self._journal.stuck and now_s - self._round_began_s < HUNG_ROUND_S

    def _answer_at_once(self, leader: NodeId, message: AppendEntries, now_s: float) -> None:
        """Answer a pulse, or a heartbeat that would otherwise wait for a slow round."""
        raft = self.raft
        # Adopt the leader's grace period if it is longer than this member's own.
        self.delays.lengthen(message.grace_ms / 1000, now_s)
        is_held_up = not message.entries and now_s - self._round_began_s > SLOW_ROUND_S
        if (is_held_up or is_pulse(message)) and self._is_working(now_s):
            raft.grace_s = self.delays.grace_s(now_s)
            raft.promise(now_s, raft.grace_s)
            self.heard_s = now_s
            # Every release takes a rejection of index 0 for a sign of life and nothing more.
            reply = AppendReply(
                raft.term, ok=False, index=0, sent_us=message.sent_us, grace_ms=raft.grace_ms
            )
            self._send(leader, reply)

    def _renew_lease(
        self, sender: NodeId, reply: AppendReply | SnapshotReply, now_s: float
    ) -> None:
        """Count a reply towards the lease. Its delay matters only if the lease depends on it, so
        that one slow follower doesn't lengthen the timeouts of all.
        """
        old_lease_end_s = self.raft.quorum_until_s()
        self.raft.heard(sender, reply, now_s)
        # The lease depended on this reply if the reply has extended it, or came after its end.
        if self.raft.quorum_until_s() > old_lease_end_s or now_s >= old_lease_end_s:
            self.delays.saw(now_s - reply.sent_us / 1e6, now_s)

    async def _send_pulses(self) -> None:
        raft = self.raft
        while True:
            # `raft.progress` has the leader's record of each follower, and is empty on other
            # members.
            if not raft.progress:
                await self._until_leading.park()
            await next_tick(HEARTBEAT_S)
            now_s = self._clock()
            if self._is_working(now_s) and now_s < raft.quorum_until_s():
                raft.grace_s = self.delays.grace_s(now_s)
                self.heard_s = now_s
                is_slow = now_s - self._round_began_s > SLOW_ROUND_S
                for node, progress in raft.progress.items():
                    if is_slow or now_s - progress.contact_s > UNANSWERED_S:
                        self._send(node, raft.pulse(now_s))

    def push(self, event: fx.Event, size: int = 0) -> None:
        """Queue an event for the state machine."""
        if isinstance(event, fx.Disconnected):
            self.delays.excuse(event.node)
        self._inbox.append((event, size))
        self._inbox_bytes += size
        self.wake()

    def campaign_at(self, time_s: float) -> None:
        """Bring the first election forward, unless a leader is heard before `time_s`."""
        self.raft.election_due_s = min(self.raft.election_due_s, time_s)
        self.push(fx.Tick())

    def wake(self) -> None:
        """Wake the loop, so that it checks its inbox and its deadlines again."""
        self._wake.unpark_all()

    async def run(self, take: TakeEffect) -> None:
        """Run until cancelled.

        The loop handles writes, messages and timers itself, and passes all other effects to `take`.
        """
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send_pulses)
            await self._run_rounds(take)

    async def _run_rounds(self, take: TakeEffect) -> None:
        """Carry out each round's effects in the three steps that the module's docstring lists."""
        effects = self._first_effects
        while True:
            if self.raft.progress:
                # This member leads and has followers, so `_send_pulses` has work.
                self._until_leading.unpark()
            first_write = next(
                (
                    position
                    for position, effect in enumerate(effects)
                    if isinstance(effect, fx.Persist)
                ),
                len(effects),
            )
            for effect in effects[:first_write]:
                await self._do(effect, take)
            if persists := [
                effect for effect in effects[first_write:] if isinstance(effect, fx.Persist)
            ]:
                began_s = self._clock()
                await self._journal.write(persists)
                # `Delays` makes the timeout eight times the reported delay. Reporting half gives
                # four write times, which is enough for the two writes of an election.
                self.delays.saw((self._clock() - began_s) / 2, self._clock())
            for effect in effects[first_write:]:
                if not isinstance(effect, fx.Persist):
                    await self._do(effect, take)
            self._round_began_s = math.inf
            await self._until_due()
            effects = self._round()

    async def _do(self, effect: fx.Effect, take: TakeEffect) -> None:
        if isinstance(effect, fx.Send):
            self._journal.at(f"before {effect.point}")
            self._send(effect.to, effect.message)
        elif isinstance(effect, fx.WakeAt):
            self._wake_s = effect.time_s
        else:
            # Announce any stepping down, unless the cause is that a majority has stopped answering.
            if isinstance(effect, fx.SteppedDown) and effect.why is not fx.Why.LOST_QUORUM:
                for node in self.raft.log.config.members:
                    if node != self.raft.node:
                        self.post_data(node, STEPPED_DOWN)
            await take(effect)

    def _send(self, to: NodeId, message: RaftMessage) -> None:
        """Send a message. It is urgent unless it must stay behind the entries sent before it."""
        in_order = isinstance(message, AppendEntries | InstallSnapshot | TimeoutNow)
        self.post_data(to, encode(message), urgent=is_pulse(message) or not in_order)

    def post_data(self, to: NodeId, data: bytes, *, urgent: bool = False) -> None:
        """Send `data` to another member. An urgent message overtakes those that wait."""
        info = self._journal.info
        self._post(
            PeerId(to.peer),
            Mail(info.job, info.branch.name, info.node.incarnation, to.incarnation, data),
            urgent,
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
        now_s = self._round_began_s = self._clock()
        self.raft.grace_s = self.delays.grace_s(now_s)
        # If the timer has fired a rounding error too early, act as if it were on time. Otherwise
        # `_until_due` would keep returning while no tick is due.
        if now_s < self._wake_s <= now_s + CLOCK_SLACK_S:
            now_s = self._wake_s
        effects: list[fx.Effect] = []
        for _ in range(min(len(self._inbox), ROUND_EVENTS_MAX)):
            event, size = self._inbox.popleft()
            self._inbox_bytes -= size
            # `admits` withholds a rival's messages while the present leader's claim still holds.
            if not isinstance(event, fx.Receive) or self._stickiness.admits(event, now_s):
                effects += self.raft.handle(event, now_s)
        if now_s >= self._wake_s:
            effects += self.raft.handle(fx.Tick(), now_s)
        if now_s + CLOCK_SLACK_S >= self._batch.due_s():
            effects += self._propose(now_s)
        if self.hears_leader():
            self.led_term = self.raft.term
            self.was_led = True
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
