"""Finds the folders that a job's subprocesses and C code have listed, from inotify's events.

A program that lists a folder depends on which files are in it. The grid needs to know that, for
example to warn that one of those files was not uploaded. inotify reports each listing, but not the
process that made it. A listing therefore counts unless it has one of three other explanations:

- This process's own Python code made it. Such listings are announced with `expect`.
- The peer was walking the folder, for example to measure its size. It holds a marker file open
  meanwhile (see `grid.platform.notifications.WALK_MARKERS`).
- Another Python interpreter was searching for modules. We assume so if the folder contains
  modules, and a `.py` file was read in the same batch of events.

`watcher.py` calls `note_read` for each read event, and `conclude` after each batch.
"""

from __future__ import annotations

import contextlib
from os import listdir  # This is the function without the grid's patches.


class Listings:
    """Collects in `found` the listed folders, as paths relative to `root`."""

    def __init__(self, root: str) -> None:
        self.found: set[str] = set()
        self.possible: set[str] = set()
        """Like `found`, but also with the listings that this process or an import may explain."""
        self.walks: set[int | None] = set()
        """The peer's walks in progress, each identified by the watch on its marker file."""
        self._root = root
        self._new: set[str] = set()
        """The folders that were listed in the current batch of events."""
        self._expected: set[str] = set()
        """The folders whose listings in the current batch don't count."""
        self._has_read_module = False

    def expect(self, path: str) -> None:
        """Ignore the listings of the folder at this absolute path until the next `conclude`."""
        if f"{path}/".startswith(f"{self._root}/"):
            self._expected.add(path[len(self._root) + 1 :])

    def note_read(self, name: str, is_folder: bool) -> None:
        if is_folder and not self.walks:
            self._new.add(name)
        self._has_read_module |= name.endswith(".py")

    def conclude(self) -> None:
        """Add the listings that were noted since the last call to `found`."""
        self.possible |= self._new
        names, self._new, self._expected = self._new - self._expected, set(), set()
        if self._has_read_module:
            # `_has_modules` lists these folders itself, which will show up in the next batch.
            self._expected = names
            self._has_read_module = False
            names = {name for name in names if not self._has_modules(name)}
        self.found |= names

    def _has_modules(self, name: str) -> bool:
        with contextlib.suppress(OSError):
            return any(entry.endswith(".py") for entry in listdir(f"{self._root}/{name}"))
        return False
