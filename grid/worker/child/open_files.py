"""Flushes the files that a task has written to but not closed.

A normal Python program flushes its open files when it exits, so scripts often omit `close`. A
worker process, however, does not exit after a task. It collects the files that the task wrote and
sends them with the task's result. Buffered data would be missing from those files, so the worker
flushes them first.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import IO, Any, Final

from grid.api import patches
from grid.api.folders import outside_writes

_READING: Final = ("r", "rb", "rt")


class OpenFiles:
    """The files that were opened for writing since `watch` was called."""

    def __init__(self) -> None:
        self.files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        """The files that may still be open. The set is usually empty, so callers can save time by
        checking it before they call `flush`.
        """

    def watch(self) -> None:
        """Start to record the files that this process opens for writing."""
        patches.observe("builtins.open", after=self._opened)

    def _opened(self, call: patches.Call) -> None:
        if call.error is None and call.argument(1, "mode", "r") not in _READING:
            self.files.add(call.result)
            outside_writes.current.note(call.path("file"))

    def flush(self) -> None:
        """Flush all open files.

        Errors are ignored here. A task that closes the file itself will get the error then.
        """
        for stream in list(self.files):
            if stream.closed:
                self.files.discard(stream)
            else:
                with contextlib.suppress(OSError, ValueError):
                    stream.flush()
