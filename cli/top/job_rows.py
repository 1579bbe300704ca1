"""Defines the table of jobs in `grid top`, in which the jobs of a sweep must be told apart.

At 80 columns, a sweep's arguments compete with everything else. The table therefore shows only the
arguments that differ, and only the columns that say something about the visible jobs. If two rows
would still look alike, it shows the ids. The lines below the tables have the rest.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from cli.display.jobs import (
    LIVE_STATES,
    drop_common_arguments,
    job_cells,
    job_label,
    name_and_arguments,
    owner_of,
    retries_by_job,
    state_word,
    where,
)
from cli.display.overview import joined
from cli.display.text import (
    CELL_CHARS_MAX,
    COLUMN_LEAST,
    GAP,
    WIDE,
    Cells,
    cell_len,
    clean,
    fit,
    without,
)
from cli.top.rows import Columns
from grid.ipc.answers.jobs import Held, JobRow, running_s
from grid.ipc.phrases import format_duration, format_limit, plural, series

LABEL_SHARE: Final = 0.4
"""The share of the screen's width that a job's name and arguments may take."""
BAR: Final = ""
"""The title of the column of progress bars."""
EXTRAS: Final = "submitted", BAR, "id"
"""The columns that give way, in this order, while the column "where" would be cut off."""
DISPENSABLE: Final = *EXTRAS, "memory", "by", "done"
"""The columns that give way, in this order, while the table is too wide."""


def labels(jobs: Sequence[JobRow], width: int) -> list[str]:
    """Return the jobs' names with the arguments in which they differ, in `width` columns each.

    Arguments that are too long lose their end. They lose their beginning instead if that tells more
    jobs of their name apart, as with paths that differ in their last part.
    """
    shortened = drop_common_arguments(jobs)
    by_id: dict[str, str] = {}
    for name in dict.fromkeys(job.name for job in jobs):
        sweep = [job for job in shortened if job.name == name]
        beginnings = {job.id: fit(job_label(job), width) for job in sweep}
        ends = {job.id: _label_with_end(job, width) for job in sweep}
        is_end_clearer = len(set(ends.values())) > len(set(beginnings.values()))
        by_id |= ends if is_end_clearer else beginnings
    return [by_id[job.id] for job in jobs]


def _label_with_end(job: JobRow, width: int) -> str:
    name, arguments = name_and_arguments(job)
    if cell_len(job_label(job)) <= width or not arguments:
        return fit(job_label(job), width)
    name = fit(clean(name), width // 2)
    reversed_end = fit(clean(arguments)[::-1], width - cell_len(name) - 1)
    return f"{name} {reversed_end[::-1]}"


def _running_s(job: JobRow) -> float | None:
    # A job that has lost its machine is queued again, and its time must not seem to run on.
    return None if state_word(job) == "queued" else running_s(job, time.time())


def _held(job: JobRow) -> Held:
    # The report of a large grid's machine may be older than the job's end.
    return job.held if job.held and job.state in LIVE_STATES else Held()


def holds(job: JobRow) -> str:
    """Return a phrase such as "holds 4 cores and 1 GPU", or "" if the job holds nothing."""
    held = _held(job)
    amounts = [plural(held.slots, "core")] if held.slots else []
    if held.gpus:
        amounts.append(plural(round(held.gpus, 2), "GPU"))
    if held.memory_bytes:
        amounts.append(f"{format_limit(held.memory_bytes)} of memory")
    return f"holds {series(amounts)}" if amounts else ""


def _all_cells(job: JobRow, width: int, retries: Mapping[str, JobRow]) -> Cells:
    usual = job_cells(job, width, retries)
    seconds = _running_s(job)
    held = _held(job)
    return {
        **{title: usual[title] for title in ("job", "id", BAR, "done", "state")},
        "time": "" if seconds is None else format_duration(int(seconds)),
        "cores": f"{held.slots:,}" if held.slots else "",
        "gpus": f"{round(held.gpus, 2):g}" if held.gpus else "",
        "memory": format_limit(held.memory_bytes) if held.memory_bytes else "",
        **{title: usual[title] for title in ("submitted", "by", "where")},
    }


def _column_width(rows: Sequence[Cells], title: str) -> int:
    cells = (row[title] for row in rows)
    return max(cell_len(cell if isinstance(cell, str) else cell[0]) for cell in cells)


def _screen_cells(retries: Mapping[str, JobRow], jobs: Sequence[JobRow], width: int) -> list[Cells]:
    """Return the cells of the visible jobs, in the columns that are of use and have room."""
    names = labels(jobs, int(width * LABEL_SHARE))
    rows = [
        _all_cells(job, width, retries) | {"job": name}
        for job, name in zip(jobs, names, strict=True)
    ]
    needless = [*EXTRAS] if width < WIDE else []
    if width < WIDE and len({owner_of(job) for job in jobs}) == 1:
        needless.append("by")
    needed = ["id"] if len(set(names)) < len(names) else []
    # `widths` has the columns that are shown, except for the last one, which gets what is left.
    widths = {}
    for title in without(rows[0], ["where"]):
        cells_width = _column_width(rows, title)
        if cells_width and (title in needed or title not in needless):
            widths[title] = max(cells_width, len(title)) + GAP
    for title in DISPENSABLE:
        where_width = _column_width(rows, "where") if title in EXTRAS else 0
        if sum(widths.values()) + max(where_width, COLUMN_LEAST) >= width and title not in needed:
            widths.pop(title, None)
    room = max(width - 1 - sum(widths.values()), COLUMN_LEAST)
    return [
        {title: row[title] for title in widths} | {"where": fit(clean(str(row["where"])), room)}
        for row in rows
    ]


def plain_cells(job: JobRow, retries: Mapping[str, JobRow]) -> Cells:
    """Return a job's cells for a pipe. Long arguments come last, so that they pad no other row."""
    cells = without(_all_cells(job, CELL_CHARS_MAX, retries), [BAR])
    name, arguments = name_and_arguments(job)
    return cells | {"job": name, "arguments": arguments}


def summary(job: JobRow) -> str:
    """Return in a line what the table may have cut or left out of a job's row."""
    return joined(where(job), holds(job), f"by {owner_of(job)}")


def _words(job: JobRow) -> str:
    machines = *(job.running_on or ()), *(job.machines or ())
    names = job.name, job.arguments or "", job.id[:8], job.owner_label or "", *machines
    return " ".join(filter(None, (*names, state_word(job), job.state)))


_SORT_KEYS: Final[dict[str, Callable[[JobRow], Any]]] = {
    "job": lambda job: (job.name, len(job.arguments or ""), job.arguments or ""),
    "state": state_word,
    "done": lambda job: -job.done / (job.total or 1),
    "time": lambda job: -(_running_s(job) or 0),
    "cores": lambda job: -_held(job).slots,
    "gpus": lambda job: -_held(job).gpus,
    "by": lambda job: job.owner_label or "",
    "submitted": lambda job: -job.submitted_s,
}


def job_columns(jobs: Sequence[JobRow]) -> Columns:
    """Return the columns for a table of these jobs, of which only some may be visible."""
    return Columns(partial(_screen_cells, retries_by_job(jobs)), _words, _SORT_KEYS)
