"""Flushes the files that a task has written to but not closed.

A normal Python program flushes its open files when it exits, so scripts often omit `close`. A
worker process, however, does not exit after a task. It collects the files that the task wrote and
sends them with the task's result. Buffered data would be missing from those files, so the worker
flushes them first.
"""

from __future__ import annotations

import contextlib
import os
import weakref
from collections.abc import Callable
from typing import IO, Any, Final

from grid.api.folders import observer, outside_writes

PATHS_MAX: Final = 100_000
"""The number of paths that are remembered for one task. Each checkpoint looks at all of them."""


class OpenFiles:
    """The files that were opened for writing since `watch` was called."""

    def __init__(self) -> None:
        self.files: weakref.WeakSet[IO[Any]] = weakref.WeakSet()
        """The files that may still be open. The set is usually empty, so callers can save time by
        checking it before they call `flush`.
        """
        self.running: Callable[[], object] = lambda: None
        """A function that identifies the running task. `tasks.py` assigns it once the session
        exists, because watching begins before that.
        """
        self.spool = "\0"
        """The folder with the grid's own files, which `of_task` leaves out."""
        self._task: object = None
        self._paths: dict[str, bool] = {}

    def of_task(self) -> dict[str, bool]:
        """Return the paths that the running task has opened for writing. The value is True if the
        task has emptied the file. The dictionary is updated while the task runs.
        """
        if self._task != (task := self.running()):
            self._task = task
            self._paths = {}
        return self._paths

    def watch(self) -> None:
        """Start to record the files that this process opens for writing."""
        observer.subscribe(observer.Action.OPEN, after=self._opened)

    def _opened(self, event: observer.Event) -> None:
        call = event.call
        path = event.path
        if call.error is None and event.flags & os.O_ACCMODE:
            self.files.add(call.result)
            outside_writes.current.note(path)
            paths = self.of_task()
            if path and len(paths) < PATHS_MAX and not path.startswith(self.spool):
                paths[path] = paths.get(path) or bool(event.flags & os.O_TRUNC)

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
