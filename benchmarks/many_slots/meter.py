"""The workloads, and the measurement of their wall-clock and processor time."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

import psutil

from grid.platform import resources

TASK_S = {"sleep": 0.1, "commands": 1.0, "raise": 0.0}
"""The duration of a task in each workload."""


class Plan(NamedTuple):
    """A workload's name and size, the number of helpers, and the slots of each."""

    workload: str
    tasks: int
    helpers: int
    slots: int


class Times(NamedTuple):
    """Wall-clock time, and the processor time of the leader, all helpers and the whole machine."""

    wall_s: float
    leader_s: float
    helpers_s: float
    machine_s: float


def processor_s(pids: Iterable[int]) -> float:
    """Return the processor time that these processes have used, without their children."""
    times = [psutil.Process(pid).cpu_times() for pid in pids]
    return sum(each.user + each.system for each in times)


def measure(
    work: Callable[[], object], leader_s: Callable[[], float], helpers_s: Callable[[], float]
) -> Times:
    """Call `work`, and return how far each clock has advanced."""

    def read() -> Times:
        machine = resources.machine_counters(Path.cwd())
        return Times(time.monotonic(), leader_s(), helpers_s(), machine.cpu_s - machine.idle_s)

    before = read()
    work()
    return Times(*(end - start for start, end in zip(before, read(), strict=True)))
