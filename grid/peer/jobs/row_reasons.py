"""Fills in why each job waits, and its place in the queue, when this peer lists its jobs.

The reasons are short forms of what `grid explain` says. Listing must be cheap, so it opens no
closed Raft group, and asks other machines only about tasks that the leader can't run itself.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec import UNSET
from msgspec.structs import replace

from dht.core.identity import short_id
from grid.ipc.answers.values import NAME_CHARS_MAX
from grid.ipc.phrases import plural
from grid.peer.hosted_job import HostedJob
from grid.protocol import queueing
from grid.protocol.lifecycle import Phase
from grid.scheduler.obstacles import NOTHING, Machines, in_words
from grid.scheduler.summary import ROW_PEERS_MAX
from grid.scheduler.waiting import LACKS, RUNNING, explain

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import JobRow
    from grid.peer.job_registry import JobRegistry
    from grid.protocol.job import JobId
    from grid.scheduler.job_run import JobRun

SURVEY_S: Final = 0.8
"""The total time that one list waits for machines to report their resources. It must be below the
timeout of whoever has asked for the list, which is at least a second.
"""
STUCK: Final = "no-machine", "no-room", "too-few-owners"
"""The codes of the reasons that last until somebody acts."""
NO_SHELL: Final = "no machine runs the shell"


@dataclass
class RowReasons:
    """Explains the jobs that this peer leads or hosts."""

    jobs: JobRegistry
    machines: Callable[[JobRun], Awaitable[Machines]]
    """A function that asks the machines for their resources. It is rate-limited in the same way as
    for the progress line of `grid submit`.
    """
    why_leaderless: Callable[[JobId], str]
    awaits_other_replicas: Callable[[JobId], bool]
    """A function that returns True if a job is held because this machine was off or asleep."""
    awaited: Callable[[HostedJob], str]

    async def add(self, rows: dict[JobId, JobRow]) -> None:
        """Replace each waiting job's row in `rows` by a copy with its reason and queue position.

        A job whose commands run gets their machines instead. The original rows are not modified,
        because they may be cached.
        """
        queue_positions = queueing.places(
            (queueing.rank_of(hosted.spec), hosted.spec.owner, hosted.job)
            for hosted in self.jobs.hosted_jobs()
            if hosted.life.phase is Phase.QUEUED
        )
        until_s = trio.current_time() + SURVEY_S
        for job, row in rows.items():
            text, is_stuck = await self._reason(job, row, until_s)
            running_on = self._running_on(job)
            # A new leader runs the job of a lost shell only in order to end it.
            if row.is_shell and row.phase == Phase.RUNNING and self.jobs.running(job):
                text = text or ("" if running_on else NO_SHELL)
            if text:
                text = text[:NAME_CHARS_MAX]
                place = queue_positions.get(job, UNSET)
                rows[job] = replace(row, wait_reason=text, is_stuck=is_stuck, place=place)
            elif running_on:
                rows[job] = replace(row, running_on=running_on)

    def _running_on(self, job: JobId) -> list[str]:
        """Return the names of the machines that have the commands of a job that this peer leads.

        A row's `machines` begin with the leader, which keeps the job even while it is paused. For a
        script that is right, because the script runs there.
        """
        run = self.jobs.running(job)
        if not (run and run.scheduler and run.place) or not run.spec.is_batch:
            return []
        claims = run.scheduler.claims
        peers = [self.jobs.me] if run.place.runner.assigned_tasks else []
        peers += filter(claims.total, claims.holders())
        return [self.jobs.names([peer]) for peer in peers[:ROW_PEERS_MAX]]

    async def _reason(self, job: JobId, row: JobRow, until_s: float) -> tuple[str, bool]:
        """Return why a job waits, or "" if it doesn't, and whether it is stuck."""
        if not row.phase or (job_record := self.jobs.get(job)) is None:
            return "", False
        if self.awaits_other_replicas(job):
            return f"held until: grid start {short_id(job)}", True
        if text := self.why_leaderless(job):
            return text, False
        if row.waits_for:
            return f"waits for {row.waits_for[0]}", False
        if (hosted := self.jobs.hosted_job(job)) and (text := self.awaited(hosted)):
            return text, row.phase == Phase.AWAITING_MACHINE
        needs = queueing.needs_of(job_record.spec)
        if needs_text := in_words(needs):
            needs_text = f" with {needs_text}"
        if row.phase == Phase.QUEUED:
            return f"waits for {plural(needs.cpus, 'core')}{needs_text}", False
        if row.phase in (Phase.AWAITING_MACHINE, Phase.INTERRUPTED):
            return f"no machine{needs_text} can run it", True
        run = self.jobs.running(job)
        return await self._reason_of_tasks(run, until_s) if run else ("", False)

    async def _reason_of_tasks(self, run: JobRun, until_s: float) -> tuple[str, bool]:
        """Return why a started job makes no progress, or "", and whether somebody must act."""
        names = self.jobs.names
        own_name = names([self.jobs.me])
        reasons = explain(run, own_name, names)
        if any(reason.code in ("no-slot", *LACKS.values()) for reason in reasons):
            with trio.move_on_at(until_s):
                machines = await self.machines(run)
                # Every machine has answered, and none would take even a task without special needs.
                if all(machines.occupancies.values()) and not machines.suitable(NOTHING):
                    return "no machine can run its tasks", True
                reasons = explain(run, own_name, names, machines)
        for reason in reasons:
            if reason.code in STUCK:
                # A row has room only for the first sentence.
                return reason.text.partition(". ")[0], True
        # The job also works while only its script runs ("driver"), or tasks are on their way to a
        # machine ("moving").
        is_working = any(reason.code in (*RUNNING, "driver", "moving") for reason in reasons)
        # Output that is held back is not why tasks wait, so any other reason goes first.
        reasons.sort(key=lambda reason: reason.code == "held")
        text = "" if is_working or not reasons else reasons[0].text
        return text, False
