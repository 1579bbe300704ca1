"""Sends a job's tasks to the peers that already have their large inputs.

This module runs on the job's leader. It keeps track of which peers have which blobs. It asks
`locality.py` to choose tasks, both for the leader's own workers and for other peers that request
tasks. `locality.py` may leave a peer idle for a while if other peers have the tasks' inputs. When
that time is over, this module offers the tasks again.

For example, a map reads large results that an earlier map has left on several peers:

1. `declare` learns which blob each task reads, and which peers hold it. It marks the stage as
   *placed* in the leader's task queue, so that ordinary work stealing leaves it alone.
2. The leader's own workers get the stage's tasks through `_choose_here`. Another peer (a *thief*)
   sends a `Steal` request, and gets them through `take`. Both methods ask `_choose`.
3. Once each task has been given to a peer, the mark is removed.

A stage bypasses this module if its tasks read no large blob.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId, peer_from_hex
from grid.ipc.ranges import Range, RangeSet, TaskRange
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.scheduler.helpers.locality import Choice, Locality, Read
from grid.storage.blobs.blob import BlobId
from grid.storage.copy_plan import COPY_BYTES_PER_S

if TYPE_CHECKING:
    from grid.ipc import wire
    from grid.protocol.messages import Steal
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.scheduler.tasks.speculation import Speculator
    from grid.storage.copies import CopyManager
    from grid.storage.job_blobs import JobData
    from grid.worker.stealing.grants import Room

BLOBS_WATCHED_MAX = 1 << 16
"""The maximum number of blobs whose locations are remembered. The table takes about 20 MB."""
LOST_MAX = 1024
"""The maximum number of disconnected peers that are remembered. A peer that drops off this list may
be asked for a blob again, which wastes time but does no harm.
"""


@dataclass(eq=False)
class Placement:
    """Tracks where one job's blobs are, and hands out the tasks that read them.

    `wake_idle_peers` tells the waiting peers to ask for tasks again. `speculator` is used only for
    its measurements of task durations. `copies`, if given, replicates the job's blobs, and so knows
    further holders.
    """

    _scheduler: Dispatcher
    _speculator: Speculator
    _data: JobData
    _wake_peers: Callable[[], None]
    _copies: CopyManager | None = None

    def __post_init__(self) -> None:
        self.locality = Locality(
            self._all_holders, lambda: self._data.bytes_per_s or COPY_BYTES_PER_S
        )
        self.asked: dict[PeerId, Steal] = {}
        """The latest request for tasks from each connected peer that can run the job."""
        self._runner = self._scheduler.runner
        self._holders = BoundedTable[bytes, list[PeerId]](BLOBS_WATCHED_MAX)
        """The peers that are reported to have each blob. The least recently reported blob is first.
        """
        self._disconnected = BoundedTable[PeerId, None](LOST_MAX)
        """The peers whose connection has ended since their last request for tasks."""
        self._timer = trio.CancelScope()
        """The scope in which `run` sleeps. `_choose` sets its deadline to `locality.retry_s`."""

    # ---- blobs ----

    def holds(self, peer: PeerId, blob: bytes) -> None:
        """Note that the peer has the blob."""
        holders = self._holders.setdefault(blob, [])
        if peer not in holders and len(holders) < limits.HOLDERS_MAX:
            holders.append(peer)
        self._holders.move_to_end(blob)

    def holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers that are reported to have the blob.

        Asking a disconnected peer may take a whole timeout. Disconnected peers are therefore
        returned only if neither this peer nor any connected peer has the blob.
        """
        reported_peers = self._holders.get(blob, [])
        connected_peers = [peer for peer in reported_peers if peer not in self._disconnected]
        return (
            connected_peers
            if connected_peers or not reported_peers or self._data.store.has(BlobId(blob))
            else list(reported_peers)
        )

    def heard(self, peer: PeerId, steal: Steal) -> None:
        """Note a peer's request for tasks."""
        self.asked[peer] = steal
        self._disconnected.pop(peer, None)

    def lose(self, peer: PeerId) -> None:
        """Note that the connection to the peer has ended."""
        self.asked.pop(peer, None)
        self._disconnected[peer] = None

    def discard(self, blob: bytes) -> list[PeerId]:
        """Forget a blob, and return the peers that had it."""
        return self._holders.pop(blob, [])

    def _all_holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers on which a task would cause no additional copy of the blob.

        Tasks begin while blobs are being copied, so their future holders count too.
        """
        me = self._scheduler.me
        peers = [me] if self._data.store.has(BlobId(blob)) else []
        peers += (peer for peer in self.holders(blob) if peer != me)
        if self._copies is not None and blob in self._copies:
            peers += (*self._copies.holders(blob), *self._copies.expected(blob))
        return list(dict.fromkeys(peers))

    # ---- tasks ----

    def declare(self, stage: int, reads: Sequence[wire.Read]) -> None:
        """Note which blobs a stage's new tasks will read, before the tasks are queued.

        Raises RefusedError if `reads` is malformed.
        """
        parsed_reads: list[Read] = []
        inputs = self._copies.inputs if self._copies is not None else {}
        try:
            # The task reads `size` bytes. With `whole`, its peer fetches and keeps the whole blob.
            for task, blob, size, whole, holders in reads:
                if not 0 <= task < limits.TASKS_MAX:
                    raise ValueError(f"there is no task {task}")
                blob_id = bytes.fromhex(blob)
                parsed_reads.append(Read(task, blob_id, size, whole, blob_id in inputs))
                for peer in filter(None, holders):
                    self.holds(peer_from_hex(peer), blob_id)
        except ValueError as error:
            raise RefusedError(
                f"the list of blobs that the tasks read is invalid: {error}"
            ) from None
        if self._copies is not None:
            # Input files that tasks are about to read are replicated before the others.
            self._copies.hurry(dict.fromkeys(read.blob for read in parsed_reads if read.is_input))
        self.locality.declare(stage, parsed_reads, trio.current_time())
        if stage in self.locality:
            self._runner.queue.placed[stage] = self._choose_here

    def _choose_here(self, stage: int, queued: RangeSet, count: int) -> Range | None:
        """Choose tasks for the leader's own workers. The task queue calls this."""
        choice = self._choose(self._scheduler.me, stage, queued, count)
        return choice and (choice.lo, choice.hi)

    def take(self, thief: PeerId, steal: Steal, room: Room) -> tuple[list[TaskRange], float]:
        """Take tasks from the queue for the peer `thief`, which has asked for work.

        The peer gets only enough tasks to stay busy until its next request. `room` has further
        limits, by stage, for a thief that is known to be slow.

        Returns the tasks and `stay_s`, the time that it would take to move a task's input away from
        `thief`. For that long, `thief` should not hand the tasks to other peers.
        """
        queue = self._runner.queue
        ranges: list[TaskRange] = []
        stay_s = 0.0
        # A stage is in `locality` while it has tasks to place.
        for stage in filter(queue.count, self.locality.stages()):
            definition = self._runner.store.stages[stage]
            # All tasks come from one stage, which the thief must be able to run. A stage that an
            # executor's `max_workers` holds back is skipped. `queue.room` is finite for such a
            # stage, and is unrelated to the parameter `room`.
            if ranges or not steal.offer.covers(definition.needs) or queue.room(stage) < math.inf:
                continue
            # A thief asks again when it has `STEAL_LOW_WATER_S` of work left for each slot. While
            # the duration is unknown, this gives 0, and so one task for each slot below.
            tasks_per_slot = limits.STEAL_LOW_WATER_S / (self._task_s(stage) or math.inf)
            # The thief gets at most half of the queue, and at most its quota in `room`.
            count = max(1, int(min(steal.slots * max(1.0, tasks_per_slot), queue.count(stage) / 2)))
            count = min(count, room.get(stage, count))
            while count > 0 and stage in self.locality and queue.count(stage):
                choice = self._choose(thief, stage, queue.of(stage), count)
                if choice is None:
                    break
                ranges.append(TaskRange(stage, choice.lo, choice.hi))
                queue.remove(*ranges[-1])
                count -= ranges[-1].size
                stay_s = max(stay_s, choice.move_s)
        return sorted(ranges), stay_s

    def _choose(self, peer: PeerId, stage: int, queued: RangeSet, count: int) -> Choice | None:
        """Ask `Locality` for up to `count` of the `queued` tasks. None means that `peer` waits."""
        definition = self._runner.store.stages[stage]
        local_slots = self._runner.slots
        # A peer is *able* if its machine offers what the stage needs, such as GPUs or tags.
        slots_by_able_peer = {
            helper: steal.slots
            for helper, steal in self.asked.items()
            if steal.offer.covers(definition.needs)
        }
        if (
            local_slots.total
            and not local_slots.draining
            and self._runner.offer.covers(definition.needs)
        ):
            slots_by_able_peer[self._scheduler.me] = local_slots.total
        # Without `peer`, the last queued task would start after this many rounds of tasks.
        rounds = (queued.count - 1) // max(
            1, sum(slots_by_able_peer.values()) - slots_by_able_peer.get(peer, 0)
        )
        wait_s = rounds * self._task_s(stage)
        # The peer has other work if a stage with the same needs and no large inputs has more tasks
        # than there are slots. Those tasks may be queued on any peer, so our own queue can't tell.
        # The ledger, which is the leader's record of all tasks, counts them as `unsettled`.
        has_other_work = any(
            other.unsettled > sum(slots_by_able_peer.values())
            and other.index not in self.locality
            and (other_definition := self._runner.store.stages.get(other.index)) is not None
            and other_definition.needs == definition.needs
            for other in self._scheduler.ledger.live
        )
        now_s = trio.current_time()
        choice = self.locality.choose(
            peer, stage, queued, count, slots_by_able_peer, wait_s, now_s, has_other_work
        )
        self._timer.deadline = self.locality.retry_s
        self._unhook_if_all_placed(stage)
        return choice

    def _task_s(self, stage: int) -> float:
        """Return the typical duration of the stage's tasks, or 0 if it is unknown."""
        local_s = self._runner.store.stages[stage].pace.per_task_s
        return self._speculator.typical_s(stage) or local_s or 0.0

    def _unhook_if_all_placed(self, stage: int) -> None:
        """If the stage has no task left to place, let the queue hand out its tasks as usual."""
        if stage not in self.locality:
            self._runner.queue.placed.pop(stage, None)

    def sweep(self) -> None:
        """Forget the tasks that ended before a peer was chosen for them. Call this every
        `limits.HEARTBEAT_S` seconds.

        Such tasks were cancelled, or got the result that an earlier leader had recorded in the
        job's log.
        """
        ledger = self._scheduler.ledger
        for stage in self.locality.stages():
            # If the whole stage has left the ledger, all of its tasks are forgotten.
            for part in ledger.stage(stage).settled if stage in ledger else [(0, limits.TASKS_MAX)]:
                self.locality.forget(stage, *part)
            self._unhook_if_all_placed(stage)

    async def run(self) -> None:
        """Offer the queued tasks again when an idle peer has waited long enough. `locality.py` sets
        the length of that wait. Runs until cancelled.
        """
        while True:
            with trio.CancelScope(deadline=self.locality.retry_s) as self._timer:
                await trio.sleep_forever()
            self.locality.retry_s = math.inf
            # Offer the tasks to this machine's workers first, and what is left to the other peers.
            self._runner.slots.fill()
            if self._runner.queue:
                self._wake_peers()
