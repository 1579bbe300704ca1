"""Makes the rows of `grid jobs` for the jobs that this peer knows."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass

import trio
from msgspec.structs import replace

from grid.ipc.answers.jobs import Description, JobRow
from grid.peer.archive.archive import Archive
from grid.peer.job_registry import RECENT_JOBS, JobRegistry
from grid.protocol import answers, limits
from grid.protocol.job import (
    FINAL,
    JobId,
)
from grid.scheduler.summary import describe, summary


@dataclass(frozen=True)
class JobRows:
    """Lists the jobs in the registry, which include those in the `archive`."""

    jobs: JobRegistry
    archive: Archive

    def known(self, also: Iterable[JobId] = ()) -> dict[JobId, JobRow]:
        """Return the rows of `grid jobs` by job id, newest first.

        The archive may be very large, so only its recent jobs and those in `also` are included.
        """
        recent = self.archive.newest(RECENT_JOBS)
        return self.rows(
            dict.fromkeys(
                (*dict(self.jobs.announcements()), *recent, *also, *self.jobs.open_jobs())
            )
        )

    def ids(self) -> list[bytes]:
        """Return the id of each job that is live, kept or removed. A job may be listed twice."""
        announced = (job for job, _ in self.jobs.announcements())
        return [*announced, *self.jobs.open_jobs(), *(each.job for each in self.archive.listed())]

    def rows(self, jobs: Collection[JobId]) -> dict[JobId, JobRow]:
        """Return the rows of those of `jobs` that this peer knows, by job id, newest first.

        A dormant job has a cached row. For any other job, a run or replica here takes precedence
        over the archive, and the archive over the job's announcement.
        """
        table: dict[JobId, JobRow] = {}
        hosted_jobs = filter(None, map(self.jobs.hosted_job, jobs))
        dormant_rows = {
            hosted_job.job: row for hosted_job in hosted_jobs if (row := hosted_job.dormant_row)
        }
        jobs = [job for job in jobs if job not in dormant_rows]
        # Each of three passes overwrites the rows of the one before: announcements, the archive,
        # and then runs and replicas.
        for job in jobs:
            if (entry := self.jobs.announced(job)) is None:
                continue
            announcement = entry.announcement
            # `proof.voters` are the replicas at the leader's election, but the job's first leader
            # has no such proof. `spec.replicas` are those that were first chosen. Show the longer
            # list.
            replicas = max(announcement.proof.voters, entry.spec.replicas, key=len)
            description = Description(
                epoch=announcement.epoch,
                leader=entry.leader.hex(),
                replicas=[peer.hex() for peer in replicas],
            )
            table[job] = summary(describe(job, entry.spec, announcement.state, None, description))
            table[job].reachable = (
                not entry.live or trio.current_time() - entry.heard_s <= limits.JOB_FORGET_S
            )
        table |= self.archive.rows(jobs)
        for job in filter(self.jobs.is_open, jobs):
            if (known_job := self.jobs.get(job)) is None:
                continue
            row = summary(known_job.describe())
            if known_job.life.outcome is not None:
                row.kept_until_s = self.archive.kept_until_s(job, known_job.life.outcome.ended_s)
            # The replica here knows no leader, so show the announced one as unreachable.
            if not row.leader and row.state not in FINAL and job in table:
                row = replace(
                    row, leader=table[job].leader, epoch=table[job].epoch, reachable=False
                )
            table[job] = row
        for job, row in table.items():
            board_entry = self.jobs.announced(job)
            row.conflict = board_entry is not None and board_entry.conflict is not None
        # The rows contain values from other peers, so malformed rows are dropped.
        valid_rows = [(job, row) for job, row in table.items() if answers.valid_row(row)]
        valid_rows += dormant_rows.items()
        return dict(sorted(valid_rows, key=lambda item: -item[1].submitted_s))
