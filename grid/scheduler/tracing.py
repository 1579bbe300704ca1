"""Records the parts of a job's trace (its timeline) that only the leader knows.

These are the periods in which the script ran *alone*, with no unfinished task anywhere, and whether
each failed task was retried. The leader knows both for all machines, including those whose release
records no trace. It writes them to its *lane*, which is one machine's part of the trace.
"""

from __future__ import annotations

import time
from typing import Self

from grid.ipc import wire
from grid.protocol.reports import trace
from grid.protocol.reports.lane_recorder import LaneRecorder
from grid.protocol.reports.trace import Task
from grid.scheduler.extension import Extension
from grid.scheduler.ledger import StageState
from grid.storage.copies import CopyManager
from grid.worker.tracing import headline


class LeaderTracer(Extension):
    """The recorder of one run of a job's script."""

    def __init__(self) -> None:
        self.lane = LaneRecorder(time.time)
        """`start` replaces this with the lane that the peer keeps."""
        self._is_running = self._is_alone = False
        self._busy_stages: set[int] = set()

    def start(self, lane: LaneRecorder, copies: CopyManager | None) -> Self:
        """Record in `lane` from now on, and have the downloads of results recorded there too."""
        self.lane = lane
        if copies is not None:
            copies.lane = lane
        return self

    def script_started(self) -> None:
        # A notebook never gets here. It is usually idle while it makes no call, and that time must
        # not count as the script's.
        self._is_running = True
        self._update()

    def script_ended(self, is_clean: bool) -> None:
        self._is_running = False
        self._update()

    def changed(self, stage: StageState) -> None:
        """Take note that some of a stage's tasks have been declared or settled."""
        if stage.unsettled:
            self._busy_stages.add(stage.index)
        else:
            self._busy_stages.discard(stage.index)
        self._update()

    def _update(self) -> None:
        """Begin or end a period in which the script runs alone, if that state has changed."""
        if self._is_alone != (self._is_running and not self._busy_stages):
            self._is_alone = not self._is_alone
            (self.lane.begin if self._is_alone else self.lane.end)(trace.SCRIPT)

    def failed(self, peer: bytes, stage: StageState, failure: wire.Failed, again: bool) -> None:
        """Record a task's failure on `peer`. `again` is True if the task will be retried."""
        if stage.name == wire.CHECK_STAGE:
            return
        now_us = self.lane.now_us()
        elapsed_us = min(max(0, failure.elapsed_us), now_us)
        state = trace.RETRIED if again else trace.FAILED
        task = Task(stage.index, failure.index, stage.name, state, now_us - elapsed_us, elapsed_us)
        task.peer = peer
        task.error = headline(failure) if again else failure.traceback or headline(failure)
        self.lane.add_task(task)
        if again:
            self.lane.mark(trace.RETRY, peer, 1)
