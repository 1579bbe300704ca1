"""Decides for how long a script has been idle, from the processor time of its processes.

A script that waits is rarely quite still. It may look for a file each second, or start `ls` now and
then. We therefore use a leaky bucket: processor time fills it, and it drains at `CORE_SHARE_MAX`.
The script is busy whenever the bucket overflows.

The bucket starts full, and is full again after each overflow. Steady work above the share thus
never counts as idle, but a script that has been quiet may use `BURST_S_MAX` at once.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

CORE_SHARE_MAX: Final = 0.1
"""The part of one core that an idle script may use. That lets it start a program each second."""
BURST_S_MAX: Final = 2.0
"""The processor time that an idle script may use at once, as for a rare but costly check."""


@dataclass(slots=True)
class Idleness:
    """The record of one script's use of the processor."""

    idle_s: float = 0.0
    """The time for which the script had been idle at the last measurement."""
    _level_s: float = BURST_S_MAX
    _last: tuple[float, float] | None = None
    """The time of the last measurement, and the processor time that it found."""

    def measured(self, now_s: float, cpu_s: float) -> None:
        """Record that the script's processes have used `cpu_s` of processor time so far."""
        last_s, last_cpu_s = self._last or (now_s, cpu_s)
        self._last = now_s, cpu_s
        elapsed_s = now_s - last_s
        # The sum falls if a process ends and nobody collects its time.
        used_s = max(0.0, cpu_s - last_cpu_s)
        level_s = self._level_s + used_s - CORE_SHARE_MAX * elapsed_s
        self.idle_s = 0.0 if level_s > BURST_S_MAX else self.idle_s + elapsed_s
        self._level_s = min(max(0.0, level_s), BURST_S_MAX)
