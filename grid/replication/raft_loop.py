"""Drives one member's consensus core: hands it mail and the time, and carries out the effects it
returns.

Rules:
- everything that one round wants on the disk is written first, together; then the other effects
  follow in order. Only effects that come before the first write may be carried out before it. While
  the disk is busy the inbox waits, and nothing is promised;
- each message has a name (`grid.replication.raft.effects.Point`). The journal's fault hook is told
  of it with "before ", so that a simulation can kill the process there.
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
"""Events that wait for a slow disk. More mail is dropped, as the network would, and the sender
repeats it."""
INBOX_BYTES_MAX: Final = 32 << 20
ROUND_EVENTS_MAX: Final = 512
"""Handled before anything is written: what shares one fsync."""
CLOCK_SLACK_S: Final = 1e-6
"""A timer may fire this much too early, because times are sums of floats."""
STEPPED_DOWN: Final = b""
"""In place of a message: its sender leads no more, so nobody need stick to it."""

Post = Callable[[PeerId, Mail], object]


class RaftLoop:
    """heard_s: when a leader was last heard, or led here. led_term: the last term with one.
    was_led: there was one since this member started.
    """

    def __init__(
        self,
        raft: Raft,
        first: list[fx.Effect],
        journal: Journal,
        batch: Batch,
        post: Post,
        clock: Callable[[], float],
    ) -> None:
        """first: the effects with which the core began. batch: the events that this member
        proposes.
        """
        self.raft = raft
        self.heard_s = clock()
        self.was_led = False
        self.led_term = raft.log.last_term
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
        """Return whether the group is led, as far as this member knows."""
        raft = self.raft
        if raft.role is Role.LEADER:
            return self._clock() < raft.quorum_until_s()
        return (
            raft.leader is not None
            and self._clock() < raft.leader_heard_s + ELECTION_S + ELECTION_SPREAD_S
        )

    def mail(self, sender: NodeId, data: bytes) -> None:
        """Take a message from another member. Raises CodecError.

        The message is dropped when too much waits, as the network would.
        """
        if data == STEPPED_DOWN:
            if waited := self._stickiness.release(sender):
                self.push(waited)
            return
        message = decode(data)
        if len(self._inbox) < INBOX_EVENTS_MAX and self._inbox_bytes + len(data) <= INBOX_BYTES_MAX:
            self.push(fx.Receive(sender, self.raft.node, message), len(data))

    def push(self, event: fx.Event, size: int = 0) -> None:
        """Queue an event for the core."""
        self._inbox.append((event, size))
        self._inbox_bytes += size
        self.wake()

    def wake(self) -> None:
        """Look again at what is due."""
        self._wake.unpark_all()

    async def run(self, take: Callable[[fx.Effect], Awaitable[None]]) -> None:
        """Run until cancelled. take: gets each effect that is neither a write nor a message."""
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
        """Return when something is to be done.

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
        """Hand the core everything that waits or is due, and return its effects."""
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
        """Propose the waiting events. If this member leads no more, they are lost with its
        leadership.
        """
        entries = self._batch.entries()
        effects = self.raft.handle(fx.Propose(tuple(payload for payload, _ in entries)), now_s)
        for effect in effects:
            if isinstance(effect, fx.Proposed):
                self._batch.proposed(effect.first, entries)
        return effects
