"""Owns the state of one job on one peer: its phase, this peer's role in it, and its outcome.

A peer may have several records of a job at once: its replica (`HostedJob`), its run as the leader
(`JobRun`), and its entry in the archive (`ArchivedJob`). They share one `JobLife`, and only they
send it events. `grid.protocol.lifecycle` has the transitions.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import trio

from grid.protocol.answers import Poll
from grid.protocol.job import PENDING, RUNNING, Outcome
from grid.protocol.lifecycle import BEGUN, Event, Life, Phase, Role, is_legal, step
from grid.storage.job_output import JobOutput

log = logging.getLogger(__name__)


class JobLife:
    """A job's state, and the output whose readers are woken when that changes."""

    def __init__(self, folder: Path, clear: bool = False) -> None:
        """With `clear`, any output that the job's folder has is deleted."""
        self.output = JobOutput(folder, clear)
        self._folder = folder
        self._life = Life()
        self.outcome: Outcome | None = None
        """The record of how the job has ended, or None until then."""

    @property
    def phase(self) -> Phase:
        """The progress of the job."""
        return self._life.phase

    @property
    def role(self) -> Role:
        """The part that this peer plays for the job."""
        return self._life.role

    @property
    def role_since_s(self) -> float:
        """The time at which the role began (see `Life.since_s`)."""
        return self._life.since_s

    @property
    def state(self) -> str:
        """The job's state for users and other peers: pending, running, or how it has ended."""
        if self.outcome is not None:
            return self.outcome.state
        return RUNNING if self.phase in BEGUN else PENDING

    def advance(self, event: Event) -> None:
        """Apply an event. An illegal one is logged as an error, which fails a simulation."""
        old = self._life
        if not is_legal(old, event):
            log.error(
                "job %s ignores the event %s, which is illegal in the phase %s and the role %s. "
                "Report this as a bug of peergrid",
                self._folder.name[:8],
                event.name,
                old.phase,
                old.role.name,
            )
        now_s = trio.current_time() if trio.lowlevel.in_trio_run() else old.since_s
        self._life = step(old, event, now_s)
        if self.phase is not old.phase:
            self.output.changed()

    def finish(self, outcome: Outcome) -> None:
        """Record how the job has ended, and show any output that was withheld."""
        assert self.outcome is None, f"the job has already ended in state {self.state}"
        self.outcome = outcome
        self.output.held_from = None
        self.advance(Event.OUTCOME_STORED)

    def archive(self, outcome: Outcome) -> None:
        """Record that the job is in the archive. Output that this peer lacks becomes a gap."""
        self.output.stdout.expect(outcome.stdout_bytes)
        self.output.stderr.expect(outcome.stderr_bytes)
        self.outcome = outcome
        self.advance(Event.ARCHIVED)

    async def poll(self, params: dict[str, Any]) -> tuple[Poll, bytes]:
        """Answer a client's long poll, whose `params` are those of `JobOutput.await_news`."""
        await self.output.await_news(params, lambda: self.outcome is not None)
        answer, body = self.output.answer(params, self.state)
        if self.outcome is not None:
            answer.exit_code, answer.error = self.outcome.exit_code, self.outcome.error
        return answer, body
