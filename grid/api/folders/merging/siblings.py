"""Warns of stale reads, in which a task uses a file without seeing another task's change to it.

In a plain loop, each task would see the changes of those before it. On the grid, a task sees the
folder as it was when the task was submitted. Tasks that share a journal, or that read each other's
output, therefore compute something else without any error. Only the caller can notice that. Each
result tells it which files the task has read, missed or listed (see `lookups.py`), and which it has
changed. Results arrive in any order, so the check is made for whichever of the two comes second.

A *call* is one map or submit. A task's `Key` is (the call's number, the task's index in it). Uses
are recorded under a *place*: a file's name, a folder's name with a final slash, or `ANY_FILE`.

For example, the result of task (5, 0) creates `out/a.csv`. The task is recorded as a writer of the
places "out/a.csv" and "out/", with a number that is above those of all calls so far, say 7. Any
other task of the calls 5 and 6 that has listed "out/*" now causes a warning. A task of call 8
doesn't, because that call was made after the file had arrived.

Tasks that run in parallel race at home too, so they only get a warning. Commands under `--jobs 1`
don't race, and such a command fails if it has missed an earlier one's change.
"""

from __future__ import annotations

import itertools
import os
import pickle
from collections.abc import Callable, Iterable
from fnmatch import fnmatchcase
from typing import Final, NamedTuple

from grid.api.errors import tell
from grid.api.folders.changes import Key

BUCKETS: Final = 1 << 16
BUCKET_NAMES_MAX: Final = 64
"""The number of buckets in a `_Uses` table, and of places in each. No bucket is likely to overflow
before the table has over 2 million places.
"""
USES_MAX: Final = 4
"""The number of recent readers, and of recent writers, that are remembered for each place."""
TOLD_MAX: Final = 3
"""The number of files that get a warning."""

ANY_FILE: Final = ""
"""Stands for all existing files, if it is unknown which of them a program has read."""

calls = itertools.count()
"""The counter that numbers this process's calls. Tasks' changes are merged in this order."""
are_unreported = False
"""Set from outside if results don't list their tasks' reads, as with `--verify`. Nothing can be
checked then. The first changed file causes a warning about that, and clears this flag.
"""


class _Use(NamedTuple):
    key: Key
    name: str
    """The file's name. For a reader of a folder, it is a pattern."""
    seen_from: int = 0
    """If the task wrote the file, this is the number of the first call that sees the change."""


class _Uses:
    """A hash table of the latest uses of each file or folder.

    A job may use millions of files, so each bucket is kept as a pickled dictionary. A use then
    takes about 30 bytes besides its name, instead of several hundred.
    """

    def __init__(self) -> None:
        self._buckets: dict[int, bytearray] = {}
        self.complete_from = 0
        """A full bucket forgets uses. Only calls with at least this number began after the last
        such loss, and so can be checked completely.
        """

    def get(self, place: str) -> Iterable[_Use]:
        return map(_Use._make, self._bucket(place).get(place, ()))

    def add(self, place: str, use: _Use) -> None:
        bucket = self._bucket(place)
        # An earlier use with the same key and name is replaced. Inserting the place anew moves it
        # to the end, so a full bucket drops the place that was used least recently.
        uses = [each for each in bucket.pop(place, ()) if each[:2] != use[:2]]
        bucket[place] = [*uses[1 - USES_MAX :], tuple(use)]
        if len(bucket) > BUCKET_NAMES_MAX:
            del bucket[next(iter(bucket))]
            self.complete_from = next(calls)
        # `dumps` shrinks a larger buffer, so keeping its result would fragment the heap.
        self._buckets[hash(place) % BUCKETS] = bytearray(pickle.dumps(bucket))

    def _bucket(self, place: str) -> dict[str, list[tuple[object, ...]]]:
        data = self._buckets.get(hash(place) % BUCKETS)
        return pickle.loads(data) if data else {}


class Siblings:
    """The recent readers and writers of each file. `shown` makes a name fit for a message."""

    def __init__(self, shown: Callable[[str], str]) -> None:
        self._shown = shown
        self._readers = _Uses()
        self._writers = _Uses()
        """The keys of both tables are files' names, and folders' names with a final slash."""
        self._warned_places: set[str] = set()
        """The places that have had their warning."""
        self._is_incomplete = False
        self.is_log: Callable[[str, Key], bool] = lambda name, key: False
        """A function that returns True if the grid itself has written a file for a task, such as a
        command's log. Such a file causes a warning only if a task reads it by name.
        """
        self.missed: list[str] | None = None
        """If this is a list, the tasks run one after another, and their results arrive in order. It
        gets the name of each file whose change a task has missed.
        """

    def writers(self, name: str) -> list[int]:
        """Return the indexes of the tasks that have most recently changed a file."""
        return [use.key[1] for use in self._writers.get(name)]

    def read(self, name: str, key: Key) -> None:
        """Record that a task has read a file, or has looked for it in vain."""
        self._add_reader(name, _Use(key, name))

    def listed(self, pattern: str, key: Key) -> None:
        """Record that a task has listed the entries of one folder that match a pattern."""
        self._add_reader(f"{os.path.dirname(pattern)}/", _Use(key, pattern))

    def changed(self, name: str, key: Key, is_new: bool) -> None:
        """Record that a task's change to a file is being applied."""
        global are_unreported
        if are_unreported:
            are_unreported = False
            tell(
                "with --verify, the grid can't warn of a task that reads what other tasks of its "
                f"map write, such as {self._shown(name)!r}: read such files only in a later call"
            )
        # Taking a number from `calls` gives one above all calls so far, and below all later ones.
        writer = _Use(key, name, next(calls))
        # A new file concerns the tasks that listed its folder. A change to an existing file
        # concerns those that may have read any file.
        group = f"{os.path.dirname(name)}/" if is_new else ANY_FILE
        for place in (name, group):
            self._writers.add(place, writer)
            for reader in self._look_up(self._readers, place, key):
                self._check(reader, writer, place)

    def _add_reader(self, place: str, reader: _Use) -> None:
        self._readers.add(place, reader)
        for writer in self._look_up(self._writers, place, reader.key):
            self._check(reader, writer, place)

    def _look_up(self, table: _Uses, place: str, key: Key) -> Iterable[_Use]:
        """Return the uses to compare with that of task `key`. Warn once if some may be missing."""
        if key[0] < table.complete_from and not self._is_incomplete:
            self._is_incomplete = True
            tell(
                "the tasks have used too many files for the grid to check all of them. A task that "
                "reads what other tasks of its map write may get no warning: read such files only "
                "in a later call"
            )
        return table.get(place)

    def _check(self, reader: _Use, writer: _Use, place: str) -> None:
        """Warn if the reader's task ran without seeing the change by the writer's task.

        That is so if the reader belongs to the writer's call, or to a later call that was made
        before the change arrived. `place` is the key under which both were recorded.
        """
        is_unseen = writer.key != reader.key and writer.key[0] <= reader.key[0] < writer.seen_from
        if not is_unseen or (place != writer.name and self.is_log(writer.name, writer.key)):
            return
        if self.missed is not None:
            if reader.key < writer.key:
                return
            # Programs list their working folder for many reasons, such as a shell's `*.csv`.
            is_vague = self._shown(reader.name) == "*" or place == ANY_FILE
            if not is_vague and (place == writer.name or fnmatchcase(writer.name, reader.name)):
                self.missed.append(writer.name)
                return
        if place in self._warned_places or len(self._warned_places) >= TOLD_MAX:
            return
        name = self._shown(writer.name)
        if place == ANY_FILE:
            what = f"may have read files that other tasks changed, like {name!r}"
        elif not place.endswith("/"):
            what = f"read or looked for {name!r} while other tasks changed that file"
        elif fnmatchcase(writer.name, reader.name):
            what = f"listed {self._shown(place)!r} while other tasks wrote {name!r}"
        else:
            return
        self._warned_places.add(place)
        tell(
            f"a task {what}, and did not see their changes. Tasks see the files as they were when "
            "the tasks were submitted: pass the data in results, or read it in a later call"
        )
