"""Lists the grid's jobs as Slurm does, with a *run* for each plain job and each index of an array.

A tool takes a job that is missing from a list for done. Some machines are always off, however, so
it would be no use to demand that all of them answer. A list counts as complete if it has each job
that was asked for, and each unfinished one that `sbatch` has submitted from this machine.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import Final, NamedTuple

from cli.errors import DETACHED, FAILED, TIMED_OUT
from grid.ipc import patterns
from grid.ipc.answers.jobs import JobBatch, JobRow
from grid.ipc.control_client import Client, ControlError, typed
from grid.ipc.job_numbers import CANCELLED_SUFFIX, number_of
from grid.packing.commands import items
from grid.peer.home import Home

STATE_CODES: Final = {
    "PENDING": "PD",
    "RUNNING": "R",
    "COMPLETED": "CD",
    "FAILED": "F",
    "TIMEOUT": "TO",
    "CANCELLED": "CA",
}
LIVE: Final = "PENDING", "RUNNING"
ENDINGS: Final = {0: "COMPLETED", TIMED_OUT: "TIMEOUT", DETACHED: "CANCELLED"}
"""The state of a run by its exit status. Any other status means that it has failed."""


class Run(NamedTuple):
    """A plain job, one index of an array, or several that are listed together."""

    job: JobRow
    state: str
    status: int = 0
    item: str = ""
    """The array's index, or a list such as "[4-9]", or "" for a plain job."""
    position: int = 0
    """The place of the index among those of its array."""

    @property
    def number(self) -> int:
        """The number of the whole job."""
        return number_of(self.job.id)

    @property
    def id(self) -> str:
        return f"{self.number}_{self.item}" if self.item else str(self.number)


def remember(home: Home, job: str) -> None:
    """Note that no list may lack this job until it has ended."""
    _unfinished(home).mkdir(parents=True, exist_ok=True)
    (_unfinished(home) / job).touch()


def _unfinished(home: Home) -> Path:
    return home.path / "slurm" / "unfinished"


def jobs(home: Home, client: Client, numbers: Collection[int]) -> tuple[list[JobRow], str]:
    """Return all jobs, oldest first, and this user's id. `numbers` are those that were asked for.

    Raises ControlError if a job may be missing.
    """
    # A job that is submitted after this line need not be listed.
    expected = {path.name for path in _unfinished(home).glob("*")}
    stream = client.stream("all_jobs")
    rows: list[JobRow] = []
    have_all_answered = True
    for event, data, _ in stream:
        have_all_answered &= event != "note"
        rows += typed(JobBatch, data).jobs if event == "jobs" else ()
    # Only a machine that keeps a failed job knows how it has failed.
    rows = [row for row in rows if row.state != "failed" or row.ended_s or have_all_answered]
    missing = {*numbers, *map(number_of, expected)} - {number_of(row.id) for row in rows}
    knows_user = any(row.owner == stream.result for row in rows)
    if not have_all_answered and (missing or not knows_user):
        raise ControlError(
            "incomplete",
            "the list of jobs may be incomplete, because some machines don't answer",
            "try again later. To see which machines answer: grid status",
        )
    for job in expected - {row.id for row in rows if row.state in ("pending", "running")}:
        (_unfinished(home) / job).unlink(missing_ok=True)
    return sorted(rows, key=lambda row: row.submitted_s), stream.result


def records_of(job: JobRow) -> Path:
    """Return the folder with a file for each command that a job in place has begun."""
    return Path(job.in_place or "/", patterns.marker_name(job.id), patterns.RECORDS)


def runs_of(job: JobRow) -> Iterator[Run]:
    """Yield the runs of a job."""
    state = job.ended_as or job.state
    if state in ("pending", "running"):
        whole = Run(job, state.upper())
    else:
        status = {"finished": 0, "cancelled": DETACHED}.get(state, job.exit_code or FAILED)
        whole = _ended(job, status)
    if not job.array:
        yield whole
        return
    ended = {place: status for lo, hi, status in job.statuses or () for place in range(lo, hi)}
    # Without the records, each unfinished run has the state of the whole job.
    records = None
    with suppress(OSError):
        records = {*os.listdir(records_of(job))} if whole.state in LIVE else None
    for position, index in enumerate(items.array_indexes(job.array)):
        run = whole
        if position in ended:
            run = _ended(job, ended[position])
        elif records is not None and str(position) not in records:
            is_cancelled = f"{position}{CANCELLED_SUFFIX}" in records
            run = _ended(job, DETACHED) if is_cancelled else Run(job, "PENDING")
        yield run._replace(item=str(index), position=position)


def _ended(job: JobRow, status: int) -> Run:
    return Run(job, ENDINGS.get(status, "FAILED"), 0 if status == DETACHED else status)


def folded(runs: list[Run]) -> Iterator[Run]:
    """Yield the runs, with one entry such as 123_[4-9%2] for the pending ones of each array."""
    for _, group in groupby(runs, lambda run: run.job.id):
        of_job = [*group]
        pending = [run for run in of_job if run.item and run.state == "PENDING"]
        if pending:
            _, percent, limit = str(pending[0].job.array).partition("%")
            ranges = items.as_ranges(int(run.item) for run in pending)
            yield pending[0]._replace(item=f"[{ranges}{percent}{limit}]")
        yield from (run for run in of_job if not run.item or run.state != "PENDING")
