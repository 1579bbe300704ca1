"""Streams a job's output and progress to a command such as `grid submit` or `grid logs -f`.

An `OutputStream` runs in the peer on the user's machine. It long-polls the peer that leads or
stores the job, and forwards each answer to the command as events. The events are the script's
stdout and stderr, the text that tasks print ("prints"), the job's progress, and the reasons why the
job is waiting.

Each poll names the byte offsets that the stream has reached. If the job moves to another leader,
the new leader can therefore continue at the same place. A poll also includes hashes of the output
shown so far. While the network is split, each side can continue the job with its own history,
called a branch. The answering peer uses the hashes to detect whether the user has seen output from
another branch.

Timeouts apply only to polls and never to sending an event, because cancelling a send would close
the connection to the command.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import trio
from msgspec import UNSET

from grid.ipc.answers.following import Ending, Piece, Printed, PrintedTexts, Progress, Waiting
from grid.ipc.answers.jobs import Reason
from grid.ipc.control_client import ControlError
from grid.protocol import limits
from grid.protocol.job import JobId
from grid.protocol.transcript import Span, Transcript
from grid.scheduler.waiting import progress_text

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.jobs.queries import JobQueries
    from grid.protocol.answers import Poll

QUIET_S: Final = 1.0
"""After this long without output or progress, the stream asks why the job is waiting."""
QUIET_SHARE: Final = 0.1
"""The pause before the stream asks again why the job is waiting. It is given as a fraction of the
time for which the job has been quiet.
"""
EXPLAIN_S: Final = 3.0
"""The time limit for asking why the job is waiting. The leader may have to ask other machines."""
UNKNOWN: Final = "?"
"""The branch name that the first poll sends. No branch has this name, so the answering peer always
checks the hashes of the output that was already shown.
"""


class OutputStream:
    """Follows one job on behalf of one command."""

    def __init__(
        self,
        call: Call,
        queries: JobQueries,
        job: JobId,
        *,
        stdout: int = -1,
        stderr: int = -1,
        prints: int = -1,
        by: str = "",
        shown: Sequence[Span] = (),
    ) -> None:
        """Prepare to follow `job` from the given positions in `stdout`, `stderr` and `prints`.

        A position of -1 means that the command doesn't want that stream.

        A command that resumes following also passes `by` and `shown`. Each leader numbers the
        tasks' prints from 0, so the position `prints` is valid only for one leader and epoch (term
        of leadership). `by` names that leader and epoch. `shown` has the hashes of the output
        before the starting positions.
        """
        self._call = call
        self._queries = queries
        self._job = job
        # A `Transcript` has the position reached in one stream (`at`), and the hashes of what was
        # shown (`spans`). 1 and 2 are the streams' descriptors.
        self._output = {"stdout": Transcript(1, stdout), "stderr": Transcript(2, stderr)}
        self._next_print = prints
        """The position of the next print to ask for, or -1 if the command wants no prints."""
        self._by = by
        """The leader that has numbered the prints, as "PEER_ID:EPOCH", or "" if unknown."""
        self._shown_before = list(shown)
        """The hashes of the output that the command showed before this stream began."""
        self._history = UNKNOWN
        """The name of the branch to which the output so far belongs."""
        self._held = False
        """True while the leader withholds output, because its branch is not confirmed yet."""
        self._progress_version = -1
        """The version number of the last progress report that was sent to the command. Each leader
        numbers its reports independently. It is -1 until one of the current leader's has been sent.
        """
        self._last_activity_s = trio.current_time()
        self._must_clear = False
        """True if the command shows a reason for waiting or an estimate, which may go stale."""

    async def now(self) -> Ending | None:
        """Send the output that exists so far, without waiting. Return the outcome, if any."""
        while True:
            answer, body = await self._poll(-1, 0.0)
            await self._forward_output(answer, body)
            if not body:
                return answer.outcome or None

    async def to_end(self, timeout_s: float = math.inf) -> Ending:
        """Send events until the job ends, and return its outcome.

        If `timeout_s` passes first, the result may have only the job's latest state.

        Each round is one long poll. The answer's body has stdout, then stderr, then the text of
        each print, and the answer gives their lengths. A poll that brings neither output nor
        progress is followed by the question why the job waits.
        """
        until_s = trio.current_time() + timeout_s
        ending = Ending("running", None, None, None)
        while True:
            quiet_s = max(QUIET_S, QUIET_SHARE * (trio.current_time() - self._last_activity_s))
            with trio.CancelScope(deadline=until_s) as scope:
                answer, body = await self._poll(
                    self._progress_version, min(quiet_s, limits.POLL_S_MAX)
                )
            if scope.cancelled_caught:
                return ending
            ending = answer.outcome or Ending(answer.state, None, None, None)
            has_new_leader = self._leader_changed(answer)
            body_offset = await self._forward_output(answer, body)
            # This poll asked for prints at a position of the old leader. The new leader numbers its
            # own from 0, so discard the answer's prints and ask again from there.
            if has_new_leader and self._next_print >= 0:
                self._next_print = 0
                continue
            if answer.prints:
                texts = [Printed(*each) for each in answer.prints]
                prints = PrintedTexts(texts, answer.print_next, self._by)
                await self._call.event("prints", prints, body[body_offset:])
            self._next_print = answer.print_next
            # `final` means that the job has ended, and that this answer has the last of its output.
            if answer.final:
                await self._progress(answer)
                return ending
            if await self._progress(answer) or body:
                self._last_activity_s = trio.current_time()
                # The command now shows `left_s`, the estimated time left. If the job then stalls,
                # `_explain` must send an event, even an empty one, to remove that estimate.
                self._must_clear = any(stage.left_s for stage in answer.stages or ())
            else:
                await self._explain()

    def _leader_changed(self, answer: Poll) -> bool:
        """Return whether the answer is from a new leader or epoch."""
        leadership = answer.by
        old_leadership = self._by
        if not leadership or leadership == old_leadership:
            return False
        self._by = leadership
        self._progress_version = -1
        # The first leader that the stream learns of is not a change.
        return bool(old_leadership)

    async def _poll(self, seen: int, wait_s: float) -> tuple[Poll, bytes]:
        """Ask for the output after the positions reached, and for progress after version `seen`.

        The answering peer waits up to `wait_s` for news.
        """
        shown_spans = [
            *self._shown_before,
            *(span for transcript in self._output.values() for span in transcript.spans()),
        ]
        positions = {name: transcript.at for name, transcript in self._output.items()}
        params = {
            **positions,
            "print": self._next_print,
            "history": self._history,
            "shown": shown_spans,
        }
        return await self._queries.ask(self._job, "poll", params | {"seen": seen, "wait_s": wait_s})

    async def _forward_output(self, answer: Poll, body: bytes) -> int:
        """Send the stdout and stderr of an answer to the command. Return the offset in `body` at
        which the tasks' prints start.
        """
        if answer.history is not UNSET:
            self._history = answer.history
        # `answer.held` is the reason why output is withheld. Show it only when withholding begins.
        if bool(answer.held) != self._held:
            self._held = not self._held
            if answer.held:
                await self._call.note(answer.held)
        body_offset = 0
        for name, (stream_offset, length) in (("stdout", answer.stdout), ("stderr", answer.stderr)):
            if length:
                await self._call.event(
                    name, Piece(stream_offset), body[body_offset : body_offset + length]
                )
                self._output[name].add(body[body_offset : body_offset + length])
            body_offset += length
        return body_offset

    async def _progress(self, answer: Poll) -> bool:
        """Send the job's progress if it has changed, and return whether it had."""
        if answer.stages is UNSET or answer.version == self._progress_version:
            return False
        self._progress_version = answer.version
        await self._call.event("progress", Progress(answer.stages, answer.peers or 0))
        return True

    async def _explain(self) -> None:
        """Send the reasons why the job waits. If tasks are running, clear any earlier reasons."""
        reasons: list[Reason] = []
        with suppress(ControlError), trio.move_on_after(EXPLAIN_S):
            answer, _ = await self._queries.ask(self._job, "explain", {"for_progress": True})
            reasons = answer.reasons
        text = progress_text(reasons, self._job)[: limits.TEXT_MAX]
        if text or self._must_clear:
            self._must_clear = bool(text)
            quiet_s = trio.current_time() - self._last_activity_s
            await self._call.event(
                "waiting", Waiting(text, reasons[0].code if text else "", quiet_s)
            )
