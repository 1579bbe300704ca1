"""Asks many machines one question, and remembers the answers, for callers that can't wait long.

A question runs in the background, so a slow answer is not lost when its caller stops waiting. All
callers share it, and their timeouts are counted from its start. Nobody waits for a machine that
failed to answer the last time. A dead machine therefore delays at most the callers of one moment,
however many calls follow.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

import trio

from dht.core.identity import PeerId
from dht.supervision import Nursery

T = TypeVar("T")

AT_ONCE_MAX: Final = 64
"""The most questions that are under way at once."""
ANSWER_S: Final = 15.0
"""The time limit of one question. It allows for a dial, a handshake and a busy machine."""
RETRY_S: Final = 5.0
"""The shortest pause before a machine that failed to answer is asked again."""
UPDATE_S: Final = 0.5
"""Callers wait this long for an answer that only replaces an older one."""
OVERDUE_S: Final = 2.0
"""A machine counts as silent once a question has been open for this long, as in `grid status`."""


@dataclass
class _Entry(Generic[T]):
    """One machine's latest answer, and the times of its latest question, on trio's clock.

    A question runs from `asked_s` to `ended_s`. If it brings an answer, `answered_s` becomes equal
    to `ended_s`. Otherwise the older answer and its time stay.
    """

    answer: T | None = None
    answered_s: float = -math.inf
    asked_s: float = -math.inf
    ended_s: float = -math.inf
    done: trio.Event | None = None
    """An event that the running question sets at its end, or None if none is running."""

    @property
    def has_failed(self) -> bool:
        """True if the last question that has ended brought no answer."""
        return self.ended_s > self.answered_s


class Poll(Generic[T]):
    """The latest answer of each machine to one question."""

    def __init__(self, ask: Callable[[PeerId], Awaitable[T | None]], nursery: Nursery) -> None:
        """`ask` puts the question to one machine. It returns None if there is no answer."""
        self._ask = ask
        self._nursery = nursery
        self._entries: dict[PeerId, _Entry[T]] = {}
        self._limiter = trio.CapacityLimiter(AT_ONCE_MAX)

    def get(self, peer: PeerId) -> T | None:
        """Return a machine's latest answer, or None if it has given none."""
        return entry.answer if (entry := self._entries.get(peer)) else None

    def answered_s(self, peer: PeerId) -> float:
        """Return the time on trio's clock at which the answer that `get` returns arrived."""
        return self._entries[peer].answered_s

    def is_silent(self, peer: PeerId) -> bool:
        """Return True if a machine's latest question has failed or is overdue."""
        if (entry := self._entries.get(peer)) is None:
            return False
        is_overdue = entry.done is not None and trio.current_time() - entry.asked_s > OVERDUE_S
        return is_overdue or entry.has_failed

    async def refresh(self, peers: Collection[PeerId], age_s: float, first_s: float) -> None:
        """Ask those of `peers` whose answer is older than `age_s`, and forget all other machines.

        Wait up to `first_s` for a machine's first answer, and up to `UPDATE_S` for a later one.
        """
        now_s = trio.current_time()
        self._entries = {peer: self._entries.get(peer) or _Entry() for peer in peers}
        # Each item is (the event for a question's end, the time until which to wait for it).
        awaited = []
        for peer, entry in self._entries.items():
            pause_s = max(age_s, RETRY_S) if entry.has_failed else age_s
            if entry.done is None and now_s - entry.ended_s >= pause_s:
                entry.asked_s, entry.done = now_s, trio.Event()
                self._nursery.start_soon(self._run, peer, entry, entry.done)
            if entry.done is not None and not entry.has_failed:
                patience_s = first_s if entry.answer is None else UPDATE_S
                awaited.append((entry.done, entry.asked_s + patience_s))
        for done, until_s in awaited:
            with trio.move_on_at(until_s):
                await done.wait()

    async def _run(self, peer: PeerId, entry: _Entry[T], done: trio.Event) -> None:
        answer = None
        try:
            async with self._limiter:
                with trio.move_on_after(ANSWER_S):
                    answer = await self._ask(peer)
        finally:
            entry.ended_s = trio.current_time()
            entry.done = None
            if answer is not None:
                entry.answer, entry.answered_s = answer, entry.ended_s
            done.set()
