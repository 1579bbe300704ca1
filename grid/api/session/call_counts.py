"""Numbers the calls of the running script, task or actor method, so that repeats are detected.

A call to an actor must take effect once, even if its caller is retried. For example, a task calls
`counter.add(1)` and then loses its machine. Its next attempt makes the same call, again as its call
number 0, so the leader knows that this is a duplicate. A nested task is identified in the same way,
by the position of its stage among its caller's stages. See docs/design/actors.md.
"""

from __future__ import annotations

import threading


class Caller:
    """The counts of the code that this process is running."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self.begin(-1)

    def begin(self, call: int) -> None:
        """Begin to count for a new task, or for the method of an actor's call number `call`."""
        self.call = call
        self.stages = 0
        """The number of stages that the caller has opened."""
        self.calls = 0
        """The number of calls that the caller has made to actors. Making an actor counts too."""
        self.loop_start = 0
        """The value of `calls` at the latest `grid.resume`."""

    def next_call(self) -> int:
        """Count a call, and return its position."""
        with self._lock:
            self.calls += 1
            return self.calls - 1
