"""Enforces the `max_workers` of the script's executors on the leader.

An executor normally keeps to its limit by itself, because it sends a call only when another has
ended. For trivial calls, that round trip costs far more than the call. The executor then sends some
calls ahead (see `grid.api.executor`), and the leader's queue must not start too many of them.

A queued call may start if fewer than `max_workers` unfinished calls are ahead of it. A call is
ahead if it has left the queue, or was queued earlier. With `max_workers=4`, three running calls and
ten queued ones, only the oldest queued call may start.

Another machine gets only as many as the limit allows. A worker of this machine may get a whole
batch of calls, because it runs them one after the other. The calls thus also end in an order that
is possible without sending ahead. A replay relies on that, because it sends nothing ahead and gets
its results in the recorded order.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from grid.ipc.ranges import size_of
from grid.scheduler.ledger import Ledger
from grid.worker.task_queue import TaskQueue


@dataclass(eq=False)
class CallLimit:
    """The limit of one executor, which its stages share in `TaskQueue.limits`."""

    _ledger: Ledger
    _queue: TaskQueue
    _running_max: int

    def __call__(self, stage: int) -> float:
        """Return how many more calls of a stage may start, or infinity if all may.

        The count is derived anew each time, so retries and lost machines need no accounting.
        """
        queue = self._queue
        stages = [each.index for each in self._ledger.live if queue.limits.get(each.index) is self]
        room = self._running_max - sum(size_of(self._ledger.missing(each)) for each in stages)
        if room >= 0:
            return math.inf
        # `room` has subtracted all unfinished calls. Those queued in this stage or a later one are
        # not ahead, so they are added back.
        return room + sum(queue.count(each) for each in stages if each >= stage)
