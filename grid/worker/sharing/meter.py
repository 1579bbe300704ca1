"""Measures the slots and GPUs that each job's tasks have used on this machine, for `grid usage`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from grid.protocol.resources import Resources
from grid.worker.sharing.turns import Party

GAP_S_MAX: Final = 30.0
"""The longest time that counts between two readings. `Slots` takes one every few seconds, so a
longer gap means that the machine was suspended, or that its processes were stopped.
"""
JOBS_MAX: Final = 10_000
"""The most jobs that are counted between two calls of `Meter.take`. A peer calls it each minute."""


class Meter:
    """The core-seconds and GPU-seconds of each job, since they were last taken."""

    def __init__(self) -> None:
        self._in_use: Mapping[Party, Resources] = {}
        self._read_s = 0.0
        self._used: dict[Party, tuple[float, float]] = {}

    def read(self, now_s: float, in_use: Mapping[Party, Resources]) -> None:
        """Charge for the time since the last reading, and record what running tasks hold now."""
        elapsed_s = min(now_s - self._read_s, GAP_S_MAX)
        for party, held in self._in_use.items():
            if (held.cpus or held.gpus) and (len(self._used) < JOBS_MAX or party in self._used):
                core_s, gpu_s = self._used.get(party, (0.0, 0.0))
                self._used[party] = core_s + held.cpus * elapsed_s, gpu_s + held.gpus * elapsed_s
        self._read_s = now_s
        self._in_use = in_use

    def take(self, now_s: float) -> dict[Party, tuple[float, float]]:
        """Return each job's core-seconds and GPU-seconds up to `now_s`, and start again at zero."""
        self.read(now_s, self._in_use)
        used = self._used
        self._used = {}
        return used
