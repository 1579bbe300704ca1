"""Holds the functions and arguments that one job's tasks need on this machine.

The pickled arguments of consecutive tasks are stored together in a *segment*. For example, a map of
`f` over 1,000 items may be held here as:

    HeldStage
      function    HeldFunction: the pickle of `f`, which other stages may share
      held[0]     HeldSegment: tasks [0, 500), with their bytes
      held[500]   HeldSegment: tasks [500, 1000), with only the hash of a blob that has the bytes

`TaskRunner` downloads such a blob before it gives the tasks to a worker process.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Container, Iterable
from dataclasses import dataclass, field

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet
from grid.protocol import limits
from grid.protocol.resources import Resources
from grid.protocol.signed import StageOptions
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker.pace import Pace
from grid.worker.segments import Segment, SegmentTable

UNUSED_FUNCTIONS_MAX = 8
"""The number of functions that are kept after their stages have ended. A script's loop usually
calls the same functions again. Keeping a function preserves any caches that it has built up in the
workers.
"""
PACES_MAX = 256
"""The number of functions for which the duration of their latest tasks is remembered."""


@dataclass(slots=True, eq=False)
class HeldSegment:
    """A segment with either its bytes (`body`), or its blob and the peers that hold the blob."""

    segment: Segment
    body: Payload | None
    blob: bytes = b""
    holders: tuple[PeerId, ...] = ()
    ready: bool = False
    """True if the segment's bytes are on this machine and the inputs of its tasks are fetched."""
    digest: bytes = b""
    """The BLAKE3 hash of the segment's bytes, if known. Unlike `blob`, this field may be set even
    if the bytes are not stored as a file.
    """
    arrived_s: float = field(default_factory=time.monotonic)
    """The time at which this machine learned of the segment's tasks."""


@dataclass(slots=True)
class HeldFunction:
    """A pickled function. Messages to workers refer to it by `number`."""

    number: int
    digest: bytes
    body: Payload | None
    """The pickle, or None until it has arrived on this machine and after its eviction."""
    was_called: bool = False
    """True once any stage has been added that calls this function."""


@dataclass(slots=True)
class HeldStage:
    """The function, options and segments of a stage whose tasks may run on this machine."""

    index: int
    options: StageOptions
    needs: Resources
    """The cores, memory, GPUs and tags that each task requires."""
    function: HeldFunction
    pace: Pace
    """The moving average of the duration of the stage's tasks."""
    name: str = ""
    """The function's name, for the job's trace."""
    held: dict[int, HeldSegment] = field(default_factory=dict)
    """The stage's segments, keyed by the index of their first task."""
    segments: SegmentTable = field(default_factory=SegmentTable)
    """An index of the same segments, which finds the one that contains a given task."""
    attempts: dict[int, int] = field(default_factory=dict)
    """The attempt number of each task that is being retried, by task index."""
    stays_until_s: float = -math.inf
    """No other peer is allowed to steal this stage's tasks before this time on trio's clock. The
    field is set if the tasks were sent here because this machine holds their data.
    """
    probed: RangeSet | None = None
    """The tasks for which two machines returned different results under `--verify`. Workers look
    for the cause when they run these tasks again (see `wire.Run.probe`).
    """

    def release(self, segment: Segment) -> int:
        """Forget one of the stage's segments, and return the bytes of memory that this frees."""
        self.segments.remove(segment.first)
        body = self.held.pop(segment.first).body or b""
        payloads.release(body)
        return payloads.memory_of(body)

    def same_attempt(self, at: int, hi: int) -> int:
        """Return an `end` of at most `hi` such that the tasks [at, end) share an attempt number."""
        if not self.attempts:
            return hi
        if at in self.attempts:
            return at + 1
        return min((index for index in self.attempts if at < index < hi), default=hi)


class SegmentStore:
    """The stages, functions and segments of one job on this peer."""

    def __init__(self) -> None:
        self.stages: dict[int, HeldStage] = {}
        self.functions: dict[bytes, HeldFunction] = {}
        """The functions by the hash of their pickle, least recently used first."""
        self.needs: dict[Resources, None] = {}
        """The distinct resource requirements of the stages, as an ordered set."""
        self._numbers = itertools.count()
        self._paces = BoundedTable[int | bytes, Pace](PACES_MAX)
        """The pace of each function's latest stage, by the function's code or else its digest."""

    def add_function(self, digest: bytes, body: Payload | None) -> HeldFunction:
        """Add or look up the function whose pickle has the BLAKE3 hash `digest`, and return it.

        `body` may be None, in which case a later call can supply it.
        """
        function = self.functions.pop(digest, None)
        if function is None:
            function = HeldFunction(next(self._numbers), digest, body)
        elif function.body is None:
            function.body = body
        # Inserting the function again keeps the dictionary in order of last use.
        self.functions[digest] = function
        return function

    def add_stage(
        self,
        index: int,
        options: StageOptions,
        function: HeldFunction,
        name: str = "",
        code: int = 0,
    ) -> HeldStage:
        """Add a stage if it is new, and return it. Call this before queueing any of its tasks.

        `code` identifies the function's code without its captured values (`wire.Define.code`). Only
        the job's leader knows it, and other peers pass 0.
        """
        stage = self.stages.get(index)
        if stage is None:
            # A script often maps the same code again, so the new stage's estimate of its tasks'
            # duration starts from the earlier one. Known code in a new pickle is a closure over
            # other values (`has_new_values`).
            key = code or function.digest
            earlier_pace = self._paces.get(key)
            pace = Pace(
                earlier_pace, has_new_values=earlier_pace is not None and not function.was_called
            )
            self._paces[key] = pace
            function.was_called = True
            stage = HeldStage(index, options, options.needs, function, pace, name)
            self.stages[index] = stage
            self.needs[stage.needs] = None
        return stage

    def hold(
        self,
        stage: int,
        segment: Segment,
        body: Payload | None,
        blob: bytes = b"",
        holders: tuple[PeerId, ...] = (),
        digest: bytes = b"",
    ) -> None:
        """Add a segment, given either its bytes or its blob and the peers that hold the blob."""
        held = self.stages[stage].held
        self.stages[stage].segments.add(segment)
        # `refs` are further blobs that the arguments refer to, which must be fetched first.
        ready = body is not None and not segment.refs
        existing = held.get(segment.first)
        if existing is None:
            held[segment.first] = HeldSegment(segment, body, blob, holders, ready, digest or blob)
        # The bytes are still missing, so use the new blob and holders. The holders that were named
        # before may have left the grid.
        elif existing.body is None:
            existing.body = body
            existing.blob = blob
            existing.holders = holders
            existing.ready = ready

    def forget(self, stage: int, lo: int, hi: int) -> None:
        """Release the segments that lie entirely within the tasks [lo, hi)."""
        held_stage = self.stages[stage]
        for segment in held_stage.segments.overlapping(lo, hi):
            if lo <= segment.first and segment.end <= hi:
                held_stage.release(segment)

    def remove(self, stages: Iterable[int], finished: Container[int]) -> list[int]:
        """Remove `stages`, which must have no tasks on this machine.

        `finished` has the stages that get no further tasks, whether or not they are removed. A
        function is unused if no other stage calls it. All unused functions but the latest
        `UNUSED_FUNCTIONS_MAX` are evicted. Return the numbers of the evicted ones.
        """
        for index in stages:
            self.forget(index, 0, limits.TASKS_MAX)
            del self.stages[index]
        self.needs = dict.fromkeys(stage.needs for stage in self.stages.values())
        used = {
            stage.function.digest for stage in self.stages.values() if stage.index not in finished
        }
        unused = [digest for digest in self.functions if digest not in used]
        evicted = [self.functions.pop(digest) for digest in unused[:-UNUSED_FUNCTIONS_MAX]]
        for function in evicted:
            function.body = None
        return [function.number for function in evicted]


def forget_tasks(table: dict[int, int], lo: int, hi: int) -> None:
    """Remove the tasks [lo, hi) from `table`, by walking the shorter of the range and the table."""
    for task in range(lo, hi) if hi - lo < len(table) else list(table):
        if lo <= task < hi:
            table.pop(task, None)
