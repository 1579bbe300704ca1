"""Checks the grants that this machine receives, and stores the functions and arguments in them.

A grant is a signed list of tasks that another peer hands to this one (see `grants.py`). It comes
with two kinds of data. A declaration, signed by the job's leader, names the function and options of
a stage. A segment holds the pickled arguments of consecutive tasks. `RemoteScheduler` passes each
grant to `GrantIntake.accept` before it queues the tasks.

- Functions and segments must match the hashes that were signed.
- A grant from a peer other than the leader must come with a chain of grants that leads back to one
  of the job's leaders.
- Declarations are valid for one epoch, which is one leader's term. They are discarded when the
  leader changes.
- A new leader runs the script again, so it may declare a different function for a stage, or split
  the arguments into different segments. The conflicting tasks on this machine are then dropped, and
  their workers killed, before the new data is stored. The exception is a long task whose segment
  was cut differently, because its call is probably unchanged (see `RegroupedError`).
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

import trio

from dht.core.identity import PeerId
from grid.ipc.ranges import RangeSet, TaskRange
from grid.protocol import limits
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.grant_chain import (
    LEADERS_MAX,
    HeldChains,
    Leadership,
    Link,
    check_chain,
    open_chain,
)
from grid.protocol.job import JobId
from grid.protocol.messages import Give, GrantChain
from grid.protocol.signed import (
    Declaration,
    Grant,
    SegmentRef,
    Signed,
    check_declaration,
    check_grant,
)
from grid.storage import payload as payloads
from grid.storage.job_blobs import JobData
from grid.worker.runner import TaskRunner
from grid.worker.segments import Segment
from grid.worker.worker_handle import WorkerHandle

REPLACE_S: Final = 2.0
"""The time limit for killed workers to exit when a new leader's data replaces their tasks. They
normally exit within milliseconds.
"""


class RegroupedError(RefusedError):
    """A grant needs another workspace, because storing its segments here would kill a long task.

    Only the leader can tell whether that task's call has changed. It does so from the result.
    """


class _SegmentId(NamedTuple):
    stage: int
    first_task: int


class GrantIntake:
    """The receiving side of one job's grants, with the declarations received so far."""

    def __init__(
        self,
        job: JobId,
        me: PeerId,
        runner: TaskRunner,
        data: JobData,
        leader: PeerId,
        epoch: int,
        verified: bool = False,
    ) -> None:
        """Prepare to accept grants in `epoch`, during which `leader` leads the job.

        In a `verified` job, a result counts only for the very segment from which it was computed.
        """
        self._verified = verified
        self.declarations: dict[int, Signed] = {}
        """The current leader's declarations, by stage."""
        self.functions: dict[int, bytes] = {}
        """The hash that identifies each stage's function. A new leader that declares the same
        function gives the same hash, so these hashes are kept when the epoch changes.
        """
        self.chains = HeldChains()
        """The chains of grants through which this peer got its tasks. Each ends with one to it."""
        self.leaders: deque[Leadership] = deque([(leader, epoch)], LEADERS_MAX)
        """The latest (leader, epoch) pairs of the job. A valid chain begins with one of them."""
        self._job = job
        self._me = me
        self._runner = runner
        self._data = data
        self._leader = leader
        self._epoch = epoch
        self.accepting = 0
        """The number of calls of `accept` that are in progress."""
        self._from_earlier_epochs: set[_SegmentId] = set()

    def follow(self, leader: PeerId, epoch: int) -> None:
        """Switch to a new epoch, whose leader may be the same peer as before."""
        self._leader = leader
        self._epoch = epoch
        self.leaders.append((leader, epoch))
        self.declarations.clear()
        self._from_earlier_epochs = {
            _SegmentId(stage.index, first)
            for stage in self._runner.store.stages.values()
            for first in stage.held
        }

    def remove(self, stages: list[int]) -> None:
        """Forget each of `stages` that has no tasks in the runner.

        Don't call this while a grant is being accepted, because that grant may need the stages.
        """
        for stage in self._runner.remove(stages):
            self.declarations.pop(stage, None)
            self.functions.pop(stage, None)

    def proofs(self, latest: bool = False) -> list[GrantChain]:
        """Return messages for the leader. They prove which tasks this peer was granted.

        The leader accepts results only for tasks that it knows were granted to this peer. The
        leader already knows the grants that it signed in this epoch. The messages contain all the
        other grants. With `latest`, only the most recent chain of grants is included.
        """
        leadership = self._leader, self._epoch
        chains = list(self.chains)[-1 if latest else 0 :]
        unknown_to_leader = (
            tuple(link.signed for link in links if (link.signer, link.grant.epoch) != leadership)
            for links in chains
        )
        return [GrantChain(self._job, chain) for chain in unknown_to_leader if chain]

    def declaration(self, stage: int) -> Signed:
        """Return a stage's signed declaration. Raises FencedError if this epoch has none."""
        signed = self.declarations.get(stage)
        if signed is None:
            raise FencedError(f"stage {stage} was declared in an epoch that is over")
        return signed

    async def accept(self, granter: PeerId, give: Give) -> tuple[Grant, list[TaskRange]]:
        """Check a grant and store its functions and segments. Return the grant and its ranges.

        `give` is the message that carries the signed grant, the declarations, and those functions
        and segments that are small. The caller queues the ranges. Raises RefusedError, BadSignature
        or CodecError if the grant is invalid, and FencedError if the leader changes during the
        call.
        """
        self.accepting += 1
        try:
            return await self._accept(granter, give)
        finally:
            self.accepting -= 1

    async def _accept(self, granter: PeerId, give: Give) -> tuple[Grant, list[TaskRange]]:
        pickles_by_hash = dict(give.functions)
        for signed in give.declarations:
            declaration = check_declaration(signed, self._job, self._epoch, self._leader)
            pickled_function = pickles_by_hash.get(declaration.function)
            if (
                pickled_function is not None
                and payloads.hash_of(pickled_function) != declaration.function
            ):
                raise RefusedError(
                    f"the function of stage {declaration.stage} does not match its signed hash"
                )
            await self._declare(granter, signed, declaration, pickled_function)
        grant, works = check_grant(give.grant, granter, self._me, self._job, self._epoch)
        if len(give.inline) != len(grant.segments):
            raise RefusedError(
                f"the grant lists {len(grant.segments)} segments, "
                f"but came with data for {len(give.inline)}"
            )
        for ref, inline_bytes in zip(grant.segments, give.inline, strict=True):
            if ref.stage not in self.declarations:
                raise RefusedError(f"stage {ref.stage} was never declared")
            if inline_bytes and payloads.hash_of(inline_bytes) != ref.blob:
                raise RefusedError(f"a segment of stage {ref.stage} does not match its signed hash")
        links = [*open_chain(give.chain, self._job), Link(granter, grant, give.grant)]
        if granter != self._leader:
            check_chain(links, self.leaders)
        await self._drop_conflicts(grant.segments)
        self.chains.add(links)
        store = self._runner.store
        for ref, inline_bytes in zip(grant.segments, give.inline, strict=True):
            # A segment without bytes will be downloaded from the granter or the leader.
            segment = Segment(ref.first, ref.count, ref.size, ref.refs)
            store.hold(ref.stage, segment, inline_bytes or None, ref.blob, (granter, self._leader))
            self._from_earlier_epochs.discard(_SegmentId(ref.stage, ref.first))
        stages = store.stages
        # Copy what the granter knows about the tasks, first the attempt numbers of retried ones.
        for stage, task, attempt in grant.attempts:
            if stage in stages:
                stages[stage].attempts[task] = attempt
        # These tasks gave differing results under `--verify`, so workers watch them for the cause.
        for stage, lo, hi in grant.probed:
            if stage in stages and lo < hi:
                probed = stages[stage].probed = stages[stage].probed or RangeSet()
                probed.add(lo, hi)
        for stage, measured_us_per_task in grant.pace_us:
            if stage in stages:
                stages[stage].pace.hint(measured_us_per_task / 1e6)
        # Tasks that came here because this machine has their data may not be stolen for a while.
        for work in works if grant.stay_ms else ():
            if work.stage in stages:
                stages[work.stage].stays_until_s = trio.current_time() + grant.stay_ms / 1e3
        return grant, works

    async def _declare(
        self,
        granter: PeerId,
        signed: Signed,
        declaration: Declaration,
        pickled_function: bytes | None,
    ) -> None:
        """Store a stage as the current leader declares it, downloading its function if necessary.

        This peer may already know the stage, but with a different function. The old stage is then
        dropped first.
        """
        stage = declaration.stage
        digest = declaration.function
        store = self._runner.store
        function = store.add_function(digest, pickled_function)
        if function.body is None:
            path = await self._data.path(digest, declaration.function_size, [granter, self._leader])
            function.body = payloads.whole_file(str(path), owned=False)
        # The pickle of one function may differ between runs of the script. `same` is then an id
        # that stays equal, and it is empty if the pickle's hash will do.
        function_id = declaration.same or digest
        if self.functions.get(stage, function_id) != function_id:
            await self._replace(stage, 0, limits.TASKS_MAX)
        # The leader or the stage's function may have changed during the awaits, so check again.
        self._check_epoch(declaration.epoch)
        if self.functions.get(stage, function_id) != function_id:
            store.stages.pop(stage, None)
        # `add_stage` leaves a known stage as it is, so the new leader's values are set afterwards.
        held_stage = store.add_stage(stage, declaration.options, function, declaration.name)
        held_stage.options = declaration.options
        held_stage.function = function
        # The declaration is recorded last, so that a failed download leaves the stage unknown.
        # Other peers stop sending a stage's function once this peer lists the stage as known.
        self.declarations[stage] = signed
        self.functions[stage] = function_id

    async def _drop_conflicts(self, refs: tuple[SegmentRef, ...]) -> None:
        """Drop the segments from previous leaders that conflict with the segments in `refs`.

        Raises RefusedError if a conflicting segment belongs to the current epoch, and
        RegroupedError if it must stay. Nothing is dropped in either case.
        """
        epoch = self._epoch
        conflicts: list[tuple[int, Segment]] = []
        for ref in refs:
            held_stage = self._runner.store.stages[ref.stage]
            for existing in held_stage.segments.overlapping(ref.first, ref.first + ref.count):
                same_bounds = (existing.first, existing.count) == (ref.first, ref.count)
                if same_bounds and held_stage.held[existing.first].blob == ref.blob:
                    continue
                if _SegmentId(ref.stage, existing.first) not in self._from_earlier_epochs:
                    raise RefusedError(f"a segment of stage {ref.stage} overlaps another segment")
                if (
                    not same_bounds
                    and not self._verified
                    and self._has_long_task(ref.stage, existing)
                ):
                    raise RegroupedError(
                        f"a task of {existing} in stage {ref.stage} is still running"
                    )
                conflicts.append((ref.stage, existing))
        for stage, segment in conflicts:
            await self._replace(stage, segment.first, segment.end)
        self._check_epoch(epoch)

    def _has_long_task(self, stage: int, segment: Segment) -> bool:
        """Return True if a worker with tasks of `segment` runs one that isn't known to be short."""
        return any(
            _runs(worker, stage, segment.first, segment.end) and self._runner.may_last(worker)
            for worker in self._runner.workers
        )

    def _check_epoch(self, epoch: int) -> None:
        """Raise FencedError if `epoch` has ended, which can happen during any `await`."""
        if epoch != self._epoch:
            raise FencedError(f"epoch {epoch} is over")

    async def _replace(self, stage: int, lo: int, hi: int) -> None:
        """Drop the tasks [lo, hi) and their segments, and kill the workers that have those tasks.

        Raises RefusedError if the workers have not exited within `REPLACE_S`.
        """
        if stage not in self._runner.store.stages:
            return
        self._runner.drop(stage, lo, hi)
        with trio.move_on_after(REPLACE_S):
            while running := [
                worker for worker in self._runner.workers if _runs(worker, stage, lo, hi)
            ]:
                running[0].end("dropped")
                await running[0].child.exited.wait()
                # Let `grid.worker.supervisor` handle the worker's last messages and then remove the
                # worker.
                await trio.lowlevel.checkpoint()
            self._runner.store.forget(stage, lo, hi)
            return
        raise RefusedError(
            f"workers are still running tasks of stage {stage} from a conflicting declaration"
        )


def _runs(worker: WorkerHandle, stage: int, lo: int, hi: int) -> bool:
    """Return True if a batch that the worker has not finished overlaps the tasks [lo, hi)."""
    return any(
        bundle.stage == stage and bundle.lo < hi and lo < bundle.hi
        for bundle in worker.bundles.values()
    )
