"""Makes a consistent, self-contained copy of each SQLite database among a job's files.

SQLite keeps part of a database's state in a log beside it. NAME-wal holds committed transactions,
and NAME-journal undoes an unfinished one. The main file alone may thus lack rows or be corrupt.
Sending the log too would not be enough: another program may write between our reads of the two
files, and they may reach a worker by different routes.

A database that has a log is therefore replaced by a copy with exactly its committed rows, and its
auxiliary files are not sent. Copying never changes or creates a file beside the original.
"""

from __future__ import annotations

import functools
import os
import shutil
import sqlite3
from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.patterns import PACK_BYTES
from grid.ipc.phrases import command
from grid.packing.tarball import BYTES_MAX, FolderSnapshot, first_bytes
from grid.packing.terms import InputPaths, Sizes
from grid.packing.versions import Version, Versions, chunks_of, stamps

FOLDER: Final = "databases"
"""The subfolder of the staging folder that holds the copies."""
LOGS: Final = ("-wal", "-journal")
AUXILIARY: Final = (*LOGS, "-shm")
MAGIC: Final = b"SQLite format 3\0"
LOG_HEADER_BYTES: Final = 32
"""The size of a log's header. It has a random number that changes whenever the log starts over."""
ATTEMPTS_MAX: Final = 5
"""The number of attempts to copy a database that another program keeps locking and changing."""
LOCK_WAIT_S: Final = 0.2
"""The time for which one attempt waits for a writer's lock."""


class Copies:
    """The copies of those files among `paths` that are databases with a log. Raises PackError."""

    def __init__(self, paths: Iterable[str], staging: Path) -> None:
        self._copies: dict[str, str] = {}
        self.superseded: set[str] = set()
        """The absolute paths of the auxiliary files of the copied databases."""
        self.versions: Versions = {}
        """The versions of the originals and their auxiliary files, which no copy's digest fits."""
        candidates_in = functools.cache(_names_with_possible_log)
        for path in dict.fromkeys(paths):
            folder, name = os.path.split(path)
            names = candidates_in(folder)
            # SQLite keeps the log beside the target of a symbolic link.
            if (names is None or name in names) and _has_log(real_path := os.path.realpath(path)):
                copy = staging / FOLDER / str(len(self._copies))
                self.versions |= stamps([path])
                # Even a reader may change the times of the auxiliary files.
                for auxiliary in (path + suffix for suffix in AUXILIARY):
                    with suppress(OSError):
                        self.versions[auxiliary] = Version.of(chunks_of(auxiliary))
                _copy(real_path, copy)
                self._copies[path] = str(copy)
                self.superseded.update(path + suffix for suffix in AUXILIARY)

    def among_inputs(self, files: InputPaths) -> InputPaths:
        """Return a map from names to paths in which the copies replace the originals."""
        return {
            name: self._copies.get(path, path)
            for name, path in files.items()
            if path not in self.superseded
        }

    def into_tarball(self, snapshot: FolderSnapshot) -> Sizes:
        """Replace the originals in a tarball, and return the sizes of those that left it.

        A log can be far larger than its database. If a copy has outgrown the tarball in that way,
        the caller must add the original's path to the input files.
        """
        snapshot.files -= {*map(Path, self.superseded)}
        outgrown = {}
        for path, copy in self._copies.items():
            if Path(path) not in snapshot.files:
                continue
            if (size := os.path.getsize(copy)) > PACK_BYTES:
                snapshot.files.remove(Path(path))
                outgrown[path] = size
            else:
                snapshot.substitutes[snapshot.name(Path(path))] = Path(copy)
        return outgrown


def merge_log(path: str) -> None:
    """Empty a database's log into its main file. Call this before replacing either, at `path`.

    A job has worked on the copy, so its version of one file doesn't match the user's other file.
    SQLite would combine the two without noticing. Raises OSError.
    """
    database = path.removesuffix("-wal")
    if _has_log(database):
        # A database that is damaged or in use is replaced all the same, as any other file is.
        with suppress(sqlite3.Error), closing(sqlite3.connect(database)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")


def is_open(path: str) -> bool:
    """Return whether `path` is part of a database that a program has open with a write-ahead log.

    That program would write its pages over any file that took the database's place.
    """
    database = path.removesuffix("-wal").removesuffix("-shm")
    if not (os.path.exists(f"{database}-wal") and _has_log(database)):
        return False
    merge_log(database)
    # The last connection to close deletes the log.
    return os.path.exists(f"{database}-wal")


def _names_with_possible_log(folder: str) -> set[str] | None:
    """Return the names in a folder that may have a log, or None if the folder can't be listed.

    One listing is much faster than several system calls for each file of a large data set.
    """
    try:
        with os.scandir(folder) as entries:
            return {
                entry.name.rpartition("-")[0] if entry.name.endswith(LOGS) else entry.name
                for entry in entries
                if entry.name.endswith(LOGS) or entry.is_symlink()
            }
    except OSError:
        return None


def _log_headers(path: str) -> list[bytes]:
    return [first_bytes(path + suffix, LOG_HEADER_BYTES) for suffix in LOGS]


def _has_log(path: str) -> bool:
    """Return whether `path` is a database with a log. An empty one may get rows at any moment."""
    return (
        any(os.path.exists(path + log) for log in LOGS) and first_bytes(path, len(MAGIC)) == MAGIC
    )


def _copy(path: str, copy: Path) -> None:
    """Write the committed state of a database to `copy`, with its mode and its last change."""
    try:
        copy.parent.mkdir(parents=True, exist_ok=True)
        if not any(_back_up(path, copy) or _recover(path, copy) for _ in range(ATTEMPTS_MAX)):
            raise PackError(
                f"the database {path} is locked, and changed each time that it was read",
                "submit the job again when nothing writes to that database",
            )
        # A file above the tarball's limit may reach a task as a link into a read-only folder, where
        # SQLite can't create a WAL. Such a copy is therefore taken out of WAL mode.
        if copy.stat().st_size > BYTES_MAX:
            with closing(sqlite3.connect(copy)) as connection:
                connection.execute("PRAGMA journal_mode = DELETE")
        shutil.copystat(path, copy)
        with suppress(FileNotFoundError):
            changed_ns = max(os.stat(each).st_mtime_ns for each in (path, path + "-wal"))
            os.utime(copy, ns=(changed_ns, changed_ns))
    except (OSError, sqlite3.Error) as error:
        raise PackError(
            f"the database {path} can't be copied together with its log: {error}",
            f"check the free space in {copy.parent.parent}, and type: "
            + command("sqlite3", path, "PRAGMA integrity_check"),
        ) from None


def _back_up(path: str, copy: Path) -> bool:
    """Copy a database in one read transaction, which works however busy its writers are.

    Return False if SQLite can't read it without writing, or if a writer has locked it.
    """
    # Without the WAL index, even a read-only connection may create files beside the database.
    if not os.path.exists(path + "-shm"):
        return False
    uri = f"{Path(path).as_uri()}?mode=ro&readonly_shm=1"
    with closing(sqlite3.connect(uri, timeout=LOCK_WAIT_S, uri=True)) as source:
        try:
            # `backup` would wait for a lock without a limit, so the lock is taken first.
            source.execute("BEGIN")
            source.execute("PRAGMA schema_version").fetchall()
        except sqlite3.OperationalError:
            return False
        _remove(copy)
        with closing(sqlite3.connect(copy)) as target:
            source.backup(target)
    return True


def _recover(path: str, copy: Path) -> bool:
    """Copy a database's files, and let SQLite recover the copy as it would after a crash.

    The logs are copied last, so they cover every page that changed while the main file was read.
    That doesn't hold if a log has started over in the meantime, and False is then returned.
    """
    _remove(copy)
    headers = _log_headers(path)
    changed_ns = os.stat(path).st_mtime_ns
    shutil.copyfile(path, copy)
    for suffix in LOGS:
        with suppress(FileNotFoundError):
            shutil.copyfile(path + suffix, f"{copy}{suffix}")
    # A whole transaction may have come and gone, leaving the journal as blank as it was.
    # Without a WAL (`headers[0]`), the main file's mtime must therefore be unchanged too.
    if _log_headers(path) != headers or (
        not headers[0] and os.stat(path).st_mtime_ns != changed_ns
    ):
        return False
    with closing(sqlite3.connect(copy)) as connection:
        connection.execute("PRAGMA schema_version")
        connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return True


def _remove(copy: Path) -> None:
    for suffix in ("", *AUXILIARY):
        Path(f"{copy}{suffix}").unlink(missing_ok=True)
