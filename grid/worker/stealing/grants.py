"""Granting ranges to a peer that asks for work: they are taken from the queue's tail, signed, and
sent with what they need.

The peer that grants goes on claiming the ranges until the other one says that it has them. If that
word doesn't come in time, or the connection ends, they run here after all. Short segments and
functions travel inside the grant, long ones as blobs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec
import trio

from dht.core.identity import Identity, PeerId
from grid.protocol import grant_chain, limits
from grid.protocol.messages import Give, Steal
from grid.protocol.ranges import TaskRange, joined
from grid.protocol.signed import GRANT_DOMAIN, Declaration, Grant, SegmentRef, Signed, sign
from grid.storage import payload as payloads
from grid.worker.segments import Segment

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData
    from grid.worker.runner import TaskRunner

SEGMENTS_MAX = 512
"""Segments of one grant: their table stays under 50 KiB."""
STAGE_BYTES = 512
"""About the size of a stage's signed declaration."""
REF_BYTES = 40
"""The name of a blob that a segment's tasks will read."""
KNOWN_RANGES_MAX = 64
"""Ranges of stages that a thief may say it knows."""

Choose = Callable[[PeerId, Steal], tuple[list[TaskRange], float]]
"""Takes from the queue the tasks that should run on a peer because their data is there. Returns
those tasks, and the number of seconds for which the peer should not pass them on."""


@dataclass(slots=True)
class _Given:
    works: list[TaskRange]
    to: PeerId
    since_s: float


class Granter:
    """Grants one job's ranges."""

    def __init__(
        self,
        runner: TaskRunner,
        data: JobData,
        identity: Identity,
        epoch: int,
        declare: Callable[[int], Signed],
        declared: Callable[[int], bool] = lambda stage: True,
        choose: Choose = lambda thief, steal: ([], 0.0),
    ) -> None:
        """declare: a stage's signed declaration; declared: whether the present leader has one."""
        self.epoch = epoch
        self._choose = choose
        self.chain: Callable[[list[TaskRange]], tuple[Signed, ...]] = lambda works: ()
        """Returns the grants by which this peer holds tasks. A leader needs none."""
        self._runner = runner
        self._data = data
        self._identity = identity
        self._declare = declare
        self._declared = declared
        self._given: dict[int, _Given] = {}
        self._last = 0

    async def give(
        self, thief: PeerId, steal: Steal, works: list[TaskRange] | None = None, thieves: int = 1
    ) -> tuple[Give, list[TaskRange]] | None:
        """Return a grant and its ranges, or None if there is nothing for this thief.

        It gets a share of the time that the tasks it can run will take. thieves: how many peers
        look for work now; together they get as much as stays here, but each at least one task per
        slot, if that is no more than half. works: grant these instead, which are not queued here.
        """
        stay_s = 0.0
        if works is not None:
            works, _ = self._fitting(works)
        else:
            works, stay_s = self._choose(thief, steal)
            works, rest = self._fitting(works or self._take(steal, thieves))
            for work in rest:
                self._runner.queue.push(work)
        if not works:
            return None
        self._last += 1
        number = self._last
        self._given[number] = _Given(works, thief, trio.current_time())
        chain = () if steal.bare else self.chain(works)
        if not grant_chain.fits(chain):
            self._return(number)
            return None
        try:
            give = await self._pack(thief, steal, number, works, stay_s)
        except BaseException:
            self._return(number)
            raise
        given = self._given.get(number)
        if give is None or given is None:  # settled or taken back meanwhile
            self._given.pop(number, None)
            return None
        return msgspec.structs.replace(give, chain=chain), given.works

    def taken(self, thief: PeerId, number: int) -> list[TaskRange]:
        """The thief has the grant of this number: return the ranges, which are its own now."""
        given = self._given.get(number)
        if given is None or given.to != thief:
            return []
        del self._given[number]
        return given.works

    def declined(self, thief: PeerId, number: int) -> list[TaskRange]:
        """The thief won't run the grant of this number: queue its ranges again, and return them."""
        given = self._given.get(number)
        if given is None or given.to != thief:
            return []
        self._return(number)
        return given.works

    def lost(self, thief: PeerId) -> None:
        """The connection to a peer has ended: take back what it has not acknowledged."""
        for number in list(self._given):
            self.declined(thief, number)

    def forget(self, works: Sequence[TaskRange]) -> None:
        """Never take these back: they are settled, or have come back in a grant."""
        for given in self._given.values():
            for work in works:
                given.works = [part for each in given.works for part in each.without(*work)]

    def held(self) -> list[TaskRange]:
        """Return the ranges that are granted and still claimed here."""
        return [work for given in self._given.values() for work in given.works]

    def expire(self, now_s: float) -> None:
        """Take back what no thief has acknowledged in time."""
        for number, given in list(self._given.items()):
            if now_s - given.since_s > limits.STEAL_TIMEOUT_S:
                self._return(number)

    def _return(self, number: int) -> None:
        given = self._given.pop(number, None)
        if given is not None:
            for work in given.works:
                self._runner.put_back(work)
            self._runner.slots.fill()

    def _take(self, steal: Steal, thieves: int) -> list[TaskRange]:
        """Take the thief's share from the queue."""
        runner, stages = self._runner, self._runner.store.stages
        tags = frozenset(steal.tags)
        share = min(0.5, max(1 / (1 + thieves), steal.slots / max(1, runner.queue.total)))

        def seconds_of(stage: int) -> float | None:
            known = stages[stage]
            if not known.options.fits(tags, steal.memory_bytes) or known.function.body is None:
                return None
            if trio.current_time() < known.stays_until_s:
                return None
            return (
                known.pace.per_task_s or 0.0
                if self._declared(stage) or _knows(steal, stage)
                else None
            )

        found = runner.queue.steal_tail(share, seconds_of, self._boundary)
        return found or (
            runner.fetches.take(steal.slots, lambda stage: seconds_of(stage) is not None)
            if steal.bare
            else []
        )

    def _fitting(self, works: list[TaskRange]) -> tuple[list[TaskRange], list[TaskRange]]:
        """Return what fits into one grant, and the rest."""
        kept: list[TaskRange] = []
        counted: set[int] = set()
        count = size = 0
        for at, work in enumerate(works):
            body = self._runner.store.stages[work.stage].function.body
            if work.stage not in counted and body is not None:
                counted.add(work.stage)
                size += STAGE_BYTES + min(payloads.size_of(body), limits.SEGMENT_INLINE_BYTES)
            for segment, part in self._runner.pieces(work):
                count += 1
                size += min(segment.size, limits.SEGMENT_INLINE_BYTES) + REF_BYTES * len(
                    segment.refs
                )
                if count > SEGMENTS_MAX or (size > limits.GRANT_BYTES_MAX and kept):
                    return joined(kept), [TaskRange(work.stage, part.lo, work.hi), *works[at + 1 :]]
                kept.append(part)
        return joined(kept), []

    def _boundary(self, stage: int, index: int) -> int:
        """Return where to cut a range near this task: where its segment starts, if close."""
        segment = self._runner.store.stages[stage].segments.at(index)
        if segment is None or index - segment.first > segment.count // 2:
            return index
        return segment.first

    async def _pack(
        self, thief: PeerId, steal: Steal, number: int, taken: list[TaskRange], stay_s: float
    ) -> Give | None:
        """Sign the grant and gather what the thief lacks. None: all was settled meanwhile."""
        known = self._runner.store.stages
        refs: list[SegmentRef] = []
        inline: list[bytes] = []
        works: list[TaskRange] = []
        packed: dict[tuple[int, int], bool] = {}
        for work in taken:
            for segment, part in self._runner.pieces(work):
                key = (work.stage, segment.first)
                if key not in packed:
                    found = await self._segment(work.stage, segment, steal.bare)
                    packed[key] = found is not None
                    if found is not None:
                        refs.append(found[0])
                        inline.append(found[1])
                if packed[key]:
                    works.append(part)
        if not works or number not in self._given:
            return None
        self._given[number].works = works = joined(works)
        stages = sorted({work.stage for work in works})
        declarations: list[Signed] = []
        functions: dict[bytes, bytes] = {}
        for index in stages:
            if _knows(steal, index):
                continue
            declarations.append(self._declare(index))
            function = known[index].function
            assert function.body is not None
            if payloads.size_of(function.body) <= limits.SEGMENT_INLINE_BYTES:
                functions[function.digest] = payloads.read(function.body)
            else:
                await self._data.put("", payloads.read(function.body))
        paces = tuple(
            (index, int(pace * 1e6))
            for index in stages
            if (pace := known[index].pace.per_task_s) is not None
        )
        attempts = tuple(
            (work.stage, index, attempt)
            for work in works
            for index, attempt in known[work.stage].attempts.items()
            if work.lo <= index < work.hi
        )
        ranges = tuple((work.stage, work.lo, work.hi) for work in works)
        probed = tuple(
            (at, *part)
            for at, lo, hi in works
            if (tasks := known[at].probed)
            for part in tasks.intersect(lo, hi)
        )
        grant = Grant(
            self._data.job,
            self.epoch,
            thief,
            number,
            ranges,
            tuple(refs),
            attempts,
            paces,
            int(stay_s * 1e3),
            probed,
        )
        return Give(
            sign(grant, GRANT_DOMAIN, self._identity),
            tuple(declarations),
            tuple(functions.items()),
            tuple(inline),
        )

    async def _segment(
        self, stage: int, segment: Segment, bare: bool
    ) -> tuple[SegmentRef, bytes] | None:
        """Return a segment's reference and, if short, its bytes. None: settled meanwhile."""
        table = self._runner.store.stages[stage].held
        held = table.get(segment.first)
        if held is None:
            return None
        data = b""
        if not bare:
            short = segment.size <= limits.SEGMENT_INLINE_BYTES
            if not held.blob:
                assert held.body is not None
                if short:
                    held.blob = payloads.hash_of(held.body)
                else:
                    held.blob = await self._data.put("", payloads.read(held.body))
                    held.digest = held.digest or held.blob
                    if table.get(segment.first) is not held:
                        return None
            if short and held.body is not None:
                data = payloads.read(held.body)
        return SegmentRef(
            stage, segment.first, segment.count, held.blob, segment.size, segment.refs
        ), data


def _knows(steal: Steal, stage: int) -> bool:
    """Whether the thief has the stage's declaration."""
    return any(lo <= stage < hi for lo, hi in steal.known_stages[:KNOWN_RANGES_MAX])


def declaration_of(
    runner: TaskRunner, job: bytes, epoch: int, stage: int, name: str, same: bytes
) -> Declaration:
    """Return a stage as its leader declares it."""
    known = runner.store.stages[stage]
    digest, body = known.function.digest, known.function.body
    assert body is not None
    return Declaration(
        job,
        epoch,
        stage,
        digest,
        payloads.size_of(body),
        name,
        known.options,
        same if same != digest else b"",
    )
