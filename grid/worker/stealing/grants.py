"""Hands queued tasks to another machine that has asked for work, without losing any on the way.

**The problem.** An idle peer (the thief) asks other peers for a job's tasks. It may ask any peer
with tasks in its queue, and not only the job's leader. Tasks therefore move between peers without
the leader's involvement. Either peer may crash during a transfer, and messages may be lost. The
leader must still notice every task that no peer will run. It must also reject a result from a peer
that was never given the task.

**The approach.** Tasks move in a grant, a list of task ranges that the giving peer signs. The
transfer has three steps:

1. The giver takes a share of the tasks from its queue, and records them as given.
2. It sends the grant, together with the functions and arguments that the thief lacks. Small ones
   are included in the message. Large ones are named by hash, and the thief downloads them. A giver
   that is not the leader also includes the grants through which it got the tasks. This chain of
   signatures leads back to a leader, and proves the thief's right to run them.
3. The thief queues the tasks and acknowledges the grant. Only then does the giver forget them.

Separately, each peer sends the leader regular heartbeats. A heartbeat *claims* all the tasks that
the peer holds. The leader queues a task again if no peer claims it.

**The invariant.** During a transfer, at least one peer always claims the tasks. The giver claims
them until the acknowledgement arrives, and the thief claims them from the moment it accepts. If the
thief declines, disconnects, or does not answer within `STEAL_TIMEOUT_S`, the giver queues the tasks
again. A task may thus run twice, but it is never lost. In a job whose tasks must not run twice at
once, the giver instead stops claiming them, and the leader finds out whether the thief has them.

**An example.** Peer B has tasks [0, 100) queued, and peer C asks for work. B grants [50, 100) and
continues to claim [0, 100). If C's acknowledgement arrives, B claims only [0, 50) from then on. If
the acknowledgement is lost, B takes [50, 100) back after the timeout. Both peers may then run those
tasks, and the leader keeps the first result of each.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec
import trio

from dht.core.identity import Identity, PeerId
from grid.ipc.ranges import TaskRange, joined
from grid.protocol import grant_chain, limits
from grid.protocol.messages import Give, Steal
from grid.protocol.signed import GRANT_DOMAIN, Declaration, Grant, SegmentRef, Signed, sign
from grid.storage import payload as payloads
from grid.worker.segments import Segment
from grid.worker.sharing.turns import Demand

if TYPE_CHECKING:
    from grid.storage.job_blobs import JobData
    from grid.worker.runner import TaskRunner

SEGMENTS_MAX = 512
"""The maximum number of segments in one grant. A segment holds the pickled arguments of consecutive
tasks. The grant describes each segment in under 100 bytes, not counting references to blobs. These
descriptions thus take under 50 KiB.
"""
STAGE_BYTES = 512
"""The approximate size of a signed declaration. In a declaration, the leader names the function and
options of a stage.
"""
REF_BYTES = 40
"""The approximate size of a reference to a blob that a segment's tasks will read."""
KNOWN_RANGES_MAX = 64
"""A thief lists the stages that it already knows, as ranges. At most this many ranges are read."""

Room = Mapping[int, int]
"""The most tasks that a slow thief may get, by stage. Other stages have no limit."""
Choose = Callable[[PeerId, Steal, Room], tuple[list[TaskRange], float]]
"""A function that finds the queued tasks whose data is already on the thief's machine. It removes
those tasks from the queue and returns them. It also returns the number of seconds for which the
thief should not pass the tasks on, so that they stay with their data.
"""


@dataclass(slots=True)
class _PendingGrant:
    """A grant that its thief has not acknowledged yet."""

    works: list[TaskRange]
    to: PeerId
    since_s: float


class Granter:
    """The giving side of one job's grants on this peer."""

    def __init__(
        self,
        runner: TaskRunner,
        data: JobData,
        identity: Identity,
        epoch: int,
        declare: Callable[[int], Signed],
        declared: Callable[[int], bool] = lambda stage: True,
        choose: Choose = lambda thief, steal, room: ([], 0.0),
        chain: Callable[[list[TaskRange]], tuple[Signed, ...]] = lambda works: (),
    ) -> None:
        """Grant tasks from `runner`'s queue, in the leadership term `epoch`.

        `declare(stage)` returns a stage's signed declaration. `declared(stage)` returns True if a
        declaration signed by the current leader is available. `chain(works)` returns the grants
        through which this peer got those tasks. The leader has none.
        """
        self.epoch = epoch
        self._choose = choose
        self._chain = chain
        self._runner = runner
        self._data = data
        self._identity = identity
        self._declare = declare
        self._declared = declared
        self._given: dict[int, _PendingGrant] = {}
        """The unacknowledged grants, by number."""
        self._last = 0
        """The number of the latest grant."""

    async def give(
        self,
        thief: PeerId,
        steal: Steal,
        works: list[TaskRange] | None = None,
        thieves: int = 1,
        room: Room | None = None,
        withheld: Sequence[TaskRange] = (),
    ) -> tuple[Give, list[TaskRange]] | None:
        """Return a grant for the thief and the ranges in it, or None if there is nothing to give.

        `steal` is the thief's request. Throughout this class, a `work` is a range of tasks.

        Shares are measured in estimated run time, counting only tasks that the thief can run.
        `thieves` is the number of peers that are looking for work. The thief's share of the queue
        is 1/(1+thieves). If needed, the share is raised to give the thief one task for each of its
        slots (cores). The share never exceeds the thief's `room`, or half of the queue if this
        machine has workers. It leaves out the single tasks in `withheld`.

        If `works` is given, those ranges are granted instead, and the queue is not touched. If
        building the grant fails or is cancelled, its tasks are put into this peer's queue.
        """
        # Choose the tasks. Those whose data the thief has come first, or else a share of the tail.
        stay_s = 0.0
        if works is not None:
            works, _ = self._split_at_size_limit(works)
        else:
            room = room or {}
            withheld = [work for work in withheld if self._runner.queue.has(work.stage, work.lo)]
            for work in withheld:
                self._runner.queue.remove(*work)
            works, stay_s = self._choose(thief, steal, room)
            works, rest = self._split_at_size_limit(works or self._take(steal, thieves, room))
            for work in rest:
                self._runner.queue.push(work)
            for work in withheld:
                self._runner.put_back(work)
        if not works:
            return None
        # Record the grant before `_pack` awaits, so that heartbeats keep claiming its tasks.
        self._last += 1
        number = self._last
        self._given[number] = _PendingGrant(works, thief, trio.current_time())
        # The leader sets `bare` when it takes tasks back. It has their arguments, and needs no
        # proof of where they came from. Any other thief gets no tasks if that proof is too large.
        chain = () if steal.bare else self._chain(works)
        if not grant_chain.fits(chain):
            self._take_back(number)
            return None
        try:
            give = await self._pack(thief, steal, number, works, stay_s)
        except BaseException:
            self._take_back(number)
            raise
        pending = self._given.get(number)
        # The tasks finished, or the grant was taken back, while the message was being built.
        if give is None or pending is None:
            self._given.pop(number, None)
            return None
        return msgspec.structs.replace(give, chain=chain), pending.works

    def taken(self, thief: PeerId, number: int) -> list[TaskRange]:
        """Handle the thief's acknowledgement of grant `number`. Return the ranges it now owns."""
        if number not in self._given or self._given[number].to != thief:
            return []
        return self._given.pop(number).works

    def declined(self, thief: PeerId, number: int) -> list[TaskRange]:
        """Handle the thief's refusal of grant `number`: queue its ranges again, and return them."""
        if number not in self._given or self._given[number].to != thief:
            return []
        return self._take_back(number)

    def lost(self, thief: PeerId) -> None:
        """Take back all unacknowledged grants to a peer whose connection has ended."""
        for number, pending in list(self._given.items()):
            if pending.to == thief:
                self._give_up(number)

    def forget(self, works: Sequence[TaskRange]) -> None:
        """Remove tasks from the unacknowledged grants, so that they are never taken back.

        Call this for tasks that have finished, or that have come back to this peer in another
        grant.
        """
        for pending in self._given.values():
            for work in works:
                pending.works = [part for each in pending.works for part in each.without(*work)]

    def held(self) -> list[TaskRange]:
        """Return the ranges in unacknowledged grants, which this peer must still claim."""
        return [work for pending in self._given.values() for work in pending.works]

    def expire(self, now_s: float) -> None:
        """Take back the grants that have not been acknowledged within `STEAL_TIMEOUT_S`."""
        for number, pending in list(self._given.items()):
            if now_s - pending.since_s > limits.STEAL_TIMEOUT_S:
                self._give_up(number)

    def _give_up(self, number: int) -> None:
        """Stop waiting for the answer to a grant, whose tasks the thief may be running."""
        # An exclusive job's tasks must not run twice at once, so the leader decides about them.
        if self._runner.is_exclusive:
            del self._given[number]
        else:
            self._take_back(number)

    def _take_back(self, number: int) -> list[TaskRange]:
        if (pending := self._given.pop(number, None)) is None:
            return []
        self._runner.push(pending.works, head=True)
        return pending.works

    def _take(self, steal: Steal, thieves: int, room: Room) -> list[TaskRange]:
        """Remove the thief's share from the queue, and return it.

        A request with `bare` set comes from the leader, which already has all the arguments. If the
        queue has nothing for that thief, it gets tasks whose arguments this machine is still
        downloading.
        """
        runner = self._runner
        held_stages = runner.store.stages
        thief_resources = steal.offer
        share = self._share(steal, thieves)

        def seconds_of(stage: int) -> float | None:
            """Return how long a stage's tasks may take, or None if the thief can't have them."""
            held_stage = held_stages[stage]
            # A function has no `body` until its pickle has arrived on this machine.
            if not thief_resources.covers(held_stage.needs) or held_stage.function.body is None:
                return None
            # Tasks that were sent here because their data is here stay until `stays_until_s`.
            if trio.current_time() < held_stage.stays_until_s or room.get(stage, 1) <= 0:
                return None
            # This machine may have reserved resources for the job (`party`) when it started, which
            # the job's first task inherits (`is_owed`). If that is the only queued task and there
            # are free slots for it (`open_to`), it is about to start, so keep it.
            is_reserved = runner.slots.reservations.is_owed(
                Demand(runner.party, held_stage.needs, 1)
            )
            if is_reserved and runner.queue.total == 1 and runner.slots.open_to(runner.party):
                return None
            # This machine may be gathering free cores, GPUs or memory for a large task, and does so
            # only while one is queued. Keep the last such task unless the thief can start it at
            # once. If it went to every machine that frees a slot, it might never start.
            is_last = runner.queue.count(stage) == 1 and not steal.can_start(held_stage.needs)
            if is_last and runner.slots.is_saving_for(runner.party.owner, held_stage.needs):
                return None
            # The thief needs the current leader's declaration, either from us or from before. A
            # stage that has not been timed gives 0, which still allows stealing.
            if not (self._declared(stage) or _knows(steal, stage)):
                return None
            return held_stage.pace.per_task_s or 0.0

        # If this machine has no workers, the thieves must get the first tasks.
        works = runner.queue.steal(share, seconds_of, self._boundary, not runner.slots.total)
        stolen = self._trim_to_room(works, dict(room))
        if stolen or not steal.bare:
            return stolen
        return runner.fetches.take(steal.slots, lambda stage: seconds_of(stage) is not None)

    def _share(self, steal: Steal, thieves: int) -> float:
        """Return the thief's fraction of the queue."""
        runner = self._runner
        one_for_each_slot = steal.slots / max(1, runner.queue.total)
        if runner.slots.total:
            return min(0.5, max(1 / (1 + thieves), one_for_each_slot))
        # A machine without workers keeps tasks only for later requests. That is pointless if the
        # thieves would ask for them at once.
        is_brief = runner.expected_s() < limits.STEAL_LOW_WATER_S * steal.slots
        return min(1.0, max(1 / (thieves if is_brief else 1 + thieves), one_for_each_slot))

    def _trim_to_room(self, works: list[TaskRange], room: dict[int, int]) -> list[TaskRange]:
        """Return the last tasks of `works` that fit into `room`, and queue the others again."""
        kept = []
        for stage, lo, hi in reversed(works):
            cut = lo
            if stage in room:
                cut = max(lo, hi - room[stage])
                room[stage] -= hi - cut
            if lo < cut:
                self._runner.queue.push(TaskRange(stage, lo, cut))
            if cut < hi:
                kept.append(TaskRange(stage, cut, hi))
        return kept[::-1]

    def _split_at_size_limit(
        self, works: list[TaskRange]
    ) -> tuple[list[TaskRange], list[TaskRange]]:
        """Split ranges into those that fit within the size limits of one grant, and the rest."""
        kept: list[TaskRange] = []
        counted_stages: set[int] = set()
        segment_count = size = 0
        for position, work in enumerate(works):
            body = self._runner.store.stages[work.stage].function.body
            if work.stage not in counted_stages and body is not None:
                counted_stages.add(work.stage)
                size += STAGE_BYTES + min(payloads.size_of(body), limits.SEGMENT_INLINE_BYTES)
            for segment, part in self._runner.pieces(work):
                segment_count += 1
                size += min(segment.size, limits.SEGMENT_INLINE_BYTES)
                # `refs` has the hashes of the blobs that the segment's tasks will read.
                size += REF_BYTES * len(segment.refs)
                if segment_count > SEGMENTS_MAX or (size > limits.GRANT_BYTES_MAX and kept):
                    return joined(kept), [
                        TaskRange(work.stage, part.lo, work.hi),
                        *works[position + 1 :],
                    ]
                kept.append(part)
        return joined(kept), []

    def _boundary(self, stage: int, index: int) -> int:
        """If a split point lies in the first half of its segment, move it to the segment's start.

        If the split is at a segment's start, only one of the two peers has to hold that segment.
        """
        segment = self._runner.store.stages[stage].segments.at(index)
        if segment is None or index - segment.first > segment.count // 2:
            return index
        return segment.first

    async def _pack(
        self, thief: PeerId, steal: Steal, number: int, taken: list[TaskRange], stay_s: float
    ) -> Give | None:
        """Sign the grant, and add the declarations, functions and arguments that the thief lacks.

        Return None if all of its tasks finished, or the grant was taken back, in the meantime.
        """
        held_stages = self._runner.store.stages
        segment_refs: list[SegmentRef] = []
        inline: list[bytes] = []
        works: list[TaskRange] = []
        # A segment is released when its tasks have finished, and those tasks are then left out of
        # the grant. The key is the segment's (stage, first task).
        is_still_held: dict[tuple[int, int], bool] = {}
        for work in taken:
            for segment, part in self._runner.pieces(work):
                key = (work.stage, segment.first)
                if key not in is_still_held:
                    ref_and_bytes = await self._segment(work.stage, segment, steal.bare)
                    is_still_held[key] = ref_and_bytes is not None
                    if ref_and_bytes is not None:
                        ref, data = ref_and_bytes
                        segment_refs.append(ref)
                        inline.append(data)
                if is_still_held[key]:
                    works.append(part)
        if not works or number not in self._given:
            return None
        self._given[number].works = works = joined(works)
        stage_numbers = sorted({work.stage for work in works})
        declarations, functions = await self._new_stages(steal, stage_numbers)
        # Pass on what we know of the tasks: their duration in microseconds, the attempt numbers of
        # retried ones, and those that `--verify` wants probed for the cause of differing results.
        paces = tuple(
            (index, int(pace * 1e6))
            for index in stage_numbers
            if (pace := held_stages[index].pace.per_task_s) is not None
        )
        attempts = tuple(
            (work.stage, index, attempt)
            for work in works
            for index, attempt in held_stages[work.stage].attempts.items()
            if work.lo <= index < work.hi
        )
        ranges = tuple((work.stage, work.lo, work.hi) for work in works)
        probed = tuple(
            (stage, *part)
            for stage, lo, hi in works
            if (tasks := held_stages[stage].probed)
            for part in tasks.intersect(lo, hi)
        )
        grant = Grant(
            self._data.job,
            self.epoch,
            thief,
            number,
            ranges,
            tuple(segment_refs),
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

    async def _new_stages(
        self, steal: Steal, stage_numbers: list[int]
    ) -> tuple[list[Signed], dict[bytes, bytes]]:
        """Return the declarations and small functions of the stages that are new to the thief."""
        declarations: list[Signed] = []
        functions: dict[bytes, bytes] = {}
        for index in stage_numbers:
            if _knows(steal, index):
                continue
            declarations.append(self._declare(index))
            function = self._runner.store.stages[index].function
            assert function.body is not None, f"stage {index} was granted without its function"
            if payloads.size_of(function.body) <= limits.SEGMENT_INLINE_BYTES:
                functions[function.digest] = payloads.read(function.body)
            else:
                # Store a large function as a blob, which the thief downloads by its hash. The empty
                # path tells `put` to store the given bytes instead of a file.
                await self._data.put("", payloads.read(function.body))
        return declarations, functions

    async def _segment(
        self, stage: int, segment: Segment, bare: bool
    ) -> tuple[SegmentRef, bytes] | None:
        """Return a segment's entry for the grant, with the segment's bytes if it is small.

        Return None if the segment has been released because its tasks have finished.
        """
        # `segment` only describes the arguments. Their bytes (`body`) and the hash that names them
        # (`blob`, empty until it is needed) are in the `HeldSegment`.
        held_segments = self._runner.store.stages[stage].held
        held_segment = held_segments.get(segment.first)
        if held_segment is None:
            return None
        data = b""
        if not bare:
            is_inline = segment.size <= limits.SEGMENT_INLINE_BYTES
            # The grant signs every segment's hash. Only a large segment, which the thief downloads,
            # must also be stored as a blob.
            if not held_segment.blob:
                assert held_segment.body is not None, (
                    f"{segment} of stage {stage} has neither bytes nor a blob"
                )
                if is_inline:
                    held_segment.blob = payloads.hash_of(held_segment.body)
                else:
                    held_segment.blob = await self._data.put("", payloads.read(held_segment.body))
                    held_segment.digest = held_segment.digest or held_segment.blob
                    # The segment may have been released during the `await`.
                    if held_segments.get(segment.first) is not held_segment:
                        return None
            if is_inline and held_segment.body is not None:
                data = payloads.read(held_segment.body)
        return SegmentRef(
            stage, segment.first, segment.count, held_segment.blob, segment.size, segment.refs
        ), data


def _knows(steal: Steal, stage: int) -> bool:
    """Return True if the thief already has the stage's declaration."""
    return any(lo <= stage < hi for lo, hi in steal.known_stages[:KNOWN_RANGES_MAX])


def declaration_of(
    runner: TaskRunner, job: bytes, epoch: int, stage: int, name: str, same: bytes
) -> Declaration:
    """Build the declaration of a stage, for the job's leader to sign.

    `same` is a hash that identifies the stage's function, and that does not change when the job
    gets a new leader. The declaration omits `same` if it equals the hash of the function's current
    pickle.
    """
    held_stage = runner.store.stages[stage]
    digest = held_stage.function.digest
    body = held_stage.function.body
    assert body is not None, f"stage {stage} is declared without its function"
    return Declaration(
        job,
        epoch,
        stage,
        digest,
        payloads.size_of(body),
        name,
        held_stage.options,
        same if same != digest else b"",
    )
