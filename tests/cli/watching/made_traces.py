"""Builds the traces of made-up jobs with the real `LaneRecorder`, on a clock that the test sets."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from cli.trace.reading import JobTrace, PlacedLane
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import typed
from grid.protocol.reports import trace
from grid.protocol.reports.lane_recorder import LaneRecorder
from grid.protocol.reports.trace import Span, Task

MIB = 1 << 20
SLOW_S = 0.02


def us(seconds: float) -> int:
    return round(seconds * 1e6)


def id_of(machine: str) -> str:
    return machine.encode().ljust(20, b"\0").hex()


class MadeJob:
    """A job on the machines "a", "b" and "c". "a" leads it until `take_over` is called."""

    def __init__(self) -> None:
        self.now_s = 0.0
        """The end of the latest activity, at which `script` and `map` begin."""
        self.lanes = {name: LaneRecorder(lambda: 0.0) for name in "abc"}
        self.leader, self._led_s = "a", 0.0
        self._total: Counter[int] = Counter()
        self._ended: Counter[tuple[int, str]] = Counter()

    def span(self, machine: str, kind: str, start_s: float, end_s: float, **more: Any) -> None:
        more = {"track": 0, "count": 1} | more
        self.lanes[machine].add(Span(kind, start_us=us(start_s), end_us=us(end_s), **more))
        self.now_s = max(self.now_s, end_s)

    def script(self, seconds: float) -> None:
        self.span(self.leader, trace.SCRIPT, self.now_s, self.now_s + seconds)

    def take_over(self, successor: str, gap_s: float) -> None:
        self.span(self.leader, trace.LEAD, self._led_s, self.now_s)
        self.leader = successor
        self._led_s = self.now_s = self.now_s + gap_s

    def task(
        self,
        machine: str,
        key: tuple[int, int],
        start_s: float,
        seconds: float,
        state: str = trace.DONE,
        **more: Any,
    ) -> None:
        """Record a run of a task. The state may also be STOPPED, for a run that lost to another."""
        lane = self.lanes[machine]
        task = Task(*key, "work", state, us(start_s), us(seconds), 0, arguments=f"({key[1]})")
        for name, value in more.items():
            setattr(task, name, value)
        self._total[key[0]] = max(self._total[key[0]], key[1] + 1)
        self._ended[key[0], state] += 1
        self.now_s = max(self.now_s, start_s + seconds)
        if state == trace.RUNNING:
            others = lane.running()
            lane.running = lambda: [*others, task]
            return
        span = lane.span_of(task, trace.STOPPED if state == trace.STOPPED else trace.TASKS)
        span.count, span.failed = int(state != trace.STOPPED), int(state == trace.RAISED)
        if state in (trace.DONE, trace.RAISED, trace.STOPPED):
            lane.add(span)
        if state != trace.STOPPED and (state != trace.DONE or seconds >= SLOW_S):
            lane.add_task(task)

    def map(self, seconds: Sequence[float], machines: str = "abc") -> int:
        """Run a stage with these costs, and return its number.

        As on a real grid, an idle machine takes the back half of the longest queue.
        """
        stage, queues = len(self._total), {machine: range(0) for machine in machines}
        queues[machines[0]] = range(len(seconds))
        free = [(self.now_s, machine) for machine in machines]
        while any(queues.values()):
            at_s, machine = heapq.heappop(free)
            if not queues[machine]:
                victim = max(queues, key=lambda each: len(queues[each]))
                queue, half = queues[victim], len(queues[victim]) // 2
                queues[victim], queues[machine] = queue[:half], queue[half:]
            index, queues[machine] = queues[machine][0], queues[machine][1:]
            took_s = seconds[index]
            self.task(machine, (stage, index), at_s, took_s)
            heapq.heappush(free, (at_s + took_s, machine))
        return stage

    def results(self, machine: str, start_s: float, count: int, size: int, mbit: float) -> None:
        """Record that the leader downloads large results from a machine, one after another."""
        track = self.lanes[self.leader].track_of(bytes.fromhex(id_of(machine)))
        each_s = size * 8 / 1e6 / mbit
        for number in range(count):
            period = start_s + number * each_s, start_s + (number + 1) * each_s
            self.span(self.leader, trace.RESULTS, *period, track=track, size=size)

    def trace(self, without: Iterable[str] = (), **job: Any) -> JobTrace:
        """Return the trace, once. The machines in `without` have no lane."""
        self.span(self.leader, trace.LEAD, self._led_s, self.now_s)
        lanes = [
            PlacedLane(id_of(name), 0.0, trace.unpack(lane.pack(b"", name).data))
            for name, lane in self.lanes.items()
            if name not in without
        ]
        stages = [
            {
                "index": stage,
                "name": "work",
                "total": total,
                "done": self._ended[stage, trace.DONE],
                "failed": self._ended[stage, trace.FAILED],
            }
            for stage, total in self._total.items()
        ]
        known = {
            "id": "ab" * 32,
            "name": "job.py",
            "state": "running",
            "leader": id_of(self.leader),
        }
        names = {id_of(name): name for name in self.lanes}
        shown = known | {"stages": stages, "peers": {}, "names": names} | job
        return JobTrace(typed(Description, shown), lanes)
