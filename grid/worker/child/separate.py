"""The reporter of a job with `--verify`: a task's bytes don't depend on its bundle or its
neighbours.

Each result is a pickle of its own. One that is large, or comes with classes, buffers, files or
prints, has a segment to itself (`grid.worker.result_hashes` reads both kinds). Files in the
sandbox's /tmp and home are those of all its tasks, so they go with no result.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import Any

from grid.api.folders import outside_writes
from grid.api.folders.changes import LEFT, OUTSIDE, Change
from grid.api.pickling.class_table import ClassTable
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.serialize import ResultWriter
from grid.api.pickling.values import is_large, pickle_value
from grid.ipc import wire
from grid.ipc.verification import BATCH_TASKS_MAX, LEFT_BEHIND, PLAIN_BYTES_MAX, PROBED
from grid.worker.child.probe import Probe
from grid.worker.child.results import FLUSH_BYTES, Reporter


class SeparateReporter(Reporter):
    """See `Reporter`."""

    tiny_types = frozenset()
    _probe: Probe | None = None

    def begin(self, run: wire.Run) -> None:
        super().begin(run)
        self._probe = None

    def probing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        setup = self._session.setup
        self._probe = Probe(
            call, (setup.code, setup.workdir, setup.inputs, setup.lent, setup.spool)
        )
        return self._probe

    def keep(self, index: int, value: Any) -> None:
        with self._lock:
            self.take_prints(index)
            set_namespace(f"{self._session.setup.job}/{self._run.stage}/{index}")
            item, table = None, ClassTable()
            with contextlib.suppress(BaseException):  # `Reporter.keep` reports it
                item = None if is_large(value) else pickle_value(value, table)
            alone = (
                type(item) is not bytes
                or len(item) > PLAIN_BYTES_MAX
                or bool(self._files or self._probe)
            )
            if alone:
                self.flush()
                self._writer = ResultWriter(table=table)
            self._writer.flags = PROBED | self._probe.reads if self._probe else 0
            if item is not None:
                self._writer.add_pickled(item)
            else:
                super().keep(index, value)
            if alone or self._writer.size >= FLUSH_BYTES or self._writer.count >= BATCH_TASKS_MAX:
                self.flush()

    def flush(self, now_ns: int = 0, printed: bool = True) -> None:
        super().flush(now_ns, printed=False)  # when the clock ticks must not show in a result

    def _take_outside(self, index: int) -> list[Change]:
        found = super()._take_outside(index)
        # each time, as prints may be dropped
        if any(change.kind == LEFT and change.before for change in found):
            self._session.channel.send(wire.Print(self._run.stage, index, 2), LEFT_BEHIND)
        for change in found:
            # it names the machine, and only a worker's first task has it
            if change.kind == OUTSIDE:
                self._session.channel.send(
                    wire.Print(self._run.stage, index, 2),
                    os.fsencode(f"{outside_writes.line(change)}\n"),
                )
        return [change for change in found if change.kind not in (LEFT, OUTSIDE)]

    def _attach(self, index: int, files: list[Change]) -> None:
        super()._attach(max(index, self._lo + self._writer.count), files)
