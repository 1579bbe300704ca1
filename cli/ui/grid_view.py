"""Turns the grid's jobs into the JSON from which the page lists them.

The page must agree with `grid status`. Every word about a job's state therefore comes from
`cli.display.jobs`, and the page's scripts only arrange those words.
"""

from __future__ import annotations

import time
from typing import Final

from msgspec.structs import replace

from cli.display import jobs as display
from grid.ipc.answers.jobs import JobRow, time_queued
from grid.ipc.answers.status import Status

JOBS_MAX: Final = 100
"""The most unfinished jobs that the page lists, and the most ended ones."""

JsonObject = dict[str, object]


def job_lists(status: Status) -> JsonObject:
    """Return the most urgent unfinished jobs, the newest ended ones, and the numbers of all."""
    retries = display.retries_by_job(status.jobs)
    unfinished = [job for job in status.jobs if job.state in display.LIVE_STATES]
    ended = [job for job in status.jobs if job.state not in display.LIVE_STATES]

    def listed(jobs: list[JobRow], total: int) -> JsonObject:
        rows = [job_row(job, retries.get(job.id)) for job in jobs[:JOBS_MAX]]
        return {"jobs": rows, "total": total}

    return {
        "counts": display.state_counts(unfinished),
        "unfinished": listed(display.by_urgency(unfinished), len(unfinished)),
        "ended": listed(ended, status.jobs_known - len(unfinished)),
    }


def job_row(job: JobRow, retry: JobRow | None = None) -> JsonObject:
    """Return a job's row. `retry` is the job that has repeated it, if any."""
    name, arguments = display.name_and_arguments(job)
    is_pending = job.state == "pending"
    return {
        "id": job.id,
        "name": name,
        "arguments": arguments,
        "state": display.state_and_place(job),
        "where": display.where(job, retry=retry),
        "time": display.time_running(job),
        "time_queued": time_queued(replace(job, started_s=time.time()) if is_pending else job),
        "submitted_s": job.submitted_s,
        "by": display.owner_of(job),
        "tasks": {"done": job.done, "total": job.total, "failed": job.failed, "open": job.open},
    }
