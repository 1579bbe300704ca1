"""Defines the stacks of a job's processes, as `grid stack` and a `TaskTimeout` show them.

A stack has only the user's frames and those of libraries. Its file names don't depend on the
machine, so that the stacks of tasks on different machines can be compared.
"""

from __future__ import annotations

import traceback
from typing import Final

import msgspec

from grid.protocol.reports.trace import Count, Task

MAIN: Final = "MainThread"
"""The name of the thread that runs the script or the task."""


class Frame(msgspec.Struct, array_like=True, frozen=True):
    """One unfinished call. `source` is the text of its line, or "" if that is unknown."""

    file: str
    line: Count
    function: str
    source: str


class Thread(msgspec.Struct, array_like=True):
    """The frames of a thread, with the most recent call last."""

    name: str
    """The thread's name, or "" if that is unknown."""
    frames: tuple[Frame, ...]
    waits_for: str = ""
    """A phrase such as "the results of grid.map", if the last frame waits for the grid."""
    is_cut: bool = False
    """True if the oldest frames are missing, because there were too many."""
    count: Count = 1
    """The number of the process's threads that have these same frames."""

    def lines(self) -> list[str]:
        """Return the frames in the format of a traceback."""
        summary = traceback.StackSummary.from_list(map(msgspec.structs.astuple, self.frames))
        lines = "".join(summary.format()).splitlines()
        if self.is_cut:
            lines.insert(0, "  (earlier calls are left out)")
        if self.waits_for:
            lines.append(f"  waiting for {self.waits_for}")
        return lines or ["  (in a built-in function, or in peergrid's own code)"]

    @property
    def title(self) -> str:
        """A heading for a thread other than the main one."""
        more = f" and {self.count - 1:,} more" if self.count > 1 else ""
        return (f"Thread {self.name}" if self.name else "Another thread") + more


class Process(msgspec.Struct, array_like=True):
    """A process of a command. Its arguments are left out, because they may hold secrets."""

    pid: Count
    name: str
    state: str


class Stack(msgspec.Struct, array_like=True):
    """The threads of one process, with the main thread first."""

    task: Task | None
    """The task that the process is running, or None if it runs the script."""
    threads: list[Thread]
    """This is empty if the process did not answer."""
    processes: list[Process] | None = None
    """In a batch job, the descendants of the process. Other jobs give None."""


def traceback_text(threads: list[Thread], last_line: str) -> str:
    """Return the traceback of a task that was stopped from outside, or "" without `threads`."""
    lines: list[str] = []
    # The main thread comes last, because a long traceback is shortened at its beginning.
    for thread in reversed(threads):
        title = "Traceback" if thread.name == MAIN else thread.title
        lines += [f"{title} (most recent call last):", *thread.lines()]
    return "\n".join([*lines, last_line, ""]) if lines else ""
