"""Reports a worker's results in a form that can be compared, for jobs that run with `--verify`.

Verification runs a task on several machines and compares the bytes of its results. The normal
`Reporter` pickles consecutive results together into one buffer, called a segment. A result's bytes
therefore depend on the neighbouring tasks. `SeparateReporter` removes that dependence.

- Each result is pickled separately. Small, self-contained pickles may still share a segment.
- A result gets a segment of its own if it is large, or if it comes with classes, buffers, files or
  printed output. `grid.worker.result_hashes` reads both kinds of segment.
- Files in the sandbox's /tmp and home folder are shared by all tasks on the machine, so they are
  not attached to any result.

A task's *effects* are what it sends along with its result, such as changed files, printed text and
notices. They are compared too, so the methods below leave out those that differ between machines.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from typing import Any

from grid.api.folders import outside_writes, touches
from grid.api.folders.effects import Read, TaskEffects, Temporary
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.serialize import ResultWriter
from grid.api.pickling.values import is_large, pickle_value
from grid.ipc import wire
from grid.ipc.verification import BATCH_TASKS_MAX, LEFT_BEHIND, PLAIN_BYTES_MAX, PROBED
from grid.worker.child.probe import Probe
from grid.worker.child.results import FLUSH_BYTES, Reporter


class SeparateReporter(Reporter):
    """A `Reporter` that makes the bytes of each result independent of other tasks."""

    scalar_types = frozenset()
    """No result takes the base class's shortcut of pickling many scalars together."""
    _probe: Probe | None = None

    def begin(self, run: wire.Run) -> None:
        super().begin(run)
        self._probe = None

    def probing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Wrap `call` in a `Probe`, which notes whether the task reads the clock, for example.

        A task is rerun this way if machines disagree on its result, to tell whether honest ones
        could.
        """
        setup = self._session.setup
        job_folders = setup.code, setup.workdir, setup.inputs, setup.models
        self._probe = Probe(call, (*job_folders, setup.loans_folder, setup.spool))
        return self._probe

    def add_result(self, index: int, value: Any) -> None:
        with self._lock:
            self.take_prints(index)
            # Pickled classes get identifiers that derive from this name, so they depend only on
            # the task, and not on what this worker has pickled before.
            set_namespace(self._session.setup.job, self._run.stage, index)
            # `item` becomes the value's pickle, and `table` collects the classes that it contains.
            # `item` stays None for a large value, which the base class pickles.
            item, table = None, ClassTable()
            # If pickling fails, `Reporter.add_result` tries again and reports the error.
            with contextlib.suppress(BaseException):
                item = None if is_large(value) else pickle_value(value, table)
            needs_own_segment = (
                type(item) is not bytes
                or len(item) > PLAIN_BYTES_MAX
                or bool(self._effects or self._probe)
            )
            if needs_own_segment:
                self.flush()
                self._writer = ResultWriter(table=table)
            # A disputed task runs under a `Probe`. The flags say which varying inputs it has read.
            self._writer.flags = PROBED | self._probe.reads if self._probe else 0
            if item is not None:
                self._writer.add_pickled(item)
            else:
                super().add_result(index, value)
            if (
                needs_own_segment
                or self._writer.size >= FLUSH_BYTES
                or self._writer.count >= BATCH_TASKS_MAX
            ):
                self.flush()

    def _take_outside(self, index: int) -> TaskEffects:
        """Print warnings about a task's writes outside the job's folder, and return no effects."""
        effects = super()._take_outside(index)
        # The files that the task left in /tmp or the home folder are not returned, so warn the
        # user. The warning is repeated for each task, because printed output may be dropped on its
        # way to the user.
        if any(leftover.version for leftover in effects.leftovers):
            self._print_error(index, LEFT_BEHIND)
        for notice in effects.notices:
            # Every command on a Mac gives this notice, which is worth printing only once.
            if notice == outside_writes.ON_MACOS:
                outside_writes.current.macos_results += 1
                if outside_writes.current.macos_results > 1:
                    continue
            # The notice about a write outside the job's folder is normally part of the result. But
            # the notice names the machine, and a worker gives each notice only once, with the first
            # task that causes it. It would therefore make equal results differ, so it is sent as
            # printed output instead.
            text = os.fsencode(f"{outside_writes.line(notice)}\n")
            self._print_error(index, text)
        return TaskEffects()

    def _attach_reads(self, index: int, reads: Iterable[Read]) -> None:
        # Each read is sent only with the first task that causes it, so equal results would differ.
        # The user gets general warnings instead (see also `siblings.are_unreported`).
        # The caller's logs are withheld, so each task that has read one must say so.
        if log_reads := [read for read in reads if read.text in touches.current.logs]:
            self.attach(index, TaskEffects(reads=log_reads))

    def _attach_temporaries(self, index: int, found: list[Temporary]) -> None:
        # Temporary files differ between machines too, so the user only gets a warning.
        if found and self._session.setup.is_remote:
            self._print_error(index, LEFT_BEHIND)

    def _effects_for(self, index: int, size: int) -> TaskEffects:
        """Return the effects of task `index`, or of the next one if its result is written."""
        return super()._effects_for(max(index, self._first_unreported + self._writer.count), size)
