"""Watches a process's copy of the job's folder for changes, using inotify.

A worker must know which files each task has read or written, and scanning the folder after each
task would be too slow. inotify reports every change, whether it is made by Python, a C library or a
subprocess. Checking for pending events takes half a microsecond, so a worker can afford to check
between tasks. If a task writes out/a.csv, for example, `Watch.take` returns a key "out/a.csv" whose
mask includes MODIFY and CLOSE_WRITE. A *name* is such a path relative to the job's folder.

A user may have only a few inotify queues, so one queue serves several purposes. `take` drains it,
and sorts the events:

    events                                  are watched after    and go to
    changes and reads of the job's files    follow               the result of `take`
    closes of files that were not written   follow               `closed_by_readers`
    listings of the job's folders           follow_listings      `listings`
    opens of the job's files                follow_opens         `opened_names`
    changes in the sandbox's /tmp and home  follow_outside       `elsewhere`, for `private.py`

inotify doesn't say which process caused an event. The peer also *walks* this folder at times, for
example to measure its size, and its reads must not count as the job's. It therefore announces each
walk through a *marker*, a file beside the folder. It touches and locks the marker before the walk,
and closes it afterwards. `listings.walks` holds the markers of the walks in progress.

If inotify is unavailable or runs out of watches, the watcher always reports that anything may have
changed. Its callers then scan the whole folder, which is slower but still correct.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from collections.abc import Iterable
from typing import Final

from grid.api.folders.listings import Listings
from grid.api.folders.open_detector import OpenDetector
from grid.platform.notifications import (
    ATTRIB,
    CLOSE_UNWRITTEN,
    CLOSE_WRITE,
    CREATE,
    DELETE,
    IS_FOLDER,
    MODIFY,
    MOVED,
    OPEN,
    OVERFLOW,
    READ,
    WALK_MARKERS,
    WATCH_ENDED,
    Notifications,
)

READ_FIRST: Final = 1 << 16
"""An extra bit in a file's event mask, which means that the file's first event was a read."""
RESCAN_ALL: Final = ""
"""A special key in the result of `Watch.take`. Its presence means that any file or folder may have
changed, usually because events were missed. The caller must then scan the whole folder.
"""
FINISHED: Final = ATTRIB | CLOSE_WRITE | MOVED | CREATE | DELETE
"""The events of completed changes. Writes to a file that is still open are not included."""
ALL: Final = FINISHED | MODIFY | READ | CLOSE_UNWRITTEN

is_allowed = True
"""False in a worker that must leave the remaining inotify instances to the user."""


def claim_instance(work: str, count_max: int) -> None:
    """Reserve one of the `count_max` inotify instances that workers may use.

    A reservation is a lock on one byte of a file in the folder `work`, and lasts until this process
    exits. If all are taken, `is_allowed` becomes False.
    """
    global is_allowed
    os.makedirs(work, exist_ok=True)
    locks = os.open(f"{work}/.watchers", os.O_WRONLY | os.O_CREAT, 0o600)
    for offset in range(count_max):
        with contextlib.suppress(OSError):
            fcntl.lockf(locks, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
            return
    is_allowed = False


class Watch:
    """Collects the file events below the folder `root`."""

    def __init__(self, root: str, kinds: int = ALL) -> None:
        self._root = root
        self._reported_events = kinds
        """The mask of the inotify events that `take` returns."""
        self._folders: dict[int, str] = {}
        """The relative path of each watched folder below the root, by its watch descriptor."""
        self._outside_folders: dict[int, str] = {}
        """The absolute path of each watched folder outside the root, by its watch descriptor."""
        self._unwatchable: dict[str, bool] = {}
        """The outside folders that could not be watched. They always count as changed, so each
        maps to True, ready to be merged into `elsewhere`.
        """
        self.elsewhere: dict[str, bool] = {}
        """The changed paths in the folders that were passed to `follow_outside`. A value of True
        means that anything below the path may have changed too.
        """
        self.closed_by_readers: set[str] = set()
        """The names that were closed after being open only for reading. inotify reports no read of
        an empty file, so `folder.py` infers such reads from this set. The watcher's user clears it.
        """
        self.opened_names: set[str] = set()
        """The names that were opened after `follow_opens`, or closed by a reader during a walk of
        the peer. `touches.py` marks them as accessed, but they don't count as a task's reads. The
        watcher's user clears this set.
        """
        self.listings = Listings(root)
        self._marker_watches: set[int | None] = set()
        """The watch descriptors of the files by which the peer announces a walk of the folder."""
        self._extra_events = 0
        """The events that are watched only for `listings` and `opened_names`."""
        self._events = Notifications(is_allowed)
        """The inotify queue."""
        self._has_all_watches = True
        self._open_detector = OpenDetector(root)

    def follow(self, names: Iterable[str]) -> None:
        """Start to watch the folders with these names, relative to the root ("" is the root).

        If an existing folder can't be watched, `active` becomes False, and every `take` reports
        `RESCAN_ALL`. The other watches stay in place, because a scan can miss an edit that leaves
        a file's size and modification time unchanged. An event still reveals that edit.
        """
        for name in names:
            path = os.path.join(self._root, name)
            if (
                watch_id := self._events.watch(path, self._reported_events | self._extra_events)
            ) is not None:
                self._folders[watch_id] = name
            elif self.active and os.path.isdir(path):
                self._has_all_watches = False

    def follow_listings(self) -> None:
        """Start to fill `listings`, even if reads are not among the events that `take` returns."""
        if not self._extra_events & READ:
            self._extra_events |= READ
            self.listings = Listings(self._root)
            for name in WALK_MARKERS:
                self._follow_marker(f"{os.path.dirname(self._root)}/{name}")
            self.follow([*self._folders.values()])

    def follow_opens(self) -> None:
        """Start to fill `opened_names`."""
        if not self._extra_events & OPEN:
            self._extra_events |= OPEN
            self.follow([*self._folders.values()])

    def _follow_marker(self, path: str) -> None:
        """Watch a marker file. If it is locked, the peer is already walking the folder."""
        marker = os.open(path, os.O_RDONLY | os.O_CREAT, 0o600)
        self._marker_watches.add(watch_id := self._events.watch(path, ATTRIB | CLOSE_WRITE))
        if watch_id is None:
            # The user's watches are used up, so any listing may be part of an unseen walk. None
            # stands for a walk that never ends.
            self._has_all_watches = False
            self.listings.walks.add(None)
        try:
            fcntl.flock(marker, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            self.listings.walks.add(watch_id)
        finally:
            os.close(marker)

    def follow_outside(self, folder: str) -> None:
        """Start to watch a folder outside the root. Its changes are collected in `elsewhere`."""
        if (watch_id := self._events.watch(folder, FINISHED | MODIFY)) is not None:
            self._outside_folders[watch_id] = folder
        elif os.access(folder, os.R_OK):
            self._unwatchable[folder] = True

    @property
    def active(self) -> bool:
        """True while the kernel reports all events. Otherwise, any file may have changed."""
        return self._has_all_watches and self._events.active

    def quiet(self) -> bool:
        """Return True if it is certain that nothing has changed."""
        has_outside_changes = self.elsewhere or self._unwatchable
        return self._has_all_watches and not has_outside_changes and self._events.quiet()

    def may_have_opened(self) -> bool:
        """Return False if it is certain that no file was opened since the previous call.

        `layers.py` can then skip its slow search for open files. The answer comes from
        `OpenDetector`, and is independent of `opened_names`.
        """
        return not self.active or self._open_detector.may_have_opened(self._folders)

    def take(self) -> dict[str, int]:
        """Return the events since the last `take`. Each key is a path relative to the root, and its
        value is the bitwise OR of that path's event masks.
        """
        has_missed_events = not self.active
        masks: dict[str, int] = {RESCAN_ALL: 0} if has_missed_events else {}
        for watch_id, mask, name in self._events.take():
            if mask & OVERFLOW:
                has_missed_events = True
                masks[RESCAN_ALL] = 0
            elif watch_id in self._marker_watches:
                self._on_marker_event(watch_id, mask)
            elif watch_id in self._outside_folders:
                self._on_outside_event(watch_id, mask, name)
            elif watch_id in self._folders:
                self._on_folder_event(watch_id, mask, name, masks)
        # The batch of events is complete, so add the listings that it shows to `listings.found`.
        self.listings.conclude()
        self.elsewhere |= self._unwatchable
        if has_missed_events:
            self.elsewhere |= dict.fromkeys(self._outside_folders.values(), True)
        return masks

    def _on_marker_event(self, watch_id: int, mask: int) -> None:
        """Track the peer's walks. It touches a marker before a walk, and closes it afterwards."""
        if mask & ATTRIB:
            self.listings.walks.add(watch_id)
        else:
            self.listings.walks.discard(watch_id)

    def _on_outside_event(self, watch_id: int, mask: int, name: str) -> None:
        if mask & WATCH_ENDED:
            del self._outside_folders[watch_id]
        elif name:
            path = f"{self._outside_folders[watch_id]}/{name}"
            is_moved_folder = bool(mask & IS_FOLDER and mask & (MOVED | DELETE))
            self.elsewhere[path] = self.elsewhere.get(path) or is_moved_folder

    def _on_folder_event(self, watch_id: int, mask: int, name: str, masks: dict[str, int]) -> None:
        """Record an event below the root, in `masks` or in one of the sets.

        Here `name` is inotify's: an entry of the watched folder, or "" for that folder itself.
        """
        if mask & WATCH_ENDED:
            del self._folders[watch_id]
            return
        path = f"{self._folders[watch_id]}/{name}".strip("/")
        if mask & ATTRIB and not path:
            # The root's own attributes, such as its permissions, can affect every file.
            masks[RESCAN_ALL] = 0
            return
        if mask & READ:
            self.listings.note_read(path, is_folder=bool(mask & IS_FOLDER))
        # During a walk, the peer may read a file that the task has written, in order to copy it.
        # That must not count as the task's read. READ is therefore dropped from the mask, and a
        # close without a write goes to `opened_names` instead of `closed_by_readers`. `READ_FIRST`
        # may still be set: the peer's read follows the task's write, so it is never a first event.
        peer_is_walking = bool(self.listings.walks)
        is_listing = mask == READ | IS_FOLDER
        if mask & OPEN or (peer_is_walking and mask & CLOSE_UNWRITTEN):
            self.opened_names.add(path)
        elif mask & CLOSE_UNWRITTEN:
            self.closed_by_readers.add(path)
        elif name and mask & self._reported_events and not is_listing:
            masks.setdefault(path, READ_FIRST if mask & READ else 0)
            masks[path] |= mask & ~READ if peer_is_walking else mask
