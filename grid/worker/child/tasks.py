"""Runs the tasks of one bundle after the other, in a worker's main thread.

The work for a trivial task stays near a tenth of a microsecond: nothing is hashed, locked, sent or
timed for a single one, unless its stage limits its tasks' time.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from grid.api.folders import folder, outside_writes
from grid.api.pickling import main_module
from grid.api.ref_cache import cache
from grid.api.session import current
from grid.api.session.seeds import stage_seed, task_seed
from grid.api.session.session import Session
from grid.api.settings import process
from grid.ipc import wire
from grid.ipc.channel import Channel, ChannelClosed
from grid.worker.child import tidy
from grid.worker.child.loading import Loader
from grid.worker.child.open_files import OpenFiles
from grid.worker.child.prints import Prints
from grid.worker.child.results import TINY_MAX, Reporter
from grid.worker.child.seeding import Seeder
from grid.worker.child.tidy import Tidy

LOOK_NS: Final = 500_000
"""About how often the loop over tasks looks at the clock, to flush what is due: it tries so many
tasks more, or fewer, each time. Where tasks turn slow in between, the clock thread flushes."""
LOOK_GROWTH: Final = 4
LOOK_TASKS_MAX: Final = 1024


class TaskLoop:
    """What a worker's tasks share: session, results, and the state of the process."""

    def __init__(
        self,
        channel: Channel,
        setup: wire.Setup,
        cell: memoryview,
        take: Callable[[Any, Any], None],
    ) -> None:
        """cell: shows the peer which task runs. take: gets frames that aren't the session's."""
        self.loader = Loader()
        self._cell = cell
        self._left: list[str] = []
        """Not empty: the task leaves something to see to before the next one."""
        self._spent = False
        """Whether a task did to this process what can't be undone."""
        self._seeder = Seeder(setup.seed)
        self._modules = 0
        """How many were loaded when a bundle's function and arguments were loaded last."""
        self._open = OpenFiles()
        self._open.watch()
        self._files = folder.current
        self.session = current.attach(channel, setup, take, partial(_TaskSession, cell, self._left))
        self.prints = Prints(
            channel.send, lambda: self.session.task, lambda: self._left.append("its prints"), setup
        )
        self.prints.install()
        self.reporter = _reporter_for(setup)(self.session, self.prints, self._files)
        self._tidy = Tidy(self.prints, lambda: self._left.append("its process"))
        cache.reuses, cache.running_task = True, lambda: (cell[2], cell[0])
        self._seeder.watch(lambda: self._seeder.of(*self.session.task[:2]))

    def run(self, run: wire.Run, body: Any) -> None:
        """Run a bundle, and report each of its tasks once."""
        reporter = self.reporter
        reporter.begin(run)
        reporter.take_prints(run.lo)  # by what earlier tasks have left running
        # of what its function and arguments run as they are loaded
        self.session.task = (run.stage, run.lo, run.attempt)
        self._cell[2] = run.bundle
        cache.checks_late = run.checks_late
        try:
            loaded = self.loader.function(run)
        except BaseException as error:
            reporter.fail_all("raised", error, f"the function can't be loaded: {error}")
            return
        try:
            call, items = self.loader.arguments(run, body, loaded.function)
        except BaseException as error:
            reporter.fail_all("raised", error, f"the arguments can't be loaded: {error}")
            return
        del body
        if run.probe:
            call = reporter.probing(call)
        if self._files is not None:
            if self._files.touched():
                self._files.take()
                outside_writes.current.skip()
            call = self._files.fetching(call)
        if loaded.guard is not None:
            call = loaded.guard.around(loaded.guard.seeding(call, self._seed_of), len(items))
        if self._left or len(sys.modules) != self._modules or self.prints.noted:
            self._modules = len(sys.modules)
            self.prints.take()  # by what was imported just now: the caller has imported it, too
            process.PROCESS.adopt()
            self._put_right()
        self._left.clear()
        self._run_all(run, call, items)
        self.session.task = (run.stage, reporter.last, run.attempt)
        self._cell[3] = reporter.last
        self._cell[0] = -1
        reporter.flush(printed=False)
        if self._tidy.due:
            self._put_right()
        if self._spent:
            self._end()

    def _run_all(self, run: wire.Run, call: Callable[[Any], Any], items: Sequence[Any]) -> None:
        cell, reporter, tiny, clock = (
            self._cell,
            self.reporter,
            self.reporter.tiny,
            time.monotonic_ns,
        )
        tasks = enumerate(items, run.lo)
        step, looked_ns, count, careful = (
            1,
            0,
            0,
            run.timed or (self._files is not None and self._files.lacks_files),
        )
        while True:
            if count and self._open.files:
                self._open.flush()
            if (
                count
                and self._files is not None
                and self._files.touched()
                and reporter.take_files(reporter.last - count + 1)
            ):
                # most likely the next tasks leave files, too: each one's go with its own result
                step, careful = 1, True
            if count and reporter.take_prints(reporter.last - count + 1):
                step, careful = 1, True
            if reporter.last + 1 == run.hi:  # the last result goes before the process is put right
                return
            if count and self._tidy.due:
                self._put_right()
                step = 1  # where one task did that, the next may, too
            if self._spent:
                self._end()
            now_ns = clock()
            if now_ns >= reporter.flush_at_ns or len(tiny) >= TINY_MAX:
                reporter.flush(now_ns, printed=False)
            if not careful:
                step = _next_step(step, now_ns - looked_ns if looked_ns else LOOK_NS)
                looked_ns = now_ns
            count = reporter.take(min(step, TINY_MAX - len(tiny)))
            if not count:
                return
            # before the index: whoever reads between the two sees too young a task, never too old a
            # one
            cell[1] = now_ns
            self._run_some(islice(tasks, count), call)

    def _run_some(self, tasks: Iterable[tuple[int, Any]], call: Callable[[Any], Any]) -> None:
        """All that is done for each task."""
        cell, seeder, reporter, left, tiny_types = (
            self._cell,
            self._seeder,
            self.reporter,
            self._left,
            self.reporter.tiny_types,
        )
        append, files, opened = reporter.tiny.append, self._files, self._open
        for index, item in tasks:
            cell[0] = index
            if seeder.active:
                self._before(index)
            try:
                value = call(item)
                if left:
                    self._after(False)
            except BaseException as error:
                if isinstance(error, ChannelClosed):
                    raise
                self._failed(index, error)
                continue
            if type(value) in tiny_types:
                append(value)
            else:
                if opened.files:
                    opened.flush()
                if files is not None and files.touched():
                    reporter.take_files(index)
                reporter.keep(index, value)
                del value

    def _seed_of(self, number: int) -> int:
        return task_seed(stage_seed(number, self.session.task[0]), self._cell[0])

    def _failed(self, index: int, error: BaseException) -> None:
        with contextlib.suppress(Exception):
            self._after(True)
        self._open.flush()
        if self._files is not None and self._files.touched():
            self.reporter.take_files(index)
        main_module.explain(error)
        self.reporter.fail(index, error, error.__traceback__)

    def _before(self, index: int) -> None:
        if self._spent:
            self._end()
        self._seeder.seed(self._seeder.of(self.session.task[0], index))

    def _after(self, failed: bool) -> None:
        """See to what the task has left. Raises what a wait for its own calls raised."""
        try:
            tidy.finish(self._files is not None)
            if self.session.nested:
                self.session.finish_task(failed)
        finally:
            self.reporter.take_prints(self.session.task[1])
            self._put_right()

    def _put_right(self) -> None:
        try:
            self._tidy.put_right()
        except Exception:
            self._spent = self._seeder.active = True  # so that `_before` is called
        self._left.clear()

    def _end(self) -> None:
        """Leave what is not done of the bundle to another process."""
        self._cell[0] = -1
        if self._files is not None and self._files.touched():
            self.reporter.take_files(0)
        self.reporter.flush()
        os._exit(0)


class _TaskSession(Session):
    """A worker's session. It reads from the progress cell which task runs: that costs nothing."""

    def __init__(self, cell: memoryview, left: list[str], *args: Any) -> None:
        self._cell = cell
        self._left = left
        super().__init__(*args)

    @property
    def nested(self) -> bool:
        """Whether the running task made stages."""
        return self._nested

    @nested.setter
    def nested(self, value: bool) -> None:
        self._nested = value
        if value:
            self._left.append("calls")

    @property
    def task(self) -> tuple[int, int, int]:
        """(stage, index, attempt) of the task that runs; what was set while none does."""
        stage, index, attempt = self._set
        running = self._cell[0]
        return stage, index if running < 0 else running, attempt

    @task.setter
    def task(self, value: tuple[int, int, int]) -> None:
        self._set = value


def _reporter_for(setup: wire.Setup) -> type[Reporter]:
    if not setup.verify:
        return Reporter
    from grid.worker.child.separate import SeparateReporter

    return SeparateReporter


def _next_step(step: int, elapsed_ns: int) -> int:
    """Return how many tasks to run until the next look at the clock."""
    if elapsed_ns < LOOK_NS // LOOK_GROWTH:
        return min(LOOK_TASKS_MAX, step * LOOK_GROWTH)
    return max(1, step * LOOK_NS // elapsed_ns) if elapsed_ns > LOOK_NS else step
