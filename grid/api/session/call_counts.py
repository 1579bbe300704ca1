"""Counts the calls of the running script, task or method, so that a rerun can be recognised.

A call to an actor takes effect once however often its caller runs. The leader identifies it by its
position among the caller's calls, and a nested task by the position of its stage. See
docs/design/actors.md.
"""

from __future__ import annotations

import threading

from grid.api.errors import GridError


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
        self.known = 0
        """The number of such calls that the leader has from any run of this caller."""

    def check_end(self) -> None:
        """Raise GridError if the caller has returned without repeating all of its earlier calls."""
        if self.calls < self.known:
            raise GridError(
                f"this code ran again, and returned after {self.calls} of the {self.known} calls "
                "to actors that have already taken effect. Code that calls actors must make the "
                "same calls in every run"
            )

    def next_call(self) -> int:
        """Count a call, and return its position."""
        with self._lock:
            self.calls += 1
            return self.calls - 1
