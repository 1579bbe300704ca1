"""Refuses a plain name in `--after` if the new job would silently miss other jobs of that name.

A name stands for the user's newest job of that name. Its older *namesakes* may be the rest of a
sweep, whose results the new job is meant to merge. They may also be earlier trials, or earlier runs
of a pipeline. A namesake for which the new job doesn't wait, even indirectly, is *passed over*. The
name is refused if such a job:

- is unfinished, unless an earlier run of the new job waits for it, as in a nightly pipeline; or
- has succeeded, although no job has used its files and nobody has fetched them.

A namesake that had ended before the newest was submitted doesn't count if it had the same
arguments, variables and seed, or if it ended more than `STALE_S` earlier.
"""

from __future__ import annotations

import functools
import glob
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cli.display.text import listed, short
from cli.errors import UsageError
from cli.selection import LIVE, UNSUCCESSFUL, Selection, ends_after, sweep_warning
from grid.ipc.answers.jobs import Description, JobRow
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import command, plural
from grid.ipc.sweeps import rest_of_sweep
from grid.protocol.job import Step

STALE_S: Final = 3600.0
"""After this long, an unused result is taken for that of an abandoned trial."""


class Namesakes:
    """Judges the jobs that are passed over by a new job called `name`, which waits for `steps`."""

    def __init__(self, selection: Selection, steps: Sequence[Step], name: str) -> None:
        self._selection = selection
        self._steps = steps
        self._name = name
        self._show = functools.cache(self._description)

    def check(self, words: Iterable[str]) -> Iterator[str]:
        """Raise UsageError for a plain name among `words` that is refused. Yield the warnings."""
        names = {step.name for step in self._steps}
        for name in filter(names.__contains__, dict.fromkeys(words)):
            rows = self._selection.own_jobs(name)
            awaited = self._awaited()
            newest = next((row for row in reversed(rows) if row.id in awaited), None)
            if newest is None or newest.is_shell:
                continue
            passed_over = [row for row in rows if row.id not in awaited and not row.is_shell]
            advice = f"write {command(glob.escape(name) + '*')} in place of the name"
            if missed := [short(row.id) for row in passed_over if self._counts(row, newest)]:
                raise UsageError(
                    f"{name} means only the newest job of that name, so this job would miss "
                    f"{plural(len(missed), 'other')}: {listed(missed)}",
                    f"to wait for all, {advice}. For the newest alone, write {short(newest.id)}",
                )
            sweep = rest_of_sweep(newest, rows)
            if count := sum(
                row.id in sweep and self._is_sibling(row, newest) for row in passed_over
            ):
                yield sweep_warning(name, count, advice)

    def _description(self, job: str) -> Description:
        """Return a job's description, which is empty if the job is gone or can't be reached."""
        try:
            return self._selection.client.ask(Description, "show", job=job)
        except ControlError:
            return Description()

    def _awaited(self) -> set[str]:
        """Return the ids of all jobs that end before the new one starts."""
        pending = [step.job.hex() for step in self._steps]
        awaited: set[str] = set()
        while pending:
            if (job := pending.pop()) not in awaited:
                earlier = [each.id for each in self._show(job).after or ()]
                # Only a job that works in place leaves out the dependencies of its dependencies.
                if self._show(job).in_place:
                    pending += earlier
                else:
                    awaited.update(earlier)
                awaited.add(job)
        return awaited

    def _counts(self, row: JobRow, newest: JobRow) -> bool:
        """Return whether passing over this job is a reason to refuse the name."""
        if row.state in LIVE:
            return all(step.name != self._name for step in self._users(row))
        if row.state != "finished" or not ends_after(row, newest.submitted_s - STALE_S):
            return False
        job = self._show(row.id)
        is_repeated = job.variant and job.variant == self._show(newest.id).variant
        if is_repeated and not ends_after(row, newest.submitted_s):
            return False
        # The files of a job that has worked in place are at home already.
        return not (job.is_fetched or job.in_place or any(self._users(row)))

    def _is_sibling(self, row: JobRow, newest: JobRow) -> bool:
        """Return whether a job has failed beside the newest, or has been merged with it."""
        if row.state in UNSUCCESSFUL:
            return ends_after(row, newest.submitted_s)
        return any(newest.id == each.id for step in self._users(row) for each in step.after or ())

    def _users(self, row: JobRow) -> Iterator[Description]:
        """Yield the jobs that have got this job's files, or that still wait for them."""
        for later in self._selection.rows.values():
            has_never_run = later.state in UNSUCCESSFUL and not later.started_s
            if later.submitted_s >= row.submitted_s and not has_never_run:
                step = self._show(later.id)
                if any(each.id == row.id for each in step.after or ()):
                    yield step
