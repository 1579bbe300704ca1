"""Decides what a download does with a file, by comparing three versions of its content.

These are the user's file, the job's, and the version that both last shared (see `cli.history`).

    the user's    the job's    result
    missing       any          the job's is written
    unchanged     any          the job's is written
    changed       unchanged    the user's stays
    grown         appended     the job's rows are added to the user's file
    changed       changed      both are kept: a shell's goes aside, and a job's takes the place

A file that was not sent has no shared version. It counts as unchanged if it still has its stamp
(see `grid.packing.versions`), or the content of a download from before the submission. The job may
overwrite such a file, as it would at home. But if the job might have built on a file that it had
found there, both versions are kept. The job's leader marks these cases in the file's mode.

For example, results.csv is sent with the jobs A and B, which append a row each. A's file replaces
the unchanged one. B's then finds that the user's has grown, and adds only its own row. That makes
B's file the shared version, so a second download of B changes nothing.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto
from functools import cached_property
from typing import Final

from cli.destination import is_as_old
from cli.history import History, Kind, Transfer
from grid.ipc.answers.following import File
from grid.packing.versions import Version, chunks_of, is_at
from grid.protocol.job import APPENDED, APPENDED_UNSEEN, MAYBE_UNSEEN
from grid.storage.blobs.manifest import DIGEST_BYTES

EMPTY: Final = Version.of([])


class Action(Enum):
    """The ways in which a download can treat one of the job's files."""

    WRITE = auto()
    LEAVE = auto()
    APPEND = auto()
    DISPLACE_CHANGED = auto()
    """The user has changed the file. That version is saved, and the job's is written."""
    DISPLACE_UNSENT = auto()
    """The job may have missed the user's file. That file is saved, and the job's is written."""
    SET_ASIDE_PART = auto()
    """The job's file has only what it has appended to a file that was not sent."""
    SET_ASIDE_EDIT = auto()
    """A shell and the user have both changed the file."""
    SET_ASIDE_ROWS = auto()
    """Two jobs have added to the file in ways that can't be combined. The download fails."""


def version_of(file: File, bodies: Callable[[File], Iterable[bytes]]) -> Version:
    """Return the version of a job's file, whose content is read only if it shares its blob."""
    if file.blob and file.size and file.size == file.whole:
        return Version(file.size, bytes.fromhex(file.blob)[:DIGEST_BYTES])
    return Version.of(bodies(file))


def has_data(path: str) -> bool:
    """Return whether `path` leads to a regular file that is not empty."""
    return os.path.isfile(path) and os.path.getsize(path) > 0


class Comparison:
    """Compares the job's `file` with the user's at the absolute `path`. Raises OSError.

    `bodies` returns the content of one of the job's files.
    """

    def __init__(
        self, path: str, file: File, bodies: Callable[[File], Iterable[bytes]], history: History
    ) -> None:
        self.version = version_of(file, bodies)
        self._path = path
        self._file = file
        self._bodies = bodies
        self._history = history
        self._marks = mode if stat.S_ISREG(mode := file.mode or 0) else 0
        self.is_appended = bool(
            self._marks & (APPENDED | APPENDED_UNSEEN) and not self._marks & MAYBE_UNSEEN
        )
        """True if the job has only appended to the file."""

    @cached_property
    def shared(self) -> Transfer | None:
        return self._history.shared(self._path)

    def action(self) -> Action:
        """Return what the download must do with the file."""
        # No data is lost if one link replaces another.
        are_links = stat.S_ISLNK(self._file.mode or 0) and os.path.islink(self._path)
        if are_links or not os.path.isfile(self._path) or self._may_be_replaced():
            return Action.WRITE
        if self.shared and self.shared.version == self.version and not self._is_wanted_back():
            return Action.LEAVE
        if action := self._for_appended() if self.is_appended else self._for_rewritten():
            return action
        if self._history.is_unchanged(self._path) and not self._has_new_log():
            is_doubtful = self._marks & MAYBE_UNSEEN and has_data(self._path)
            return Action.DISPLACE_UNSENT if is_doubtful else Action.WRITE
        if self._history.is_shell:
            return Action.SET_ASIDE_EDIT
        return Action.DISPLACE_CHANGED if has_data(self._path) else Action.WRITE

    def merged(self) -> Iterator[bytes]:
        """Yield the user's content, followed by the rows that the job has appended."""
        start = self._base.size if self._base else 0
        # Each job that begins a table writes its header.
        if not start and _begins_with(chunks_of(self._path), header := self._header()):
            start = header.size
        yield from chunks_of(self._path)
        for body in self._bodies(self._file):
            yield body[start:]
            start = max(start - len(body), 0)

    def _header(self) -> Version:
        """Return the first line of the job's file if it names the columns of a table with rows."""
        # Imported here because it loads much of what runs in a job.
        from grid.api.folders.merging import kinds

        beginning = b""
        # All chunks are consumed, which ends the peer's stream cleanly.
        for body in self._bodies(self._file):
            beginning = beginning or body
        line, _, rows = beginning.partition(b"\n")
        is_table = self._path.lower().endswith(kinds.TABLE_SUFFIXES)
        is_header = is_table and rows and not kinds.has_number(line)
        return Version.of([line, b"\n"]) if is_header else EMPTY

    def _for_appended(self) -> Action | None:
        """Return the action for a file to which the job has appended, if that fact decides it."""
        if not has_data(self._path) and not (self._base and self._base.size):
            return Action.WRITE
        if self._history.is_superseded(self._path):
            return Action.LEAVE
        is_extension = _begins_with(self._bodies(self._file), self._base)
        if download := self._download:
            # An early copy from an earlier attempt has the job's own rows, and not another job's.
            if download.kind == Kind.EARLY_COPY and download.job in self._history.attempts:
                return Action.WRITE if _begins_with(self._bodies(self._file), self._own) else None
            # A folder other than that of the submission may hold any other run's file.
            can_add = self.shared or _begins_with(chunks_of(self._path), self._base)
            if is_extension and can_add:
                return Action.APPEND
            return Action.WRITE if self._has_users_rows() else Action.SET_ASIDE_ROWS
        # Equal content alone doesn't prove an earlier download, as each run may add the same line.
        # But a shell's rows are never added to the user's edit, so there is nothing to put aside.
        is_copy = is_as_old(os.stat(self._path), self._file.time_ns or 0)
        if self._is_equal() and (is_copy or self._history.is_shell):
            return Action.WRITE
        # Only in the folder of the submission is it the file to which the job meant to append.
        is_meant = self._path == self._submitted_path and not os.path.islink(self._path)
        if self._marks & APPENDED_UNSEEN and not (self.shared or is_meant):
            return Action.SET_ASIDE_PART
        has_grown = _begins_with(chunks_of(self._path), self._base)
        return Action.APPEND if is_extension and has_grown and not self._history.is_shell else None

    def _for_rewritten(self) -> Action | None:
        """Return the action for any other file, if the two contents alone decide it."""
        # `test -f t.csv || echo HEADER > t.csv` can't be told from a plain overwrite.
        is_concurrent = self._download and self._download.at_s > self._history.originals.taken_s
        if self._marks & APPENDED and is_concurrent and not self.shared:
            return Action.SET_ASIDE_ROWS
        if self._is_equal():
            return Action.WRITE
        # A program may add rows by rewriting a table, and not every machine sees an append.
        have_both_grown = (
            self._base
            and self._base.size
            and self._download
            and _begins_with(chunks_of(self._path), self._base)
            and _begins_with(self._bodies(self._file), self._base)
            and self._base != self.version
        )
        return Action.SET_ASIDE_ROWS if have_both_grown and not self._has_users_rows() else None

    @cached_property
    def _base(self) -> Version | None:
        """The content from which the job's file has started, if that is known."""
        if self.shared:
            return self.shared.version
        return EMPTY if self._marks & APPENDED_UNSEEN else self._sent

    @property
    def _sent(self) -> Version | None:
        """The submitted version of the job's file, whichever folder the download goes to."""
        return self._history.originals.sent.get(self._submitted_path)

    @property
    def _submitted_path(self) -> str:
        return os.path.normpath(f"{self._history.originals.folder}/{self._file.name}")

    @cached_property
    def _own(self) -> Version | None:
        """The version of the user's file, or None if it can't be read."""
        return Version.of(chunks_of(self._path)) if os.access(self._path, os.R_OK) else None

    @cached_property
    def _download(self) -> Transfer | None:
        return self._history.last_download(self._path)

    def _may_be_replaced(self) -> bool:
        """Return whether the user's file is one that the job has had, or has overwritten."""
        known = self.shared.version if self.shared else self._sent
        # The stamp spares reading the large output of an earlier run.
        if known is None and not self._marks & (APPENDED_UNSEEN | MAYBE_UNSEEN):
            known = self._history.originals.unsent.get(self._path)
        return is_at(known, self._path) and not self._has_new_log()

    def _is_wanted_back(self) -> bool:
        """Return whether this is a repeated download, after another job's has taken the place."""
        is_repeated = self.shared is not None and self.shared.kind == Kind.DOWNLOAD
        may_displace = not (self.is_appended or self._history.is_shell)
        return is_repeated and may_displace and self._download is not None

    def _is_equal(self) -> bool:
        is_as_long = os.path.getsize(self._path) == self.version.size
        return is_as_long and self._own == self.version and not has_data(f"{self._path}-wal")

    def _has_users_rows(self) -> bool:
        """Return whether the job's file begins with all of the user's, and goes on."""
        return self._own != self.version and _begins_with(self._bodies(self._file), self._own)

    def _has_new_log(self) -> bool:
        """Return whether the file is an SQLite database whose write-ahead log has changed."""
        log = f"{self._path}-wal"
        return has_data(log) and not self._history.is_unchanged(log)


def _begins_with(chunks: Iterable[bytes], version: Version | None) -> bool:
    """Return whether a content begins with this version."""

    def prefix(size: int) -> Iterator[bytes]:
        for chunk in chunks:
            yield chunk[:size]
            size = max(size - len(chunk), 0)

    return version is not None and Version.of(prefix(version.size)) == version
