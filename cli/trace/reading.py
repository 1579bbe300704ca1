"""Fetches a job's trace from this machine's peer, and puts its lanes on one clock.

A lane is one machine's timeline, and a span is a period of activity in it.
`grid.protocol.reports.trace` defines lanes, spans and tasks. The peer passes the lanes on without
looking into them, so all work on a trace is done here, in the command's own process.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Final, NamedTuple

from cli.display.text import listed, short
from cli.records import TaskRun, Untraced
from grid.ipc.answers.jobs import Description
from grid.ipc.answers.watching import Traced
from grid.ipc.control_client import Client, typed
from grid.ipc.phrases import plural
from grid.protocol import codec
from grid.protocol.job import FINAL
from grid.protocol.reports import trace
from grid.protocol.reports.trace import Lane, LaneKey, PackedLane, Span, Task

STALE_S: Final = 5.0
"""A lane that ends this long before the newest one comes from a machine that has stopped answering.
Its tasks are then no longer said to be running.
"""
LOST: Final = "lost"
"""The state of a task that was running when its machine last answered, or when its job ended."""
_TASK_NAME: Final = re.compile(r"([0-9]{1,18}):([0-9]{1,18})")


class PlacedLane(NamedTuple):
    """A machine's lane, whose times count from `offset_s` seconds after the trace's beginning."""

    peer: str
    offset_s: float
    lane: Lane

    @property
    def until_s(self) -> float:
        """The time up to which the lane is known."""
        return self.offset_s + self.lane.until_us / 1e6

    def spans(self, *kinds: str) -> list[Span]:
        """Return the lane's spans of these kinds."""
        return [span for span in self.lane.spans if span.kind in kinds]


# This stands in for the lane of a failure that no machine has recorded.
_NO_LANE: Final = PlacedLane("", 0.0, Lane("", 0, [], [], [], []))


@dataclass
class JobTrace:
    """A job's trace. Its times are seconds since the job's start.

    What happened while the job was in the queue has negative times.
    """

    job: Description
    """The job's description. It has `errors` if the leader has recorded no lane."""
    lanes: list[PlacedLane]
    """The lanes in the order of their beginning. A machine that has restarted has several."""
    queued_s: float = 0.0
    """The time in the queue. A `TaskRun`'s `start_s` includes it, unlike the lanes' times."""

    @property
    def seconds(self) -> float:
        """The time at which the last recorded activity ends."""
        ends = (
            placed.offset_s + max((span.end_us for span in placed.lane.spans), default=0) / 1e6
            for placed in self.lanes
        )
        return max(ends, default=0.0)

    @cached_property
    def names(self) -> dict[str, str]:
        """The names of the job's machines by their ids, including machines that have left."""
        recorded = {each.peer: each.lane.name for each in self.lanes if each.lane.name}
        return (self.job.names or {}) | recorded

    def name(self, peer: str) -> str:
        """Return a machine's name, or else its short id."""
        return self.names.get(peer) or short(peer)

    def tasks(self) -> list[TaskRun]:
        """Return the recorded runs of tasks as `grid tasks --json` lists them, in order of task."""
        rows = []
        newest_s = max((placed.until_s for placed in self.lanes), default=0.0)
        for placed in self.lanes:
            is_live = self.job.state not in FINAL and placed.until_s > newest_s - STALE_S
            rows += [_row(self, placed, task, is_live) for task in placed.lane.tasks]
        rows = sorted(_joined(rows), key=lambda row: (*row.key, row.start_s))
        return self._with_final_failures(rows)

    def _with_final_failures(self, rows: list[TaskRun]) -> list[TaskRun]:
        """Mark or add the final failures that are known only from the job's log."""
        last_runs = {row.key: row for row in rows}
        failed_keys = {row.key for row in rows if row.state == trace.FAILED}
        functions = {stage.index: stage.name for stage in self.job.stages}
        # The errors of tasks are named "STAGE:INDEX".
        for name, error in (self.job.errors or {}).items():
            if (match := _TASK_NAME.fullmatch(name)) is None:
                continue
            if (key := (int(match[1]), int(match[2]))) in failed_keys:
                continue
            if key not in last_runs:
                task = Task(*key, functions.get(key[0], ""), trace.FAILED, 0, 0)
                last_runs[key] = _row(self, _NO_LANE, task, is_live=False)
                rows.append(last_runs[key])
            last_runs[key].state, last_runs[key].error = trace.FAILED, error or last_runs[key].error
        return sorted(rows, key=lambda row: row.key)

    def missing(self) -> list[Untraced]:
        """Return the machines that worked on the job, but whose lane is not in the trace."""
        traced_peers = {each.peer for each in self.lanes}
        tasks_by_peer = {peer: tally.done for peer, tally in self.job.peers.items() if tally.done}
        if self.job.leader and self.job.state != "pending":
            tasks_by_peer.setdefault(self.job.leader, 0)
        return [
            Untraced(peer, self.name(peer), tasks)
            for peer, tasks in tasks_by_peer.items()
            if peer not in traced_peers
        ]

    def missing_text(self) -> str:
        """Return a sentence about the machines in `missing`, or "" if there are none."""
        if not (missing := self.missing()):
            return ""
        names = [each.name for each in missing]
        tasks = sum(each.tasks for each in missing)
        why = "the machine went away before it sent one, or the job is too old to have one"
        finished = f", which finished {plural(tasks, 'task')}" if tasks else ""
        return f"there is no trace of {listed(names)}{finished}: {why}"


class TraceReader:
    """Reads the trace of one job again and again, and fetches only the lanes that have changed."""

    def __init__(self, job: str) -> None:
        """`job` is the job's full id."""
        self._job = job
        self._lanes: dict[LaneKey, tuple[PackedLane, Lane]] = {}

    def read(self, client: Client, within_s: float | None = None) -> JobTrace:
        """Return the trace as it is now. Raises ControlError.

        Machines that don't answer `within_s` seconds are left out, or have an older lane.
        """
        cached_versions = [(*key, packed.version) for key, (packed, _) in self._lanes.items()]
        stream = client.stream("trace", job=self._job, known=cached_versions, within_s=within_s)
        for _, _, body in stream:
            # A lane that can't be read counts as missing.
            with suppress(codec.CodecError):
                packed = codec.decode(body, PackedLane)
                self._lanes[packed.key] = packed, trace.unpack(packed.data)
        # Each pair is (packed lane, unpacked lane). A lane's key begins with its peer's id.
        oldest_first = sorted(self._lanes.values(), key=lambda pair: pair[0].began_s)
        first_began_s = min((packed_lane.began_s for packed_lane, _ in oldest_first), default=0.0)
        lanes = [
            PlacedLane(packed_lane.key[0].hex(), packed_lane.began_s - first_began_s, lane)
            for packed_lane, lane in oldest_first
        ]
        job = typed(Traced, stream.result).job
        queued_s = job.started_s - first_began_s if job.started_s else 0.0
        lanes = without_queue(lanes, queued_s)
        return JobTrace(job, lanes, -lanes[0].offset_s if lanes else 0.0)


def without_queue(lanes: list[PlacedLane], queued_s: float) -> list[PlacedLane]:
    """Return the lanes with their times counted from the end of the job's time in the queue."""
    # The machines' clocks may differ, and no work may fall before the start.
    work = (
        placed.offset_s + span.start_us / 1e6
        for placed in lanes
        for span in placed.spans(trace.SCRIPT, *trace.ROW_KINDS)
    )
    start_s = max(min(queued_s, min(work, default=queued_s)), 0.0)
    return [placed._replace(offset_s=placed.offset_s - start_s) for placed in lanes]


def _row(job: JobTrace, lane: PlacedLane, task: Task, is_live: bool) -> TaskRun:
    # Only the leader's records of failures name a peer. Any other task ran on the lane's machine.
    peer = task.peer.hex() or lane.peer
    return TaskRun(
        stage=task.stage,
        index=task.index,
        function=task.function,
        state=LOST if task.state == trace.RUNNING and not is_live else task.state,
        peer=peer,
        machine=job.name(peer),
        # This is the worker's line in the timeline, not a row of the task table. -1 is unknown.
        row=task.row if task.row >= 0 else None,
        start_s=round(job.queued_s + lane.offset_s + task.start_us / 1e6, 6),
        seconds=task.elapsed_us / 1e6,
        cpu_s=task.cpu_us / 1e6 or None,
        start_bytes=task.start_bytes or None,
        peak_bytes=task.peak_bytes or None,
        arguments=task.arguments,
        error=task.error,
    )


def _joined(rows: list[TaskRun]) -> list[TaskRun]:
    """Combine the records of each failure into one row.

    The machine that ran a task knows its time, memory and arguments. The leader knows its traceback
    and whether it ran again. Each later leader repeats the record of a final failure.
    """
    joined: dict[object, TaskRun] = {}
    # The sort puts "raised" (from the machine) before "retried" and "failed" (from the leader). A
    # failure's first record supplies the measurements, and its last one the state and the error.
    # Any other row gets a key of its own, so it is not combined.
    for row in sorted(rows, key=lambda row: (row.state == trace.FAILED, row.state)):
        is_failure = row.state in (trace.RAISED, trace.RETRIED, trace.FAILED)
        key = (*row.key, row.peer) if is_failure else len(joined)
        first = joined.setdefault(key, row)
        first.state, first.error = row.state, row.error
    return list(joined.values())
