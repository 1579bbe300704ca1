"""Tells a task's caller which files the task has read, missed and listed.

A task *misses* a file if it looks for the file and doesn't find it.

Only the caller can tell whether a task saw what it would have seen in a plain loop:

- It knows which files other tasks have changed meanwhile (`siblings.py`).
- After `grid.connect`, it works in the user's own folder, whose data files tasks don't get.

A worker therefore attaches these reads to its results (see `grid.api.folders.effects`).
"""

from __future__ import annotations

import glob
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Final

from grid.api.folders import opens, outside_writes, unsent_messages
from grid.api.folders.changes import Key
from grid.api.folders.effects import Read, Reading
from grid.api.folders.merging import siblings
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.patches import exists
from grid.ipc import patterns
from grid.platform import open_log

READS_MAX: Final = 10_000
"""The maximum number of reads that are reported by name for one task."""
TOLD_MAX: Final = 5
"""The number of files about which a connected process warns."""

_warned_folders: set[str] = set()
"""The folders about which `check_own_folder` has warned."""


def in_vain() -> Iterator[Read]:
    """Yield `MISSED` with each path that `opens` has seen missing, and `LISTED` with each pattern.

    Many programs look for a file only in order to create or remove it. Such a file therefore counts
    only if there was an attempt to read it.
    """
    for kind, path in list(opens.seen):
        # SOUGHT is a failed look-up, and UNREAD a failed attempt to read.
        if kind == open_log.SOUGHT:
            if (open_log.REMOVED, path) not in opens.seen and not exists(path):
                yield Read(Reading.MISSED, path)
        elif kind == open_log.UNREAD:
            yield Read(Reading.MISSED, path)
        elif kind == open_log.LISTED:
            yield Read(Reading.LISTED, f"{glob.escape(path)}/*")
        elif kind == open_log.MATCHED:
            yield Read(Reading.LISTED, path)


def to_report(reads: Iterable[Read], sent: set[Read]) -> list[Read]:
    """Return a task's reads that are not in `sent`, and add them to it.

    If there are too many, `READ_ANY` stands for the first ones, which are those of existing files.
    """
    new_reads = list(filterfalse(sent.__contains__, reads))
    if len(new_reads) > READS_MAX:
        new_reads[:-READS_MAX] = [Read(Reading.READ_ANY)]
    if len(sent) < READS_MAX:
        sent.update(new_reads)
    return new_reads


def receive(reads: Iterable[Read], key: Key, arrivals: Arrivals) -> None:
    """Check the reads of the task at position `key`. Call this before its changes are applied.

    `arrivals` merges tasks' files into the caller's folder. Paths outside that folder are ignored.
    """
    for kind, text in reads:
        name = text.removeprefix(arrivals.below)
        is_inside = text.startswith(arrivals.below) and ".." not in name.split("/")
        is_pattern = kind == Reading.LISTED
        with arrivals.lock:
            if kind == Reading.READ_ANY:
                arrivals.siblings.read(siblings.ANY_FILE, key)
            elif kind == Reading.LOGGED:
                continue
            elif is_inside and name and not name.startswith("/") and "\0" not in name:
                record_use = arrivals.siblings.listed if is_pattern else arrivals.siblings.read
                record_use(name, key)
                if kind != Reading.READ:
                    arrivals.check_miss(name, is_pattern, key)


def check_own_folder(arrivals: Arrivals, name: str, is_pattern: bool, key: Key) -> None:
    """Warn if the user's folder has a file that a task of `grid.connect` has failed to find."""
    if len(_warned_folders) >= TOLD_MAX:
        return
    pattern = name if is_pattern else glob.escape(name)
    matches = glob.iglob(pattern, root_dir=arrivals.root, recursive=True)
    # The user's modules are the only files that such a job gets.
    missed = next((each for each in matches if not each.endswith((".py", "__pycache__"))), None)
    folder = patterns.split(pattern)[0]
    if missed is not None and folder not in _warned_folders:
        _warned_folders.add(folder)
        text = unsent_messages.missed_in_session(arrivals.shown(missed))
        outside_writes.current.warn(text)
