"""Remembers the hashes of the user's files, so that an unchanged file need not be read again.

A record holds the hash of one file, or of several files that were concatenated into a pack. As in
Git's index, a file counts as unchanged while its inode, size, mtime and ctime are the same.

File systems advance their clocks in ticks. If a file is changed, read, and changed again within one
tick, its times don't reveal the second change. Git calls such a file "racily clean". A hash is
therefore recorded only if the reading began after the tick of the file's last change.

`lookup` and `store` keep other results that are costly to compute, such as a module's analysis.

The records are in an SQLite database in the user's cache folder, which any number of commands may
use at once. A missing, damaged or unwritable database only costs time, and never raises an error.
"""

from __future__ import annotations

import os
import sqlite3
import struct
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import platformdirs
from blake3 import blake3

TICK_NS: Final = 50_000_000
"""A bound on the tick of a file system whose times have fractions. Linux's is up to 10 ms."""
COARSE_TICK_NS: Final = 2_000_000_000 + TICK_NS
"""The same bound for a file system that stores whole seconds. FAT stores only even ones."""
RECORDS_MAX: Final = 1 << 22
"""The number of latest records that are kept. They cover two of the largest data sets."""
UNSAVED_MAX: Final = 10_000
"""The number of records that are written in one transaction, during which other commands wait."""


class FileState(NamedTuple):
    """The parts of a file's status that change whenever the file does."""

    device: int
    inode: int
    size: int
    mtime_ns: int
    ctime_ns: int
    mode: int

    @classmethod
    def of(cls, status: os.stat_result) -> FileState:
        """Return the state in a result of `os.stat`."""
        times = status.st_mtime_ns, status.st_ctime_ns
        return cls(status.st_dev, status.st_ino, status.st_size, *times, status.st_mode)

    def is_settled(self, now_ns: int) -> bool:
        """Return whether any change after the time `now_ns` would give the file another ctime."""
        return self.ctime_ns + (TICK_NS if self.ctime_ns % 10**9 else COARSE_TICK_NS) < now_ns


class HashCache:
    """The user's database of hashes. Use an instance in one thread, and call `close` at the end."""

    def __init__(self) -> None:
        self._path = platformdirs.user_cache_path("peergrid") / "hashes.sqlite"
        self._unsaved: list[tuple[bytes, bytes, bytes]] = []
        self._database: sqlite3.Connection | None = None
        with suppress(OSError, sqlite3.Error):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._database = sqlite3.connect(self._path)
        self._run("PRAGMA synchronous = OFF", ())
        # The column `seal` holds the record's `_checksum`.
        self._run("CREATE TABLE IF NOT EXISTS hashes (files BLOB UNIQUE, blob BLOB, seal BLOB)", ())

    def get(self, states: Sequence[FileState]) -> bytes | None:
        """Return the recorded hash of the files with these states, or None if there is none."""
        return self.lookup(_key(states), _version(states))

    def lookup(self, key: bytes, version: bytes) -> bytes | None:
        """Return the value that was stored under `key`, if it is intact and for this `version`."""
        for blob, checksum in self._run("SELECT blob, seal FROM hashes WHERE files = ?", [key]):
            if isinstance(blob, bytes) and checksum == _checksum(version, blob):
                return blob
        return None

    def put(self, states: Sequence[FileState], blob: bytes, began_ns: int) -> None:
        """Record the hash `blob` of some files, unless one of them is racily clean.

        `states` must have been taken before the files were read. `began_ns` is a result of
        `time.time_ns()` that also precedes the reading.
        """
        if all(state.is_settled(began_ns) for state in states):
            self.store(_key(states), _version(states), blob)

    def store(self, key: bytes, version: bytes, value: bytes) -> None:
        """Record a `value` that was computed from all that `version` describes."""
        self._unsaved.append((key, value, _checksum(version, value)))
        if len(self._unsaved) >= UNSAVED_MAX:
            self._save()

    def close(self) -> None:
        """Save the new records, and close the database."""
        self._save()
        if self._database is not None:
            self._database.close()

    def _save(self) -> None:
        records = self._unsaved
        self._unsaved = []
        if records:
            self._run("REPLACE INTO hashes VALUES (?, ?, ?)", *records)
            delete_oldest = "DELETE FROM hashes WHERE rowid <= (SELECT max(rowid) FROM hashes) - ?"
            self._run(delete_oldest, [RECORDS_MAX])

    def _run(self, statement: str, *parameters: Sequence[object]) -> list[Any]:
        """Run a statement for each tuple of parameters, in one transaction, and return its rows.

        After an error, this instance behaves like an empty cache.
        """
        if (database := self._database) is None:
            return []
        try:
            with database:
                return [row for each in parameters for row in database.execute(statement, each)]
        # A damaged file can also give a message that is no text, or a value of any size.
        except (sqlite3.Error, UnicodeError, MemoryError) as error:
            database.close()
            self._database = None
            # An OperationalError, such as a lock or a full disk, doesn't mean that it is damaged.
            if not isinstance(error, sqlite3.OperationalError):
                with suppress(OSError):
                    self._path.unlink()
            return []


def _key(states: Sequence[FileState]) -> bytes:
    """Return a record's key. It omits the times, so a changed file replaces its old record."""
    return struct.pack(">QQI", states[0].device, states[0].inode, len(states))


def _version(states: Sequence[FileState]) -> bytes:
    return repr([*map(tuple, states)]).encode()


def _checksum(version: bytes, value: bytes) -> bytes:
    """Return a checksum that matches only if neither the version nor the record have changed."""
    return blake3(version + value).digest(16)
