"""This process's own copy of the job's folders, and what has changed in it lately.

The copy may hold a million files, so finding the changes must take time in proportion to the
changes, not to the folder. Only names that the kernel has reported are examined. A folder that
appears had no watch yet, so it is scanned, and watched from then on. The whole copy is scanned only
if events were missed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Final, TypeAlias

from grid.api.folders import changes, opens, watcher
from grid.api.folders.changes import Change, State
from grid.platform.files import open_files
from grid.platform.notifications import CLOSE_WRITE, IS_FOLDER, MODIFY, MOVED

Events: TypeAlias = dict[str, int]
"""As `Watch.take` returns them."""
ARRIVALS_PER_POLL: Final = 1_000
"""An arriving file causes up to four events, and Linux drops those beyond 16,384 unread ones."""


class LocalCopy:
    """The copy below `root`."""

    def __init__(self, root: str, base_snapshot: str, worker: bool) -> None:
        """Make the copy of `picture`. Raises OSError."""
        changes.copy_all(base_snapshot, root)
        self.root = root
        self.base_snapshot = base_snapshot
        self.first = changes.scan(root)
        """As the picture is."""
        self.since_task: Events = {}
        self.since_call: Events = {}
        """What has happened since the last task, or the last call, was seen to."""
        self._worker = worker
        self._arrived = 0
        self.watch = watcher.Watch(root, watcher.ALL if worker else watcher.FINISHED)
        self.quiet = self.watch.quiet
        self.watch.follow(["", *(name for name, state in self.first.items() if state.is_folder)])
        self.settle()

    def settle(self) -> None:
        """Take the folder as it is for what the next task finds."""
        self.watch.take()
        opens.forget()
        self.since_task, self.since_call = {}, {}
        self.since_ns = changes.now_ns()
        """What is changed from now on is changed later."""
        self.arrivals = changes.Arrivals(self.root)

    def poll(self) -> None:
        """Take in what the kernel tells."""
        events = self.watch.take()
        _add(self.since_call, events)
        if self._worker:
            _add(self.since_task, events)

    def arrived(self, count: int) -> None:
        """Keep the kernel's queue of events from overflowing while tasks' files arrive."""
        self._arrived += count
        if self._arrived >= ARRIVALS_PER_POLL and not self._worker:
            self._arrived = 0
            with self.arrivals.lock:
                self.poll()

    def path(self, name: str) -> str:
        """Return the path of what has this name below `root`."""
        return os.path.join(self.root, name)

    def changed(self, events: Events, before: dict[str, State]) -> dict[str, State | None]:
        """What is not as it was, by name, folders before what is in them; None: it is gone."""
        if watcher.FOLDERS in events:
            now = self._scan("")
            names: Iterable[str] = now.keys() | before.keys()
        else:
            now = self._examine(events)
            names = {*events, *now, *_in_moved_folders(events, before)}
        written = CLOSE_WRITE | (MODIFY if self._worker else 0)
        return {
            name: now.get(name)
            for name in sorted(names)
            if now.get(name) != before.get(name)
            or (name in now and events.get(name, 0) & written == written)
        }

    def _examine(self, events: Events) -> dict[str, State]:
        """Return the states of these names, and of everything in the folders among them."""
        now: dict[str, State] = {}
        scanned: set[str] = set()
        for name in sorted(events):
            # The scan has the last word on a folder's contents: a link may have taken its place.
            if os.path.basename(name) == changes.CACHE_FOLDER or (
                scanned and _lies_in(name, scanned)
            ):
                continue
            state = changes.state_of(self.path(name))
            if state is not None:
                now[name] = state
            if events[name] & IS_FOLDER and events[name] & watcher.FINISHED:
                scanned.add(name)
                if state is not None and state.is_folder:
                    now |= self._scan(name)
        return now

    def _scan(self, below: str) -> dict[str, State]:
        """Scan a folder. Each watch is set before the listing, so that no new file escapes both."""
        return changes.scan(self.root, below, lambda folder: self.watch.follow([folder]))


def _in_moved_folders(events: Events, before: dict[str, State]) -> list[str]:
    """Return the former contents of folders that were renamed: they have no events of their own."""
    moved = {
        name
        for name, kinds in events.items()
        if kinds & MOVED and name in before and before[name].is_folder
    }
    return [name for name in before if _lies_in(name, moved)] if moved else []


def _lies_in(name: str, folders: set[str]) -> bool:
    while name := name.rpartition("/")[0]:
        if name in folders:
            return True
    return False


def removals(changed: dict[str, State | None], before: dict[str, State]) -> list[Change]:
    """Return what was removed, content before its folder. A folder may have made way for a file."""
    return [
        Change(name, changes.REMOVED)
        for name, state in reversed(changed.items())
        if name in before and (state is None or replaces_folder(before[name], state))
    ]


def replaces_folder(old: State, state: State) -> bool:
    return old.is_folder and not state.is_folder


def _add(events: Events, later: Events) -> None:
    for name, kinds in later.items():
        events[name] = events[name] | kinds & ~watcher.READ_FIRST if name in events else kinds


def open_inodes(root: str, *modes: int) -> dict[int, str]:
    """Return the files below `root` that this process has open for writing, or in these modes."""
    modes = modes or (os.O_WRONLY, os.O_RDWR)
    return {
        inode: os.path.relpath(path, root)
        for path, inode, mode in open_files(root)
        if mode in modes
    }
