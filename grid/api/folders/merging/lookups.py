"""Tells a task's caller which files the task has read, missed and listed.

Only the caller can tell whether a task saw what it would have seen in a plain loop:

- It knows which files other tasks have changed meanwhile (`siblings.py`).
- After `grid.connect`, it works in the user's own folder, of which the tasks have nothing.
- It knows its own temporary files (`temporary.py`).

A worker therefore attaches *notes* to its results. Earlier releases know no such change, and may
lead the same job. A note therefore travels as printed text that is empty, which they ignore.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Iterable, Iterator
from typing import Final

from grid.api.folders import opens, outside_writes, unsent_messages
from grid.api.folders.changes import PRINTED, Change, Key
from grid.api.folders.merging import siblings, temporary
from grid.api.folders.merging.arrivals import Arrivals
from grid.ipc import patterns
from grid.platform import open_log

READ, MISSED, LISTED, TEMPORARY, READ_ANY, MISSED_ANY = range(1, 7)
"""The kinds of note. The text of a `TEMPORARY` note is a report of `temporary.Entries`, and that of
a `LISTED` note is a pattern. `READ_ANY` and `MISSED_ANY` have no text. They say that a task has run
a program on a machine without inotify, or without a seccomp filter. The other texts are names in
the job's folder.
"""
NOTES_MAX: Final = 10_000
"""The maximum number of notes on one bundle of tasks."""
TOLD_MAX: Final = 5
"""The number of files about which a connected process warns."""

_told: set[str] = set()


def note(kind: int, text: str) -> Change:
    return Change("", PRINTED, kind, before=os.fsencode(text))


def is_note(change: Change) -> bool:
    return change.kind == PRINTED and bool(change.mode)


def in_vain() -> Iterator[tuple[int, str]]:
    """Yield `MISSED` with each path that `opens` has seen missing, and `LISTED` with each pattern.

    Many programs look for a file only in order to create or remove it. Such a file therefore counts
    only if there was an attempt to read it.
    """
    for kind, path in list(opens.seen):
        if kind == open_log.SOUGHT:
            if (open_log.REMOVED, path) not in opens.seen and not os.access(path, os.F_OK):
                yield MISSED, path
        elif kind == open_log.UNREAD:
            yield MISSED, path
        elif kind == open_log.LISTED:
            yield LISTED, f"{glob.escape(path)}/*"
        elif kind == open_log.MATCHED:
            yield LISTED, path


def receive(notes: Iterable[Change], key: Key, arrivals: Arrivals) -> None:
    """Check the notes of the task at position `key`. Call this before its changes are applied."""
    for each in notes:
        text = os.fsdecode(each.before)
        name = text.removeprefix(arrivals.below)
        is_inside = text.startswith(arrivals.below) and ".." not in name.split("/")
        with arrivals.lock:
            if each.mode == TEMPORARY:
                temporary.check(text)
            elif each.mode == READ_ANY:
                arrivals.siblings.read(siblings.ANY_FILE, key)
            elif each.mode == MISSED_ANY:
                arrivals.siblings.read(siblings.ANY_NEW_FILE, key)
            elif is_inside and not name.startswith("/") and "\0" not in name:
                use = arrivals.siblings.listed if each.mode == LISTED else arrivals.siblings.read
                use(name, key)
                if each.mode != READ:
                    arrivals.check_miss(name, each.mode == LISTED, key)


def check_own_folder(arrivals: Arrivals, name: str, is_pattern: bool, key: Key) -> None:
    """Warn if the user's folder has a file that a task of `grid.connect` has failed to find."""
    if len(_told) >= TOLD_MAX:
        return
    pattern = name if is_pattern else glob.escape(name)
    found = glob.iglob(pattern, root_dir=arrivals.root, recursive=True)
    # The user's modules are the only files that such a job gets.
    missed = next((each for each in found if not each.endswith((".py", "__pycache__"))), None)
    folder = patterns.split(pattern)[0]
    if missed is not None and folder not in _told:
        _told.add(folder)
        text = unsent_messages.missed_in_session(arrivals.shown(missed))
        outside_writes.current.warn(text)
