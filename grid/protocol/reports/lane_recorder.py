"""Records one machine's lane of a job's trace, within a fixed size.

A trace is a job's timeline, and a *lane* is one machine's part of it (see `trace.py`). A *span* is
a period of one activity. A *track* is a series of spans of one kind that don't overlap, such as the
tasks of one worker (a *row*), or the downloads from one peer.

Each span is kept as it comes until the lane has `SPANS_MAX` of them. The lane then chooses a
*resolution*, and merges neighbouring spans of a track for as long as the merged span is no longer
than that. The resolution doubles whenever the lane is full again. A long job thus gets a coarser
picture, but a task that is longer than the resolution keeps a span of its own.

For example, a worker runs tasks during 0-1, 2-3 and 4-20 ms. At a resolution of 4 ms, the first two
become one span 0-3 with `count` 2 and 2 ms of `busy_us`, and the third stays as it is.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from dht.core.callbacks import Clock
from grid.protocol.reports import trace
from grid.protocol.reports.trace import Function, Lane, PackedLane, Span, Task

SPANS_MAX: Final = 1_000
"""The most spans in a lane. That is about one for each pixel of a timeline."""
ROWS_MAX: Final = 128
"""The most rows of workers. The rows of a larger machine are shared by several workers."""
PEERS_MAX: Final = 32
"""The most peers that a lane's transfers and steals name. Further ones count as unknown."""
FUNCTIONS_MAX: Final = 64
NAME_CHARS_MAX: Final = 80
SLOWEST_MAX: Final = 100
"""The number of finished tasks that a lane keeps, which are the slowest."""
FAILURES_MAX: Final = 100
"""The number of tasks that a lane keeps in each state of failure, which are the first."""
TEXT_CHARS_MAX: Final = 200
"""The length to which a task's arguments and its error are cut."""
TRACEBACK_CHARS_MAX: Final = 2_000
"""The length to which the error of a FAILED task is cut. The end is kept, since it says most."""

_PEAKS: Final = (*trace.ROW_KINDS, trace.MEMORY)
"""The kinds of spans whose `size` is a peak. The sizes of all others add up."""


class LaneRecorder:
    """The lane that this machine is writing for one job."""

    def __init__(self, wall_s: Clock) -> None:
        """`wall_s` returns the Unix time. Unlike a monotonic clock, that includes a suspension."""
        self.running: Callable[[], list[Task]] = lambda: []
        """A function that returns the job's tasks that are running on this machine.

        `WorkerTracer` assigns it for as long as it records into this lane.
        """
        self._wall_s = wall_s
        self._began_s = wall_s()
        self._now_us = 0
        self._version = 0
        """A counter that grows whenever the lane changes, so that peers can tell the newer copy."""
        self._had_running = False
        """True if the last `pack` listed running tasks, which the next one must update or drop."""
        self._tracks: dict[tuple[str, int], list[Span]] = {}
        """The finished spans, by their kind and track."""
        self._span_count = 0
        self._resolution_us = 0
        self._open: dict[tuple[str, int], tuple[int, int]] = {}
        """The unfinished spans, by their kind and track. Each has its start and its *depth*, which
        is the number of activities that have begun on that track and not ended.
        """
        self._blobs: set[bytes] = set()
        """The blobs for which a `during` block is open."""
        self._peers = {b"": 0}
        """The track of each peer. Track 0 stands for unknown peers."""
        self._numbers: dict[str, int] = {}
        """The position of each function in `_functions`, by name."""
        self._functions: list[Function] = []
        self._slowest: list[tuple[int, int, Task]] = []
        """A min-heap of (elapsed_us, tie-breaker, task), so the fastest task is dropped first."""
        self._failures: dict[str, dict[tuple[int, int], Task]] = {}
        """The failed tasks, by their state and then by (stage, index)."""

    def now_us(self) -> int:
        """Return the time since the lane's beginning, which never decreases."""
        self._now_us = max(self._now_us, int((self._wall_s() - self._began_s) * 1e6))
        return self._now_us

    # ---- spans ----

    def add(self, span: Span) -> None:
        """Add a span that has ended. Its start is moved to the end of its track, if necessary."""
        self._version += 1
        spans = self._tracks.setdefault((span.kind, span.track), [])
        span.start_us = max(span.start_us, spans[-1].end_us if spans else 0)
        span.busy_us = span.busy_us or span.end_us - span.start_us
        # `span.function` is an index into `_functions`, or -1 if the span names no function.
        if span.kind == trace.TASKS and span.function >= 0:
            sums = self._functions[span.function]
            sums.tasks += span.count
            sums.busy_us += span.busy_us
            sums.cpu_us += span.cpu_us
        self._span_count += self._append(spans, span)
        if self._span_count > SPANS_MAX:
            self._coarsen()

    def mark(self, kind: str, peer: bytes, count: int) -> None:
        """Add an event that has no duration."""
        now_us = self.now_us()
        self.add(Span(kind, self.track_of(peer), now_us, now_us, count=count))

    def begin(self, kind: str, peer: bytes = b"") -> None:
        """Begin an activity. Overlapping activities on one track divide the time between them.

        For example, downloads from one peer during 0-5 s and 2-8 s give the spans 0-5 and 5-8.
        """
        key = kind, self.track_of(peer)
        start_us, depth = self._open.get(key) or (self.now_us(), 0)
        self._open[key] = start_us, depth + 1

    def end(self, kind: str, peer: bytes = b"", size: int = 0) -> None:
        """End an activity that `begin` has begun, and that has moved `size` bytes."""
        key = (kind, self.track_of(peer))
        now_us = self.now_us()
        start_us, depth = self._open.pop(key)
        if depth > 1:
            self._open[key] = now_us, depth - 1
        self.add(Span(*key, start_us, now_us, count=1, size=size))

    @contextmanager
    def during(
        self, kind: str, peer: bytes = b"", size: int = 0, blob: bytes = b""
    ) -> Iterator[None]:
        """Record a `with` block as an activity. `size` counts only if the block succeeds.

        Blocks that wait for the same `blob` share one download, so only the first counts its size.
        """
        moved_bytes = 0
        is_first = not blob or blob not in self._blobs
        self._blobs.add(blob)
        self.begin(kind, peer)
        try:
            yield
            moved_bytes = size if is_first else 0
        finally:
            self._blobs.discard(blob)
            self.end(kind, peer, moved_bytes)

    def track_of(self, peer: bytes) -> int:
        """Return the track for spans that concern a peer."""
        if peer not in self._peers and len(self._peers) <= PEERS_MAX:
            self._peers[peer] = len(self._peers)
        return self._peers.get(peer, 0)

    def function(self, name: str) -> int:
        """Return the number by which spans refer to a function, or -1 if there are too many."""
        if name not in self._numbers and len(self._functions) < FUNCTIONS_MAX:
            self._numbers[name] = len(self._functions)
            self._functions.append(Function(name[:NAME_CHARS_MAX]))
        return self._numbers.get(name, -1)

    def _append(self, spans: list[Span], span: Span) -> int:
        """Append a span to its track and return 1, or merge it into the last span and return 0."""
        if not spans or span.end_us - spans[-1].start_us > self._resolution_us:
            spans.append(span)
            return 1
        last = spans[-1]
        # A merged span can name only one task, by its `function`, its `stage` and its index there
        # (`first`). For memory, that is the one with the higher peak. Otherwise the new span's task
        # is named if it ran longer and is of another stage.
        is_longer = span.busy_us > last.busy_us and span.stage != last.stage
        takes_over_name = span.size > last.size if span.kind == trace.MEMORY else is_longer
        if takes_over_name:
            last.function, last.stage, last.first = span.function, span.stage, span.first
        last.end_us = span.end_us
        last.busy_us += span.busy_us
        last.count += span.count
        last.size = max(last.size, span.size) if span.kind in _PEAKS else last.size + span.size
        last.cpu_us += span.cpu_us
        last.wait_us = max(last.wait_us, span.wait_us)
        last.failed += span.failed
        return 0

    def _coarsen(self) -> None:
        """Double the resolution and merge spans, until the lane is at most three quarters full."""
        # The loop ends, since a resolution beyond the lane's age leaves one span for each track,
        # and the limits on rows and peers keep the tracks fewer than the target.
        while self._span_count > SPANS_MAX * 3 // 4:
            self._resolution_us = max(1_000, 2 * self._resolution_us)
            for key, spans in self._tracks.items():
                merged = self._tracks[key] = []
                self._span_count += sum(self._append(merged, span) for span in spans) - len(spans)

    # ---- single tasks ----

    @property
    def slow_us(self) -> int:
        """The time that a finished task must have taken to be kept."""
        return self._slowest[0][0] if len(self._slowest) == SLOWEST_MAX else 0

    def add_task(self, task: Task) -> None:
        """Keep a task that has ended, if it is among the slowest or among the first failures."""
        self._version += 1
        if task.state == trace.DONE:
            entry = task.elapsed_us, self._version, _shortened(task)
            is_full = len(self._slowest) == SLOWEST_MAX
            (heapq.heappushpop if is_full else heapq.heappush)(self._slowest, entry)
            return
        failures = self._failures.setdefault(task.state, {})
        key = (task.stage, task.index)
        if key in failures or len(failures) < FAILURES_MAX:
            failures[key] = _shortened(task)

    # ---- packing ----

    def pack(self, peer: bytes, name: str, known: PackedLane | None = None) -> PackedLane:
        """Return the lane as it is now. That is `known`, if the lane has not changed since."""
        running = self.running()[:ROWS_MAX]
        now_us = self.now_us()
        # Unfinished spans grow with time, so they need a new version even without any event.
        if running or self._had_running or self._open:
            self._version += 1
        self._had_running = bool(running)
        if known is not None and known.version == self._version:
            return known
        spans = [span for track in self._tracks.values() for span in track]
        spans += [
            Span(*key, start_us, now_us, now_us - start_us)
            for key, (start_us, _) in self._open.items()
        ]
        spans += [self.span_of(task, trace.RUNNING) for task in running]
        tasks = [*map(_shortened, running), *(task for _, _, task in self._slowest)]
        tasks += [task for failures in self._failures.values() for task in failures.values()]
        data = trace.pack(Lane(name, now_us, spans, tasks, self._functions, [*self._peers]))
        return PackedLane(self.key(peer), self._version, self._began_s, data)

    def key(self, peer: bytes) -> trace.LaneKey:
        """Return the lane's key, given the id of this machine."""
        return peer, int(self._began_s * 1e3)

    def span_of(self, task: Task, kind: str) -> Span:
        """Return the span of a task that has no result."""
        span = Span(kind, task.row, task.start_us, task.start_us + task.elapsed_us, task.elapsed_us)
        span.size, span.function = task.peak_bytes, self.function(task.function)
        span.stage, span.first = task.stage, task.index
        return span


def _shortened(task: Task) -> Task:
    error = task.error
    return replace(
        task,
        function=task.function[:NAME_CHARS_MAX],
        arguments=task.arguments[:TEXT_CHARS_MAX],
        error=error[-TRACEBACK_CHARS_MAX:]
        if task.state == trace.FAILED
        else error[:TEXT_CHARS_MAX],
    )
