"""Records the transfers between the user's folders and jobs, and finds a file's shared version.

The *shared version* of a path is the content that the user's folder and a job last had in common.
It begins as the submitted file, and changes with each upload into a shell and each download.
`cli.comparison` needs it to tell which side has changed the file since.

A job inherits the transfers of its *ancestors*, the jobs that it retries or waits for. But a
retried shell starts from a snapshot, which may be older than the last upload. A shell therefore
counts its transfers in its own folder, so that a snapshot has the counts of its moment. These are
its *receipts*. For example, the receipts {A: 2} of the retry B say that B has the first two uploads
into A, and not the third.

A command can be killed between changing a file and recording that. Each batch of transfers is
therefore recorded before it begins, too, and the next transfer *settles* what became of it (see
`cli.download_plan` and `cli.cut_uploads`). Where that can't be known, the shared version is
`UNKNOWN`, so both sides count as changed, and both versions are kept.

The record is an SQLite database, which any number of commands may use at once. If it is missing or
damaged, no shared version is known, and a download keeps both versions of a file that differs.
"""

from __future__ import annotations

import errno
import os
import sqlite3
import time
import weakref
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import platformdirs

from grid import msgpack
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import Client, ControlError
from grid.ipc.terminal import FINAL_RECEIPT
from grid.packing.versions import Version, Versions, is_at
from grid.protocol.traits import Trait

FILE: Final = "transfers.sqlite"
BYTES_MAX: Final = 1 << 30
"""The older half of the record is dropped at this size, which holds about two million transfers."""
PLANS_MAX: Final = 100
"""The number of folders whose interrupted downloads are remembered. The oldest are dropped."""
ABSENT: Final = Version(-1, b"")
"""The shared version of a removed file. A file that the user puts back there is a new one."""
UNKNOWN: Final = Version(0, b"unknown")
"""The shared version of a file that an interrupted transfer may have changed. No file has it."""
LOCK_WAIT_S: Final = 60.0
ATTEMPTS_MAX: Final = 1_000
"""The number of retries through which a job is traced back to its submission."""
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS transfers
    (path, job, kind, size, digest, result_size, result, number, at_s);
CREATE INDEX IF NOT EXISTS by_path ON transfers (path);
CREATE INDEX IF NOT EXISTS by_job ON transfers (job, kind);
CREATE TABLE IF NOT EXISTS plans (folder PRIMARY KEY, plan);
"""


class Kind(IntEnum):
    """The kinds of transfer. Their numbers are stored."""

    SUBMISSION = 0
    """One row without a path stands for all submitted files. Its `result` has the `Originals`."""
    UPLOAD = 1
    """A file that went into a shell, or with the version `ABSENT` its removal there."""
    EARLY_COPY = 2
    """A download with `grid result --now`."""
    DOWNLOAD = 3
    DESCENDANT = 4
    """A row without a path, whose `result` is the id of a downloaded job with this ancestor."""
    ANNOUNCED = 5
    """An upload that may have begun. Its `result` is the shared version from before."""


class Transfer(NamedTuple):
    """A row of the record. `size` and `digest` are those of the job's version."""

    path: bytes
    job: str
    kind: int
    size: int = -1
    digest: bytes = b""
    result_size: int = -1
    result: bytes = b""
    """The size and digest of the file that a download has left, which may have others' rows too."""
    number: int = 0
    """The receipt of a shell, or the modification time of an early copy."""
    at_s: float = 0.0

    @property
    def version(self) -> Version:
        return Version(self.size, self.digest)

    @property
    def result_version(self) -> Version:
        return Version(self.result_size, self.result)

    def in_doubt(self) -> Transfer:
        """Return the row for a transfer that may or may not have taken place."""
        return Transfer(self.path, self.job, self.kind, *UNKNOWN, *UNKNOWN, self.number, self.at_s)


class Originals(msgspec.Struct):
    """The user's files as they were when a job was packed."""

    folder: str = ""
    sent: Versions = {}
    unsent: Versions = {}
    """The stamps of the nearby files that the job doesn't get."""
    taken_s: float = 0.0
    specs: list[str] = []
    """A shell's `--file` options, which are relative to `folder`."""
    needed: list[str] = []
    """The files that a shell was sent for its command or its options, and not as its project."""
    levels: int = 0
    """The number of folders above `folder` that a shell has too."""
    closed: list[str] = []
    """The folders whose unsent files are missing from `unsent`."""
    program: str = ""
    """The script or command, as remembered answers know it (see `cli.submitting.answers`)."""


class RecordError(OSError):
    """The record can't be read or written, so no transfer may take place."""


class Record:
    """The transfers of all jobs, which a peer's `home` keeps. Without one, they are not stored.

    Changes take effect only with `save`. Reading and saving raise RecordError.
    """

    def __init__(self, home: Path | None = None) -> None:
        self._path: Path | None = None
        if home is not None:
            # A machine that only runs local grids has no home.
            has_home = (home / "machine.json").exists()
            self._path = (home if has_home else platformdirs.user_cache_path("peergrid")) / FILE
        self._added: list[Transfer] = []
        self._withdrawn: list[tuple[bytes, str, int]] = []
        self._plans: dict[bytes, bytes] = {}

    def add_submission(self, job: str, originals: Originals) -> None:
        """Save the files with which a job was submitted, if that is possible."""
        data = zlib.compress(msgpack.Encoder().encode(originals), 1)
        self.add(Transfer(b"", job, Kind.SUBMISSION, result=data))
        # The job is running already. Its download would then keep both versions of each file.
        with suppress(RecordError):
            self.save()

    def add(self, transfer: Transfer) -> None:
        self._added.append(transfer)

    def withdraw(self, announced: Transfer) -> None:
        """Drop the announcement of an upload."""
        self._withdrawn.append(announced[:3])

    def set_plan(self, folder: str, plan: bytes) -> None:
        """Replace the plan of the download into `folder`. An empty plan is dropped."""
        self._plans[os.fsencode(folder)] = plan

    def save(self) -> None:
        """Write all changes to the disk, or else none, and drop old rows if the record is full."""
        added, withdrawn, plans = self._added, self._withdrawn, self._plans
        self._added, self._withdrawn, self._plans = [], [], {}

        def write(database: sqlite3.Connection) -> None:
            with database:
                database.executemany(
                    "DELETE FROM transfers INDEXED BY by_path "
                    "WHERE path = ? AND job = ? AND kind = ?",
                    withdrawn,
                )
                database.executemany("INSERT INTO transfers VALUES (?,?,?,?,?,?,?,?,?)", added)
                database.executemany("REPLACE INTO plans VALUES (?, ?)", plans.items())
                database.execute(
                    "DELETE FROM plans WHERE length(plan) = 0 OR rowid NOT IN "
                    "(SELECT rowid FROM plans ORDER BY rowid DESC LIMIT ?)",
                    [PLANS_MAX],
                )
                # A submission is older than its job's downloads, and so never outlasts them.
                database.execute(
                    "DELETE FROM transfers WHERE rowid < (SELECT (min(rowid) + max(rowid)) / 2 "
                    "FROM transfers WHERE (SELECT (page_count - freelist_count) * page_size FROM "
                    "pragma_page_count, pragma_freelist_count, pragma_page_size) > ?)",
                    [BYTES_MAX],
                )

        if added or withdrawn or plans:
            self._use(write)

    def of_job(self, job: str, kind: Kind) -> list[Transfer]:
        """Return a job's transfers of one kind, oldest first."""
        statement = "SELECT * FROM transfers WHERE job = ? AND kind = ? ORDER BY rowid"
        return [*map(Transfer._make, self._select(statement, job, kind))]

    def of_path(self, path: str) -> list[Transfer]:
        """Return the transfers of all jobs at this absolute path, newest first."""
        statement = "SELECT * FROM transfers WHERE path = ? ORDER BY rowid DESC"
        return [*map(Transfer._make, self._select(statement, os.fsencode(path)))]

    def plans(self) -> dict[str, bytes]:
        """Return the plans of the downloads that are running or were interrupted, by folder."""
        return {os.fsdecode(folder): plan for folder, plan in self._select("SELECT * FROM plans")}

    def _select(self, statement: str, *values: object) -> Any:
        return self._use(lambda database: database.execute(statement, values).fetchall())

    def _use(self, work: Callable[[sqlite3.Connection], Any]) -> Any:
        """Return what `work` returns for the database, which is begun afresh if it is damaged."""
        try:
            try:
                return work(self._database)
            except sqlite3.DatabaseError as error:
                # The subclasses stand for other errors, such as a lock or a full disk.
                if type(error) is not sqlite3.DatabaseError or not self._path:
                    raise
                self._path.unlink(missing_ok=True)
                vars(self).pop("_database", None)
                return work(self._database)
        except (OSError, sqlite3.Error) as error:
            why = getattr(error, "strerror", str(error))
            raise RecordError(errno.EIO, why, str(self._path)) from None

    @cached_property
    def _database(self) -> sqlite3.Connection:
        """The open database, which is closed when this record is no longer used."""
        if self._path:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.touch(0o600)
        database = sqlite3.connect(
            self._path or ":memory:", timeout=LOCK_WAIT_S, check_same_thread=False
        )
        weakref.finalize(self, database.close)
        database.executescript(SCHEMA)
        return database


class History:
    """The transfers that concern the job `job`, which is described by `descriptions[0]`.

    The further descriptions are those of the jobs that it repeats, newest first.
    """

    def __init__(self, record: Record, job: str, descriptions: Sequence[Description] = ()) -> None:
        self.record = record
        self.receipts: Mapping[str, int] = {}
        self.removed: list[str] | None = []
        """The submitted names that the job has removed, or None if there are too many. The caller
        sets these two once it has them.
        """
        self.has_succeeded = any(
            each.state == "finished" and not each.exit_code for each in descriptions[:1]
        )
        self.is_in_place = any(each.in_place for each in descriptions)
        self.is_shell = any(Trait.SHELLS in each.needs for each in descriptions)
        self.job = job
        self.attempts = [job, *(each.reuses for each in descriptions if each.reuses)]
        """The ids of the job, and of those that it retries."""
        dependencies = (earlier.id for each in descriptions for earlier in each.after or ())
        self._ancestors = dict.fromkeys([*self.attempts[1:], *dependencies])
        self._submitted_s = descriptions[-1].submitted_s if descriptions else 0.0
        self.resumed: list[History] = []
        """The failed jobs of commands whose finished items this job has kept, newest first."""

    @classmethod
    def of(cls, home: Path, client: Client, job: str) -> History:
        """Return the history of a job. Raises ControlError if the job can't be described."""
        record = Record(home)
        descriptions = [client.ask(Description, "show", job=job)]
        # A retry has no submission of its own. An earlier attempt may have been forgotten.
        with suppress(ControlError):
            for _ in range(ATTEMPTS_MAX):
                last = descriptions[-1]
                if not last.reuses or record.of_job(last.id, Kind.SUBMISSION):
                    break
                descriptions.append(client.ask(Description, "show", job=last.reuses))
        history = cls(record, job, descriptions)
        last = descriptions[-1]
        with suppress(ControlError):
            while last.reuses and len(history.resumed) < ATTEMPTS_MAX:
                last = client.ask(Description, "show", job=last.reuses)
                earlier = cls(record, last.id, [last])
                if earlier.has_succeeded or Trait.COMMANDS not in last.needs:
                    break
                history.resumed.append(earlier)
        return history

    @property
    def receipt(self) -> int:
        """The number of uploads that this attempt of a shell is known to have had."""
        return self.receipts.get(self.job, 0)

    @cached_property
    def originals(self) -> Originals:
        """The submitted files, of which nothing is known if another machine has sent them."""
        for job in self.attempts:
            for row in self.record.of_job(job, Kind.SUBMISSION):
                with suppress(zlib.error, msgspec.DecodeError):
                    return msgpack.Decoder[Originals](Originals).decode(zlib.decompress(row.result))
        return Originals(taken_s=self._submitted_s)

    def shared(self, path: str) -> Transfer | None:
        """Return the transfer that has given a path its shared version, if it has one."""
        for each in self.record.of_path(path):
            # A shell doesn't count early copies, so only its last snapshot surely has them.
            receipt = FINAL_RECEIPT if each.kind == Kind.EARLY_COPY else each.number
            is_inherited = (
                each.job in self._ancestors
                and each.at_s > self.originals.taken_s
                and receipt <= self.receipts.get(each.job, 0)
            )
            if each.job == self.job or is_inherited:
                return each.in_doubt() if each.kind == Kind.ANNOUNCED else each
        sent = self.originals.sent.get(path)
        return Transfer(b"", self.job, Kind.SUBMISSION, *sent) if sent else None

    def latest(self, kind: Kind) -> dict[str, Transfer]:
        """Return the paths whose shared version comes from this kind of transfer."""
        rows = (self.record.of_job(job, kind) for job in self.attempts)
        paths = dict.fromkeys(os.fsdecode(row.path) for each in rows for row in each)
        shared = {path: self.shared(path) for path in paths}
        return {path: each for path, each in shared.items() if each and each.kind == kind}

    def is_unchanged(self, path: str) -> bool:
        """Return whether the user's file has its shared version.

        Without one, it must have its stamp, or the content of a download before the submission.
        """
        if shared := self.shared(path):
            return is_at(shared.version, path)
        if is_at(self.originals.unsent.get(path), path):
            return True
        download = self.last_download(path)
        return download is not None and download.at_s < self.originals.taken_s

    def last_download(self, path: str) -> Transfer | None:
        """Return a path's latest transfer, if it was a download whose result is still there."""
        for latest in self.record.of_path(path)[:1]:
            is_download = latest.kind in (Kind.DOWNLOAD, Kind.EARLY_COPY)
            if is_download and is_at(latest.result_version, path):
                return latest
        return None

    def is_superseded(self, path: str) -> bool:
        """Return whether a job that has built on this one's files has been downloaded to `path`."""
        descendants = self._descendants(self.job)
        return any(each.job in descendants for each in self.record.of_path(path))

    def of_dependencies(self, path: str) -> list[Transfer]:
        """Return the downloads of the jobs that this one has waited for, since its submission.

        Each job has at most one, and none if a later one among them has built on its files.
        """
        downloads = {
            each.job: each
            for each in reversed(self.record.of_path(path))
            if each.job in self._ancestors and each.at_s > self.originals.taken_s
        }
        return [
            each
            for job, each in downloads.items()
            if job not in self.attempts and self._descendants(job).isdisjoint(downloads)
        ]

    def rows_of_resumed(self, path: str) -> tuple[Version, int] | None:
        """Return the file that a resumed job's download has left, and the bytes of rows in it."""
        jobs = {each.job: number for number, each in enumerate(self.resumed)}
        for each in self.record.of_path(path) if jobs else ():
            if each.job in jobs and each.kind == Kind.DOWNLOAD:
                # A retry has the files of the job before it.
                submitted = (earlier.originals for earlier in self.resumed[jobs[each.job] :])
                originals = next((found for found in submitted if found.folder), Originals())
                base = originals.sent.get(path)
                return each.result_version, each.size - (base.size if base else 0)
        return None

    def _descendants(self, job: str) -> set[str]:
        return {row.result.decode() for row in self.record.of_job(job, Kind.DESCENDANT)}

    def add(
        self,
        path: str,
        kind: Kind,
        version: Version,
        result: Version | None = None,
        number: int = 0,
    ) -> Transfer:
        """Make `version` the shared one of `path`. The last arguments are as in `Transfer`."""
        row = os.fsencode(path), self.job, kind, *version, *(result or version)
        transfer = Transfer(*row, number or self.receipt, time.time())
        self.record.add(transfer)
        return transfer

    def add_descent(self) -> None:
        """Note that this job, which is being downloaded, has built on its ancestors' files."""
        for job in self._ancestors:
            self.record.add(Transfer(b"", job, Kind.DESCENDANT, result=self.job.encode()))
