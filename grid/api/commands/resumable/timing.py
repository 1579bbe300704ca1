"""Chooses the moments at which a running program's folder is copied.

The problem. A program doesn't announce its saves, and a snapshot from the middle of one is useless.
Its logs stay open and grow all the time, and some programs save at every step.

The approach. A save seems to be under way while a file is open for writing, unless that file is a
*log*: one that is open for appending, or that has been open for long and grows slowly. A save may
also consist of several files, with none open in between. The folder must therefore have been still
for a second, apart from its logs. That demand halves with every second of waiting, which finds the
longest gaps of a program that saves often. In the end, a snapshot is taken at any moment.
"""

from __future__ import annotations

import math
import os
import time
from typing import Final

from grid.api.commands.resumable.folder import Changes, ProgramFolder
from grid.platform import holding

STILL_S: Final = 1.0
LOG_S: Final = 12.0
"""A file that has been open for this long is a log, unless it grows fast."""
LOG_GROWTH_BYTES_MAX: Final = 1 << 20
"""A log grows by no more than this between two looks."""
PATIENCE_S: Final = 18.0
"""The longest wait for a quiet moment. A small checkpoint is then still safe within 30 seconds."""
LARGE_PATIENCE_S: Final = 300.0
"""The same while a file grows fast. A snapshot would be costly, and would delay the next one."""


class Timing:
    """Watches one program's folder for a moment that suits a snapshot."""

    def __init__(self, folder: ProgramFolder) -> None:
        self.waits_since_s: float | None = None
        """The time since which changes have been waiting for a snapshot, or None if none are."""
        self.folder = folder
        self._opened_s: dict[str, float] = {}
        """The time since which each file has been seen open for writing, but not for appending."""
        self._sizes: dict[str, int] = {}
        """The size of each changed file at the previous look."""
        self._grows_fast = False

    def is_due(self) -> bool:
        """Look at the folder, and return True if a snapshot should be taken now."""
        folder = self.folder
        found = folder.changes()
        is_quiet = self.is_quiet(found)
        has_closed = any(name not in self._opened_s for name in folder.open_files)
        is_mapped = not found.keys().isdisjoint(holding.mapped(folder.root))
        has_settled = has_closed or (is_quiet and folder.is_unsettled)
        if found == folder.copied and not (has_settled or is_mapped):
            self.waits_since_s = None
            return False
        self.waits_since_s = self.waits_since_s or time.monotonic()
        patience_s = LARGE_PATIENCE_S if self._grows_fast else PATIENCE_S
        return is_quiet or time.monotonic() > self.waits_since_s + patience_s

    def is_quiet(self, found: Changes) -> bool:
        """Return True if no save seems to be under way in a folder with these changes."""
        now_s = time.monotonic()
        writers = holding.writers(self.folder.root)
        sizes = {name: state.size for name, state in found.items() if state}
        self._opened_s = {
            name: self._opened_s.get(name, now_s)
            for name, flags in writers.items()
            if name in sizes and not flags & os.O_APPEND
        }
        self._grows_fast = any(
            sizes[name] > self._sizes.get(name, 0) + LOG_GROWTH_BYTES_MAX for name in self._opened_s
        )
        self._sizes = sizes
        if self._grows_fast or now_s < max(self._opened_s.values(), default=-LOG_S) + LOG_S:
            return False
        changed_ns = 0
        for name, state in found.items():
            old = self.folder.copied.get(name)
            has_grown = state and old and state.inode == old.inode and state.size > old.size
            if state and not has_grown and name not in writers:
                changed_ns = max(changed_ns, state.ctime_ns)
        waited_s = now_s - (self.waits_since_s or now_s)
        return time.time() - changed_ns / 1e9 > STILL_S * math.exp2(-waited_s)
