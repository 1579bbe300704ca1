"""Files that a task writes to and leaves open.

Python writes out what they have buffered when its process ends. A worker ends when nobody collects
its files any more, so they are flushed after each task.
"""

from __future__ import annotations

import contextlib
import weakref
from typing import IO, Any, Final

from grid.api import patches
from grid.api.folders import outside_writes

_READING: Final = ("r", "rb", "rt")


class OpenFiles:
    """Those that were opened for writing since `watch` was called, and may be open still."""

    def __init__(self) -> None:
        self.files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        """Look here first: mostly there are none, and there is nothing to flush."""

    def watch(self) -> None:
        """Note each file that this process opens from now on."""
        patches.observe("builtins.open", after=self._opened)

    def _opened(self, call: patches.Call) -> None:
        if call.error is None and call.argument(1, "mode", "r") not in _READING:
            self.files.add(call.result)
            outside_writes.current.note(call.path("file"))

    def flush(self) -> None:
        """Write out what is buffered. What a file can't take is its task's to find out, at
        close.
        """
        for stream in list(self.files):
            if stream.closed:
                self.files.discard(stream)
            else:
                with contextlib.suppress(OSError, ValueError):
                    stream.flush()
