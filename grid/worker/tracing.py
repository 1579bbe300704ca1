"""Records in a job's trace what its workers on this machine do.

A trace is the timeline of a job. Each machine records its own part, called a *lane*, in which each
worker has a *row*. A `Span` is an interval on a row, such as the time that tasks 0 to 499 took
together. A slow or failed task also gets a `Task` record of its own, with its arguments.

Tasks may take microseconds, so nothing here runs for each task. There are three sources:

- `reported` gets a worker's reports. A worker receives its tasks in batches called bundles, and one
  report may cover many of them.
- `slow` gets the `wire.Slow` messages, in which a worker describes one slow or failed task. The
  description waits in `_WorkerState` until the report brings that task's outcome.
- `measured` follows each regular measurement of the workers' memory.

Workers run untrusted code, so their numbers are limited to what the trace can hold.
"""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass, field
from typing import Final

from grid.ipc import wire
from grid.ipc.watching import task_notes
from grid.protocol.reports import trace
from grid.protocol.reports.lane_recorder import ROWS_MAX, TEXT_CHARS_MAX, LaneRecorder
from grid.protocol.reports.trace import Span, Task
from grid.worker.segment_store import SegmentStore
from grid.worker.worker_handle import Bundle, WorkerHandle

NUMBER_MAX: Final = 1 << 42
"""The limit on a worker's numbers, which is 50 days in microseconds, or 4 TiB."""
ENDED_MAX: Final = 64
"""The most slow tasks of a worker that wait for their report. A few is normal."""


@dataclass(slots=True)
class _WorkerState:
    """The facts about one worker that have not become a part of the trace yet."""

    row: int
    peak_bytes: int = 0
    """The worker's peak memory since its last report."""
    last_bytes: int = 0
    """The worker's memory at the last measurement."""
    current: Task | None = None
    """The task that the worker was last seen to run."""
    ended: dict[int, Task] = field(default_factory=dict)
    """The slow tasks that have ended but are not reported yet, by index."""


@dataclass(slots=True)
class TaskTotals:
    """The runs of tasks that have ended on this machine, over all jobs. The numbers only grow."""

    finished: int = 0
    failed: int = 0
    elapsed_us: int = 0

    def add(self, finished: int, failed: int, elapsed_us: int) -> None:
        self.finished += finished
        self.failed += failed
        self.elapsed_us += elapsed_us


class WorkerTracer:
    """The recorder of one job's workers on this machine."""

    def __init__(self, store: SegmentStore, totals: TaskTotals) -> None:
        self.lane = LaneRecorder(time.time)
        self._store = store
        self._totals = totals
        self._states: dict[WorkerHandle, _WorkerState] = {}
        self._measured_us = 0
        """The lane's time at the last call of `measured`, or 0."""
        self._lane_tracers = [self]
        """The tracers that record to the same lane, including this one. All share this list."""

    def open(self, lane: LaneRecorder, beside: WorkerTracer | None = None) -> None:
        """Record to `lane` until `close` is called.

        A job may have several workspaces (a folder with its own workers) on one machine, each with
        a tracer. They share one lane. `beside` is one of those that use the lane already, if any.
        """
        if beside is not None:
            self._lane_tracers = beside._lane_tracers
            self._lane_tracers.append(self)
        self.lane = lane
        tracers = self._lane_tracers
        lane.running = lambda: [task for each in tracers for task in each._running_tasks()]

    def started(self, worker: WorkerHandle) -> None:
        """Give a new worker the lowest row that is free."""
        used_rows = {
            state.row for tracer in self._lane_tracers for state in tracer._states.values()
        }
        self._states[worker] = _WorkerState(
            next(row for row in itertools.count() if row not in used_rows)
        )

    def slow(self, worker: WorkerHandle, message: wire.Slow) -> None:
        """Take a worker's description of a single task."""
        bundle = worker.bundles.get(message.bundle)
        state = self._states[worker]
        # A bundle's tasks [at, hi) are those whose results have not been reported yet.
        if bundle is None or not bundle.at <= message.index < bundle.hi:
            return
        task = self._task(state, bundle, message.index, message.elapsed_us)
        task.arguments, task.cpu_us = message.arguments[:TEXT_CHARS_MAX], _clamp(message.cpu_us)
        task.error = message.error[:TEXT_CHARS_MAX]
        if message.has_ended and len(state.ended) < ENDED_MAX:
            state.ended[task.index], state.current = task, None

    def noted(self, worker: WorkerHandle, bundle: Bundle, failure: wire.Failed) -> wire.Failed:
        """Return a failure with the note that names its task. Call this before recording it."""
        state = self._states[worker]
        task = state.ended.get(failure.index, state.current)
        is_known = task is not None and (task.stage, task.index) == (bundle.stage, failure.index)
        name = self._store.stages[bundle.stage].name
        return task_notes.noted(
            failure, bundle.stage, name, task.arguments if task and is_known else ""
        )

    def reported(
        self, worker: WorkerHandle, bundle: Bundle, first: int, report: wire.Done | wire.Failed
    ) -> None:
        """Record a report on the tasks [first, bundle.at). `bundle.at` must be advanced first."""
        name = self._store.stages[bundle.stage].name
        if name == wire.CHECK_STAGE:
            self._states[worker].ended.clear()
            return
        state = self._states[worker]
        lane = self.lane
        now_us = lane.now_us()
        elapsed_us = _clamp(report.elapsed_us)
        end = bundle.at
        peak_bytes = max(state.peak_bytes, state.last_bytes, _clamp(report.peak_bytes))
        # 1. One span covers all of the report's tasks, and ends now.
        span = Span(trace.TASKS, state.row % ROWS_MAX, now_us - elapsed_us, now_us, elapsed_us)
        # A span's `size` is the peak memory here, and its `count` the number of tasks.
        span.count, span.size, span.cpu_us = end - first, peak_bytes, _clamp(report.cpu_us)
        # The tasks have waited for as long as they were on this machine without running.
        span.wait_us = _clamp(int((time.monotonic() - bundle.arrived_s) * 1e6) - elapsed_us)
        # A span refers to its function by an index into the lane's table of names.
        span.function = lane.function(name)
        span.stage = bundle.stage
        span.first = first
        # 2. A task that has raised an exception gets a record of its own.
        if isinstance(report, wire.Failed):
            task = state.ended.pop(first, None) or self._task(state, bundle, first, elapsed_us)
            task.state, task.error, task.peak_bytes = trace.RAISED, headline(report), peak_bytes
            lane.add_task(task)
            state.current = None
            span.failed = 1
        # 3. So does each reported task that the worker has described. It may have failed although
        # it has returned a result, as a shell command does whose exit status is not 0.
        for index in [index for index in state.ended if index < end] if state.ended else ():
            task = state.ended.pop(index)
            task.state = trace.FAILED if task.error else trace.DONE
            span.failed += bool(task.error)
            # The report's peak may be another task's, so a task's own measurement is preferred.
            if span.count == 1 or not task.peak_bytes:
                task.peak_bytes = peak_bytes
            lane.add_task(task)
        self._totals.add(span.count - span.failed, span.failed, elapsed_us)
        lane.add(span)
        state.peak_bytes = 0

    def ended(self, worker: WorkerHandle, death: wire.Failed | None = None) -> None:
        """Record the last task of a worker that has exited. `death` is given if the task failed."""
        task = self.running(worker)
        del self._states[worker]
        if task is None:
            return
        self._totals.add(0, death is not None, task.elapsed_us)
        span = self.lane.span_of(task, trace.STOPPED)
        if death is not None:
            task.state, task.error, span.failed = trace.RAISED, headline(death), 1
            self.lane.add_task(task)
        self.lane.add(span)

    def close(self) -> None:
        """Record the tasks that are stopped because the job leaves this machine."""
        for task in self._running_tasks():
            self.lane.add(self.lane.span_of(task, trace.STOPPED))
        # The workers may still send messages until they have exited. Those go to a lane that nobody
        # reads.
        self.lane = LaneRecorder(time.time)
        self._lane_tracers.remove(self)

    def measured(self) -> None:
        """Record the workers' memory, which the pool has just measured.

        The time since the last measurement gets one span, which names the largest running task.
        """
        largest: Task | None = None
        size = 0
        for worker, state in self._states.items():
            task = self.running(worker)
            state.last_bytes = worker.child.used_bytes
            state.peak_bytes = max(state.peak_bytes, state.last_bytes)
            if task is not None and state.last_bytes > size:
                largest = task
                size = state.last_bytes
        since_us = self._measured_us
        now_us = self.lane.now_us()
        self._measured_us = now_us
        if largest is not None:
            span = Span(trace.MEMORY, 0, since_us or now_us, now_us, size=size)
            span.function = self.lane.function(largest.function)
            span.stage, span.first = largest.stage, largest.index
            self.lane.add(span)

    def _running_tasks(self) -> list[Task]:
        return [task for worker in self._states if (task := self.running(worker))]

    def running(self, worker: WorkerHandle) -> Task | None:
        """Return the record of the task that a worker is running, if any."""
        bundle = worker.running
        if bundle is None or self._store.stages[bundle.stage].name == wire.CHECK_STAGE:
            return None
        index, started_ns = worker.child.progress()
        if not bundle.at <= index < bundle.hi:
            return None
        state = self._states[worker]
        task = self._task(state, bundle, index, (time.monotonic_ns() - started_ns) // 1000)
        task.peak_bytes = max(task.peak_bytes, worker.child.used_bytes)
        return task

    def _task(self, state: _WorkerState, bundle: Bundle, index: int, elapsed_us: int) -> Task:
        """Make task `index` the worker's `current` one, update its times, and return its record."""
        task = state.current
        if task is None or (task.stage, task.index) != (bundle.stage, index):
            name = self._store.stages[bundle.stage].name
            task = state.current = Task(bundle.stage, index, name, trace.RUNNING, 0, 0)
            task.row, task.start_bytes = state.row % ROWS_MAX, state.last_bytes
        now_us = self.lane.now_us()
        task.elapsed_us = min(_clamp(elapsed_us), now_us)
        task.start_us = now_us - task.elapsed_us
        return task


def headline(failure: wire.Failed) -> str:
    """Return a failure without its traceback, such as "ValueError: no such row"."""
    return ": ".join(filter(None, (failure.type_name, failure.message)))


def _clamp(number: int) -> int:
    if 0 <= number <= NUMBER_MAX:
        return number
    return NUMBER_MAX if number > 0 else 0
