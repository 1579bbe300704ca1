"""Remembers the machines' processor load while the view is open, and draws it as graphs."""

from __future__ import annotations

from collections import deque
from statistics import fmean
from typing import Final

from cli.display.text import Lines
from grid.ipc.answers.watching import MachineLoad

SAMPLES_MAX: Final = 150
"""The length of a history, which is five minutes at one sample in two seconds."""
LEVELS: Final = " ▁▂▃▄▅▆▇█"
ALL: Final = ""
"""The key under which the mean of all machines is kept."""
LEGEND: Final = " processor load (green: grid, yellow: owners) "

Sample = tuple[float, ...]
"""The busy share of a machine's processors, and the grid's part of it."""


class History:
    """The recent samples of each machine."""

    def __init__(self) -> None:
        self._samples: dict[str, deque[Sample]] = {}

    def add(self, loads: dict[str, MachineLoad]) -> None:
        """Record one sample for each machine, and forget those that have reported none."""
        new_samples: dict[str, Sample] = {
            peer: (load.cpu, load.grid_cpu or 0) for peer, load in loads.items()
        }
        if new_samples:
            new_samples[ALL] = _mean([*new_samples.values()])
        self._samples = {
            peer: self._samples.get(peer, deque(maxlen=SAMPLES_MAX)) for peer in new_samples
        }
        for peer, sample in new_samples.items():
            self._samples[peer].append(sample)

    def graph(self, peer: str, width: int, height: int = 1) -> Lines:
        """Draw all of a machine's samples, the newest on the right. The full height is 100 %.

        Each column is a bar for the mean of one or more samples. A character shows its part of the
        bar in eighths. With a height of 2, a load of 75 % is a full block below a half block. A
        character is green if most of its filled part is the grid's load, and otherwise yellow.
        """
        samples = [*self._samples.get(peer, ())]
        columns = min(width, len(samples))
        lines: Lines = [[(" " * (width - columns), "")] for _ in range(height)]
        for column in range(columns):
            start, end = (len(samples) * edge // columns for edge in (column, column + 1))
            busy_share, grid_share = _mean(samples[start:end])
            for row, line in enumerate(reversed(lines)):
                filled = min(max(busy_share * height - row, 0), 1)
                # The bottom row is never blank, so that an idle machine differs from a silent one.
                level = max(round(8 * filled), row == 0)
                is_grid = grid_share * height - row >= filled / 2
                line.append((LEVELS[level], "green" if is_grid else "yellow"))
        return lines


def _mean(samples: list[Sample]) -> Sample:
    return tuple(map(fmean, zip(*samples, strict=True)))
