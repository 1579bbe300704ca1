"""Tells a script cheaply that no file in its folder has been opened since it last asked.

Before each call to the grid, `layers.py` looks for open files, because a write to a memory-mapped
file causes no inotify event. That search is slow compared with a trivial call, and need not be
repeated until another file is opened. The detector has an inotify queue of its own, so that a flood
of opens can't overflow the queue in which `watcher.py` receives changes.
"""

from __future__ import annotations

import os
from typing import Final

from grid.platform.notifications import OPEN, Notifications

UNWATCHED_CALLS: Final = 200
"""Watching starts only after this many calls. A second queue of events delays the process's exit by
about 10 ms, which only a long loop of calls wins back.
"""
FOLDERS_MAX: Final = 256
"""A tree with more folders is not watched, because a user's watches are limited."""


class OpenDetector:
    """Detects that files below the folder `root` are opened."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._calls = 0
        self._queue: Notifications | None = None
        self._watched: dict[int, str] = {}

    def may_have_opened(self, folders: dict[int, str]) -> bool:
        """Return False if it is certain that no file was opened since the previous call.

        `folders` has the relative path of each folder, by its watch descriptor in `watcher.py`. A
        folder that was removed and created again has a new descriptor, and so counts as new.
        """
        self._calls += 1
        if self._calls <= UNWATCHED_CALLS or len(folders) > FOLDERS_MAX:
            return True
        queue = self._queue = self._queue or Notifications()
        if self._watched != folders:
            # A file in a new folder may have been opened before its watch begins.
            self._watched = dict(folders)
            for name in self._watched.values():
                if queue.watch(os.path.join(self._root, name), OPEN) is None:
                    queue.close()
            return True
        if not queue.active:
            return True
        if queue.quiet():
            return False
        # Drain the queue, so that the next call sees only later opens.
        events = list(queue.take())
        return bool(events)
