"""Recognizes the jobs of a sweep, and keeps their files apart.

A *sweep* consists of one owner's jobs with the same name and different arguments, each submitted
within `GAP_S` of the next. Their files usually have the same names, so each job gets a folder of
its own, in `grid result` as in a job with `--after PATTERN`.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterable
from typing import Final

from grid.ipc.answers.jobs import JobRow

GAP_S: Final = 600.0
"""A pause of this length between two submissions ends a sweep."""
FOLDER_NAME_CHARS_MAX: Final = 60
"""A job's folder has at most this much of the job's name, so that it fits into 255 bytes."""


def rest_of_sweep(job: JobRow, rows: Iterable[JobRow]) -> list[str]:
    """Return the ids of the other jobs in the sweep of `job`, without retried and removed ones.

    A retry belongs to the sweep of the job that it repeats, however late it was submitted.
    """
    namesakes = {row.id: row for row in rows if (row.owner, row.name) == (job.owner, job.name)}
    ordered = sorted(namesakes.values(), key=lambda row: row.submitted_s)
    sweep_numbers: dict[str, int] = {}
    retried = set()
    number, previous_s = 0, 0.0
    for row in ordered:
        if row.submitted_s - previous_s >= GAP_S:
            number += 1
        previous_s = row.submitted_s
        earlier = namesakes.get(row.reuses or "")
        if earlier and earlier.state != "finished":
            retried.add(earlier.id)
            sweep_numbers[row.id] = sweep_numbers.get(earlier.id, number)
        else:
            sweep_numbers[row.id] = number
    return [
        row.id
        for row in ordered
        if sweep_numbers[row.id] == sweep_numbers.get(job.id)
        and row.id != job.id
        and row.id not in retried
        and row.state != "removed"
        and _may_differ(row.arguments or "", job.arguments or "")
    ]


def _may_differ(arguments: str, others: str) -> bool:
    # In long arguments, "..." replaces the middle, which may be the part that differs.
    return arguments != others or "..." in arguments


def folder_name(name: str, job: str) -> str:
    """Return the name of a job's folder. It needs no quotes, is not hidden, and is no option."""
    safe = re.sub(r"^\W|[^\w.=-]", "_", name[:FOLDER_NAME_CHARS_MAX])
    return f"{safe}-{job[:8]}"


def is_own_folder(path: str, name: str, job: str) -> bool:
    """Return True if `path` ends in the `folder_name` of this job."""
    return posixpath.basename(path) == folder_name(name, job)


def without_ids(path: str) -> str:
    """Return `path` without the ids in the names of jobs' folders, as in "fit.py-/out"."""
    return re.sub(r"-[0-9a-f]{8}(?=/|$)", "-", path)


def names_inside(given: list[str], prefix: str = "") -> list[str]:
    """Return names that don't lead out of a folder.

    Leading `../` components and `prefix`, such as "output/", are removed, unless two names would
    become the same.
    """
    names = given
    while any(name.startswith("../") for name in names):
        names = [name.removeprefix("../") for name in names]
    shorter = [name.removeprefix(prefix) for name in names]
    if len(set(shorter)) == len(names):
        names = shorter
    # If two names differ only in their leading "../", removing it would make them collide. Each
    # "../" is then replaced by "up/" instead.
    if len(set(names)) < len(names):
        names = [name.replace("../", "up/") for name in given]
    return names
