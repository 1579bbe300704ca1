"""This process's own copy of the job's folders, and what has changed in it lately."""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TypeAlias

from grid.api.folders import changes, opens, watch
from grid.api.folders.changes import Change, State
from grid.platform.files import open_files
from grid.platform.notifications import CLOSE_WRITE, MODIFY

Events: TypeAlias = dict[str, int]
"""As `Watch.take` returns them."""


class LocalCopy:
    """The copy below `root`."""

    def __init__(self, root: str, picture: str, worker: bool) -> None:
        """Make the copy of `picture`. Raises OSError."""
        changes.copy_all(picture, root)
        self.root = root
        self.picture = picture
        self.first = changes.scan(root)
        """As the picture is."""
        self.since_task: Events = {}
        self.since_call: Events = {}
        """What has happened since the last task, or the last call, was seen to."""
        self._worker = worker
        self.watch = watch.Watch(root, watch.ALL if worker else watch.FINISHED)
        self.quiet = self.watch.quiet
        self.follow(self.first)
        self.settle()

    def settle(self) -> None:
        """Take the folder as it is for what the next task finds."""
        self.watch.take()
        opens.forget()
        self.since_task = self.since_call = {}
        self.since_ns = changes.now_ns()
        """What is changed from now on is changed later."""
        self.arrivals = changes.Arrivals(self.root)

    def follow(self, states: dict[str, State]) -> None:
        """Watch the folders among these, too."""
        self.watch.follow(["", *(name for name, state in states.items() if state.is_folder)])

    def look(self) -> None:
        """Take in what the kernel tells."""
        events = self.watch.take()
        self.since_call = _together(self.since_call, events)
        if self._worker:
            self.since_task = _together(self.since_task, events)
        if watch.FOLDERS in events:
            self.follow(changes.scan(self.root))

    def path(self, name: str) -> str:
        """Return the path of what has this name below `root`."""
        return os.path.join(self.root, name)

    def changed(self, events: Events, before: dict[str, State]) -> dict[str, State | None]:
        """What is not as it was, by name, folders before what is in them; None: it is gone."""
        if watch.FOLDERS in events:
            now = changes.scan(self.root)
            names: Iterable[str] = now.keys() | before.keys()
        else:
            now = {name: state for name in events if (state := changes.state_of(self.path(name))) is not None}
            names = events
        written = CLOSE_WRITE | (MODIFY if self._worker else 0)
        return {
            name: now.get(name)
            for name in sorted(names)
            if now.get(name) != before.get(name) or (name in now and events.get(name, 0) & written == written)
        }


def removals(changed: dict[str, State | None], before: dict[str, State]) -> list[Change]:
    """Return what was removed, content before its folder. A folder may have made way for a file."""
    return [
        Change(name, changes.GONE)
        for name, state in reversed(changed.items())
        if name in before and (state is None or no_folder_now(before[name], state))
    ]


def no_folder_now(old: State, state: State) -> bool:
    return old.is_folder and not state.is_folder


def _together(one: Events, other: Events) -> Events:
    later = {name: one[name] | kinds & ~watch.READ_FIRST if name in one else kinds for name, kinds in other.items()}
    return {**one, **later} if later else one


def open_inodes(root: str, *modes: int) -> dict[int, str]:
    """Return the files below `root` that this process has open for writing, or in these modes."""
    modes = modes or (os.O_WRONLY, os.O_RDWR)
    return {inode: os.path.relpath(path, root) for path, inode, mode in open_files(root) if mode in modes}
