"""What one job's tasks need on this peer: their functions, and their pickled arguments in segments.

A segment's bytes are here, or its blob is named and fetched before a worker gets its tasks.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.ranges import RangeSet
from grid.protocol.signed import StageOptions
from grid.storage import payload as payloads
from grid.storage.payload import Payload
from grid.worker.pace import Pace
from grid.worker.segments import Segment, SegmentTable

UNUSED_FUNCTIONS_MAX = 8
"""Functions that outlive their stages: a loop calls the same ones again, and they may have
caches.
"""


@dataclass(slots=True, eq=False)
class HeldSegment:
    """A segment, and its bytes or where to fetch them."""

    segment: Segment
    body: Payload | None
    blob: bytes = b""
    holders: tuple[PeerId, ...] = ()
    ready: bool = False
    """Its bytes are here, and so are the blobs that its tasks read."""
    digest: bytes = b""
    """BLAKE3 of the bytes, if it is known already. `blob` only names what can be fetched."""


@dataclass(slots=True)
class HeldFunction:
    """A pickled function. Workers know it by its number."""

    number: int
    digest: bytes
    body: Payload | None
    """None until it has arrived."""
    pace: Pace | None = None
    """Of the latest stage that calls it."""


@dataclass(slots=True)
class HeldStage:
    """A stage of which tasks may be here."""

    index: int
    options: StageOptions
    function: HeldFunction
    pace: Pace
    held: dict[int, HeldSegment] = field(default_factory=dict)
    """By first task."""
    segments: SegmentTable = field(default_factory=SegmentTable)
    attempts: dict[int, int] = field(default_factory=dict)
    """Of tasks here that have failed before."""
    stays_until_s: float = -math.inf
    """Its tasks were sent here because their data is: no other peer gets them before (trio's
    time).
    """
    probed: RangeSet | None = None
    """See `wire.Run.probe`."""

    def forget_attempts(self, lo: int, hi: int) -> None:
        """Tasks [lo, hi) are done here."""
        for index in range(lo, hi) if hi - lo < len(self.attempts) else list(self.attempts):
            if lo <= index < hi:
                self.attempts.pop(index, None)

    def same_attempt(self, at: int, hi: int) -> int:
        """Return where the tasks from `at` on end that are on the same attempt."""
        if not self.attempts:
            return hi
        return (
            at + 1
            if at in self.attempts
            else min((i for i in self.attempts if at < i < hi), default=hi)
        )


class SegmentStore:
    """The stages, functions and segments of one job on this peer."""

    def __init__(self) -> None:
        self.stages: dict[int, HeldStage] = {}
        self.functions: dict[bytes, HeldFunction] = {}
        self._numbers = itertools.count()

    def add_function(self, digest: bytes, body: Payload | None) -> HeldFunction:
        """Return the function with this BLAKE3 hash. `body` may be None, and given later."""
        function = self.functions.pop(digest, None)
        if function is None:
            function = HeldFunction(next(self._numbers), digest, body)
        elif function.body is None:
            function.body = body
        self.functions[digest] = function  # the one used last comes last
        return function

    def add_stage(self, index: int, options: StageOptions, function: HeldFunction) -> HeldStage:
        """Return the stage, made if it is new. Its tasks may be queued from now on."""
        stage = self.stages.get(index)
        if stage is None:
            stage = self.stages[index] = HeldStage(index, options, function, Pace(function.pace))
            function.pace = stage.pace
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
        """Add a segment: its bytes, or its blob and who has that."""
        held = self.stages[stage].held
        self.stages[stage].segments.add(segment)
        ready = body is not None and not segment.refs
        known = held.get(segment.first)
        if known is None:
            held[segment.first] = HeldSegment(segment, body, blob, holders, ready, digest or blob)
        elif known.body is None:  # its earlier holders may be gone
            known.body, known.blob, known.holders, known.ready = body, blob, holders, ready

    def forget(self, stage: int, lo: int, hi: int) -> None:
        """Release the segments that lie in [lo, hi) as a whole."""
        known = self.stages[stage]
        for segment in known.segments.overlapping(lo, hi):
            if lo <= segment.first and segment.end <= hi:
                known.segments.remove(segment.first)
                held = known.held.pop(segment.first)
                if held.body is not None:
                    payloads.release(held.body)

    def remove(self, stages: Iterable[int]) -> list[int]:
        """Forget stages of which no task is here. Return the numbers of the functions that go,
        too.
        """
        for index in stages:
            self.forget(index, 0, limits.TASKS_MAX)
            del self.stages[index]
        used = {stage.function.digest for stage in self.stages.values()}
        unused = [digest for digest in self.functions if digest not in used]
        return [self.functions.pop(digest).number for digest in unused[:-UNUSED_FUNCTIONS_MAX]]
