"""Follows a job for a command, across changes of its leader: output, prints, progress, why it
waits, its end.

It makes long polls at byte offsets, so that the next leader can go on with the answer. Only the
questions have time limits: to cut an event short would end the connection to the command.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from dht.core.identity import PeerId
from grid.ipc.control_client import ControlError
from grid.protocol import limits
from grid.protocol.transcript import Span, Transcript

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.jobs.queries import JobQueries
    from grid.protocol.job import JobId

QUIET_S: Final = 1.0
"""After so long without news a person wants to know why."""
QUIET_SHARE: Final = 0.1
"""Later the answer is asked for again after this part of the time that nothing has happened."""
EXPLAIN_S: Final = 2.0
UNKNOWN: Final = "?"
"""No branch has this name: the first answer is checked."""
RUNNING: Final = frozenset({"running", "elsewhere"})
"""Codes of `grid explain` for tasks that need no explanation."""


class Follower:
    """One job as one command follows it."""

    def __init__(
        self,
        call: Call,
        queries: JobQueries,
        names: Callable[[Iterable[PeerId]], str],
        job: JobId,
        *,
        stdout: int = -1,
        stderr: int = -1,
        prints: int = -1,
        by: str = "",
        shown: Sequence[Span] = (),
    ) -> None:
        """names: what people call these peers. Positions to begin at; -1: not wanted.

        by: the leadership that counted `prints`, as its print events say. shown: the output before
        these positions.
        """
        self._call = call
        self._queries = queries
        self._names = names
        self._job = job
        self._output = {"stdout": Transcript(1, stdout), "stderr": Transcript(2, stderr)}
        self._print = prints
        self._by = by
        self._before = list(shown)
        self._history = UNKNOWN
        self._held = False
        self._shown = -1
        """The version of the progress that was shown; each leadership counts its own."""
        self._news_s = trio.current_time()
        self._waiting = False

    async def now(self) -> dict[str, Any]:
        """Send the output that there is. Returns the last answer."""
        answer: dict[str, Any]
        while True:
            answer, body = await self._queries.ask(
                self._job, "poll", {**self._asked(), "seen": -1, "wait_s": 0.0}
            )
            await self._pass_on(answer, body)
            if not body:
                return answer

    async def to_end(self, timeout_s: float = math.inf) -> dict[str, Any]:
        """Send everything until the job is over or the time is up. Returns the last answer."""
        until_s = trio.current_time() + timeout_s
        last: dict[str, Any] = {"state": "running"}
        while True:
            quiet_s = max(QUIET_S, QUIET_SHARE * (trio.current_time() - self._news_s))
            asked = {
                **self._asked(),
                "seen": self._shown,
                "wait_s": min(quiet_s, limits.POLL_S_MAX),
            }
            with trio.CancelScope(deadline=until_s) as scope:
                last, body = await self._queries.ask(self._job, "poll", asked)
            if scope.cancelled_caught:
                return last
            moved = await self._leader(last)
            at = await self._pass_on(last, body)
            if moved and self._print >= 0:  # another leader counts its prints from 0
                self._print = 0
                continue
            for stage, index, fd, peer, length in last["prints"]:
                told = {
                    "stage": stage,
                    "index": index,
                    "fd": fd,
                    "peer": peer,
                    "next": last["print_next"],
                    "by": self._by,
                }
                await self._call.event("print", told, body[at : at + length])
                at += length
            self._print = last["print_next"]
            if last["final"]:
                await self._progress(last)
                return last
            if await self._progress(last) or body:
                self._news_s = trio.current_time()
                self._waiting = False
            else:
                await self._explain()

    async def _leader(self, answer: dict[str, Any]) -> bool:
        """Return whether another leader answers, and say so if it is on another machine."""
        by, last = str(answer.get("by", "")), self._by
        if not by or by == last:
            return False
        self._by = by
        self._shown = -1
        old, new = last.partition(":")[0], by.partition(":")[0]
        if last and new != old:
            old, new = (self._names([PeerId(bytes.fromhex(peer))]) for peer in (old, new))
            await self._call.event("note", {"text": f"the job moved from {old} to {new}"})
        return bool(last)

    def _asked(self) -> dict[str, Any]:
        """Return what every question says: where this follower is, and in which history."""
        shown = [*self._before, *(span for each in self._output.values() for span in each.spans())]
        positions = {name: each.at for name, each in self._output.items()}
        return {**positions, "print": self._print, "history": self._history, "shown": shown}

    async def _pass_on(self, answer: dict[str, Any], body: bytes) -> int:
        """Pass on the output in an answer; return where in the body the rest begins."""
        self._history = answer.get("history", self._history)
        if bool(answer.get("held")) != self._held:
            self._held = not self._held
            if self._held:
                await self._call.event("note", {"text": answer["held"]})
        at = 0
        for name, transcript in self._output.items():
            offset, length = answer[name]
            if length:
                await self._call.event(name, {"offset": offset}, body[at : at + length])
                transcript.add(body[at : at + length])
            at += length
        return at

    async def _progress(self, answer: dict[str, Any]) -> bool:
        """Tell of progress, once for each version. Returns whether there was any."""
        if "stages" not in answer or answer["version"] == self._shown:
            return False
        self._shown = answer["version"]
        await self._call.event(
            "progress", {"stages": answer["stages"], "peers": answer.get("peers", 0)}
        )
        return True

    async def _explain(self) -> None:
        """Nothing happens: tell why, unless tasks are running."""
        reasons: list[dict[str, Any]] = []
        with suppress(ControlError), trio.move_on_after(EXPLAIN_S):
            reasons = (await self._queries.ask(self._job, "explain", {}))[0]["reasons"]
        runs = any(reason.get("code") in RUNNING for reason in reasons)
        text = (
            ""
            if runs
            else "; ".join(str(reason.get("text", "")) for reason in reasons)[: limits.TEXT_MAX]
        )
        if text or self._waiting:
            self._waiting = bool(text)
            told = {
                "text": text,
                "code": reasons[0].get("code", "") if text else "",
                "for_s": trio.current_time() - self._news_s,
            }
            await self._call.event("waiting", told)
