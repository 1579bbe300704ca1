"""Tells a task's caller which files the task has read, so that the caller can warn the user.

A task works in its own copy of the job's folder, and may see other files than it would in a plain
loop. Only its *caller*, the script or task that has submitted it, can notice that:

- The caller knows which files other tasks have changed meanwhile (`siblings.py`).
- After `grid.connect`, the caller works in the user's own folder, whose data files tasks don't get.

A worker therefore attaches a list of `Read` records to each result:

    the task ran                            the record
    open("a.csv"), which succeeded          Read(READ, "a.csv")
    open("b.csv"), which found no file      Read(MISSED, "b.csv")
    os.listdir("out")                       Read(LISTED, "out/*")

`in_vain` and `to_report` run in the worker, and build that list. `receive` and `check_own_folder`
run in the caller, and check it.
"""

from __future__ import annotations

import glob
from collections.abc import Iterable, Iterator
from itertools import filterfalse
from typing import Final

from grid.api.errors import GridError
from grid.api.folders import opens, outside_writes, unsent_messages
from grid.api.folders.changes import Key
from grid.api.folders.effects import Read, Reading
from grid.api.folders.merging import siblings
from grid.api.folders.merging.arrivals import Arrivals
from grid.api.patches import exists
from grid.api.pickling.module_origin import is_interactive
from grid.platform import open_log

READS_MAX: Final = 10_000
"""The maximum number of reads that are reported by name for one task."""


def in_vain() -> Iterator[Read]:
    """Yield the running task's look-ups: the files that it didn't find, and its folder listings.

    They come from `opens.seen`, in which hooks on Python's file functions record each use of a file
    as (kind, absolute path). Successful reads are collected elsewhere, in `folder.py`.
    """
    for kind, path in list(opens.seen):
        if kind == open_log.SOUGHT:
            # A test such as `os.path.exists` has found nothing. Many programs test a path only in
            # order to create or remove the file, and that doesn't count as a miss.
            if (open_log.REMOVED, path) not in opens.seen and not exists(path):
                yield Read(Reading.MISSED, path)
        elif kind == open_log.UNREAD:
            # An attempt to read has found nothing, which always counts.
            yield Read(Reading.MISSED, path)
        elif kind == open_log.LISTED:
            yield Read(Reading.LISTED, f"{glob.escape(path)}/*")
        elif kind == open_log.MATCHED:
            # The task has listed the matches of a pattern, so `path` is a pattern already.
            yield Read(Reading.LISTED, path)


def to_report(reads: Iterable[Read], sent: set[Read]) -> list[Read]:
    """Return those of a task's reads that the worker hasn't reported yet, and add them to `sent`.

    Beyond `READS_MAX`, the first reads are replaced by one `READ_ANY`, which means "may have read
    any existing file". Reads of existing files come first in `reads`, so the misses and listings
    are the last to go. `sent` stops growing at about that size too, which only causes repeats.
    """
    new_reads = list(filterfalse(sent.__contains__, reads))
    if len(new_reads) > READS_MAX:
        new_reads[:-READS_MAX] = [Read(Reading.READ_ANY)]
    if len(sent) < READS_MAX:
        sent.update(new_reads)
    return new_reads


def receive(reads: Iterable[Read], key: Key, arrivals: Arrivals) -> None:
    """Check the reads that came with a task's result. Call this before its files are applied.

    `key` identifies the task, as (number of its map or submit, index of the task). `arrivals` is
    the object that merges tasks' files into the caller's folder. Paths outside it are ignored.
    """
    for kind, text in reads:
        # The caller's folder may correspond to a subfolder of the task's, whose name is `below`.
        name = text.removeprefix(arrivals.below)
        is_inside = text.startswith(arrivals.below) and ".." not in name.split("/")
        is_pattern = kind == Reading.LISTED
        with arrivals.lock:
            if kind == Reading.READ_ANY:
                arrivals.siblings.read(siblings.ANY_FILE, key)
            elif kind in (Reading.LOGGED, Reading.LINKED):
                # This record is no read. It is a note about a log file or a hard link.
                continue
            elif is_inside and name and not name.startswith("/") and "\0" not in name:
                record_use = arrivals.siblings.listed if is_pattern else arrivals.siblings.read
                record_use(name, key)
                if kind != Reading.READ:
                    # After `grid.connect`, this calls `check_own_folder`.
                    arrivals.check_miss(name, is_pattern, key)


def check_own_folder(arrivals: Arrivals, name: str, is_pattern: bool, key: Key) -> None:
    """Fail if the user's folder has a file that a task of `grid.connect` has failed to find.

    `name` is the path that the task has missed, or the pattern that it has listed. `key` is unused,
    and is only part of the signature of `Arrivals.check_miss`.
    """
    pattern = name if is_pattern else glob.escape(name)
    matches = glob.iglob(pattern, root_dir=arrivals.root, recursive=True)
    # The user's modules are the only files that such a job gets.
    missed = next((each for each in matches if not each.endswith((".py", "__pycache__"))), None)
    if missed is None:
        return
    text = unsent_messages.missed_in_session(arrivals.shown(missed))
    # In a notebook or the REPL, `fail` would print the error in addition to raising it.
    if is_interactive():
        raise GridError(text)
    outside_writes.current.fail(text)
