"""Measures peergrid under plain `python job.py`.

The script then starts a private grid of this one machine, which ends when the script ends.
"""

from __future__ import annotations

import os
import signal
import sys
from typing import Any, ClassVar

from benchmarks.rivals import work
from benchmarks.rivals.engines.base import BYTES, CALLS, GRAPHS, SHAPES, environment, timed_line
from benchmarks.rivals.engines.scripted import Scripted


class Embedded(Scripted):
    """The engine for a private grid. It stores nothing durably, since it ends with the script."""

    name = "embedded"
    rows: ClassVar[frozenset[str]] = (
        CALLS | SHAPES | GRAPHS | BYTES | {"words", "cold", "killed", "tasks"}
    )

    def command(self, options: list[str]) -> tuple[list[str], dict[str, str]]:
        return [sys.executable], {**environment(), "GRID_SLOTS": str(self.workers)}

    def kill_worker(self, pid: int) -> None:
        os.kill(pid, signal.SIGKILL)

    def grid_cold(self) -> work.Values:
        """Measure the time from the start of Python to the first result."""
        command, env = self.cold()
        return {"s": timed_line(command, "first", env, self.folder.name)}

    def grid_words(self, **params: Any) -> work.Values:
        """Count words through `grid.files`, which reads the files in place on a private grid."""
        return self.script("words", {**params, "files": True})
