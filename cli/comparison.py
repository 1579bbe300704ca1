"""Decides what a download does with a file, by comparing three versions of its content.

These are the user's file, the job's, and the version that both last shared (see `cli.history`).

The first row that fits decides, and `Comparison.action` has a test for each.

    the user's file                     the job's file           action
    has the rows of a job it resumes    appended                 APPEND
    missing, or as the job had it       any                      WRITE
    any                                 has arrived before       LEAVE
    a copy of the job's, or its start   any                      WRITE
    may have some of the job's rows     appended                 SET_ASIDE_CUT
    grown                               appended                 APPEND
    has another job's rows              has rows, too            SET_ASIDE_ROWS
    not sent, and in another folder     begun by appending       SET_ASIDE_PART
    unchanged, but not sent             may have built on it     DISPLACE_UNSENT
    unchanged                           any                      WRITE
    changed                             a shell's                SET_ASIDE_EDIT
    emptied                             any                      WRITE
    changed                             any                      DISPLACE_CHANGED

A file that was not sent has no shared version. It counts as unchanged if it still has its stamp
(see `grid.packing.versions`), or the content of a download from before the submission. The job may
overwrite such a file, as it would at home. But if the job might have built on a file that it had
found there, both versions are kept. The job's leader reports how it was written (see `Origin`).

For example, results.csv is sent with the jobs A and B, which append a row each. A's file replaces
the unchanged one. B's then finds that the user's has grown, and adds only its own row. That makes
B's file the shared version, so a second download of B changes nothing.
"""

from __future__ import annotations

import os
import stat
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from difflib import SequenceMatcher
from enum import Enum, auto
from functools import cached_property
from pathlib import Path
from typing import Final

from cli.destination import is_as_old
from cli.history import UNKNOWN, History, Kind, Transfer
from grid.ipc.answers.following import File
from grid.packing.appended_rows import rows_of
from grid.packing.versions import Version, chunks_of, is_at
from grid.protocol.job import Origin
from grid.storage.blobs.manifest import DIGEST_BYTES

EMPTY: Final = Version.of([])
COMPARED_BYTES_MAX: Final = 128 << 20
"""The size of the largest files whose rows are compared in memory."""


DOUBTFUL: Final = Origin.MAY_HAVE_BUILT_ON, Origin.CREATED_THEN_APPENDED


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
    SET_ASIDE_CUT = auto()
    """An interrupted download may have added some of the job's rows. The download fails."""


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
        self._origin = Origin.of(file.mode or 0)
        self.is_appended = Origin.of(file.mode or 0).is_appended

    @cached_property
    def shared(self) -> Transfer | None:
        return self._history.shared(self._path)

    def action(self) -> Action:
        """Return what the download must do with the file, by the table at the top."""
        if self._rows_beyond_resumed is not None:
            return Action.APPEND
        if self._is_replaceable():
            return Action.WRITE
        if self._has_arrived():
            return Action.LEAVE
        if self._is_copy():
            return Action.WRITE
        if self._may_have_some_rows():
            return Action.SET_ASIDE_CUT
        if self._can_add_rows:
            return Action.APPEND
        if self._has_rival_rows():
            return Action.SET_ASIDE_ROWS
        if self._is_other_file():
            return Action.SET_ASIDE_PART
        if self._is_unchanged and self._origin in DOUBTFUL and has_data(self._path):
            return Action.DISPLACE_UNSENT
        if self._is_unchanged:
            return Action.WRITE
        if self._history.is_shell:
            return Action.SET_ASIDE_EDIT
        if not has_data(self._path):
            return Action.WRITE
        return Action.DISPLACE_CHANGED

    def rows(self) -> Iterator[bytes]:
        """Yield the rows that `Action.APPEND` adds to the user's file."""
        if self._rows_beyond_resumed is not None:
            return iter([self._rows_beyond_resumed])
        if self._is_joined:
            return iter([self._rows_beyond_joined or b""])
        present = next(iter(chunks_of(self._path)), b"")
        base_bytes = self._base.size if self._base else 0
        return rows_of(self._path, self._bodies(self._file), base_bytes, present)

    def can_grow(self) -> bool:
        """Return whether `Action.WRITE` need only add `rest` to the user's file."""
        may_grow = self.is_appended or self.was_copied
        return may_grow and not stat.S_ISLNK(self._file.mode or 0) and self._extends_own()

    def rest(self) -> Iterator[bytes]:
        """Yield what the job's file has beyond the length of the user's."""
        return rows_of("", self._bodies(self._file), self.own.size if self.own else 0, b"")

    @property
    def was_copied(self) -> bool:
        """True if the file has last come with `--now`."""
        return self.shared is not None and self.shared.kind == Kind.EARLY_COPY

    def _extends_own(self) -> bool:
        """Return whether the job's file begins with all of the user's, and goes on."""
        return self.own != self.version and _begins_with(self._bodies(self._file), self.own)

    # ---- the rows of the table ----

    def _is_replaceable(self) -> bool:
        """Return whether the user has no file, or one that the job has had or has overwritten."""
        # No data is lost if one link replaces another.
        are_links = stat.S_ISLNK(self._file.mode or 0) and os.path.islink(self._path)
        if are_links or not os.path.isfile(self._path):
            return True
        known = self.shared.version if self.shared else self._sent
        # The stamp spares reading the large output of an earlier run.
        if known is None and self._origin is Origin.OVERWRITTEN:
            known = self._history.originals.unsent.get(self._path)
        return is_at(known, self._path) and not self._has_new_log()

    def _has_arrived(self) -> bool:
        """Return whether the user has had the job's version, or a later step's with its rows."""
        if self.shared and self.shared.version == self.version:
            return not self._is_wanted_back()
        if self._may_have_some_rows():
            return self._has_all_rows()
        return self.is_appended and self._history.is_superseded(self._path)

    def _is_copy(self) -> bool:
        """Return whether the user's file has nothing that the job's lacks."""
        if not self.is_appended:
            if self._has_begun_same_table():
                return False
            return self._is_equal() or (self._have_both_grown and self._extends_own())
        if not has_data(self._path) and not (self._base and self._base.size):
            return True
        if self._is_own_early_copy():
            return _begins_with(self._bodies(self._file), self.own)
        if self._download:
            return not self._can_add_rows and self._extends_own()
        # Equal content alone doesn't prove an earlier download, as each run may add the same line.
        # But a shell's rows are never added to the user's edit, so there is nothing to put aside.
        has_jobs_time = is_as_old(os.stat(self._path), self._file.time_ns or 0)
        return (has_jobs_time or self._history.is_shell) and self._is_equal()

    def _may_have_some_rows(self) -> bool:
        return self.is_appended and self._base == UNKNOWN and not self._history.is_shell

    @cached_property
    def _can_add_rows(self) -> bool:
        """True if the job has only appended, and the user's file has grown from the same base."""
        if not self.is_appended or self._is_own_early_copy():
            return False
        if self._is_joined:
            return self._rows_beyond_joined is not None
        if not _begins_with(self._bodies(self._file), self._base):
            return False
        if self._download:
            # A folder other than that of the submission may hold any other run's file.
            return self.shared is not None or _begins_with(chunks_of(self._path), self._base)
        if self._history.is_shell or self._is_other_file():
            return False
        return _begins_with(chunks_of(self._path), self._base)

    def _has_rival_rows(self) -> bool:
        """Return whether the user's file is another job's download, and both jobs have rows."""
        if self.is_appended:
            return self._download is not None and not self._is_own_early_copy()
        return self._has_begun_same_table() or self._have_both_grown

    def _is_other_file(self) -> bool:
        """Return whether the job's rows were meant for a file in the folder of the submission."""
        if self._origin is not Origin.BEGUN_BY_APPENDING or self.shared or self._download:
            return False
        return self._path != self._submitted_path or os.path.islink(self._path)

    @cached_property
    def _is_unchanged(self) -> bool:
        return self._history.is_unchanged(self._path) and not self._has_new_log()

    # ---- the facts that they rest on ----

    def _has_all_rows(self) -> bool:
        """Return whether the user has completed the job's rows by hand, in any order."""
        if self._is_too_large():
            return False
        rows = b"".join(self._bodies(self._file))[(self._sent or EMPTY).size :]
        return Counter(rows.splitlines()) <= Counter(Path(self._path).read_bytes().splitlines())

    @cached_property
    def _is_joined(self) -> bool:
        """True if the user has rows of the job's dependencies, but not as the start of its file.

        A job that has waited for several has their rows in an order of its own.
        """
        downloads = self._history.of_dependencies(self._path)
        if self.shared not in downloads:
            return False
        return len(downloads) > 1 or not _begins_with(self._bodies(self._file), self._base)

    @cached_property
    def _rows_beyond_joined(self) -> bytes | None:
        """The job's rows without those of the downloaded dependencies, or None if in doubt."""
        if self._is_too_large():
            return None
        own, content = Path(self._path).read_bytes(), b"".join(self._bodies(self._file))
        rows = b"".join(rows_of(self._path, [content], (self._sent or EMPTY).size, own))
        start = content[: len(content) - len(rows)]
        if not own.startswith(start):
            return None
        for download in self._history.of_dependencies(self._path):
            # A download leaves its rows at the end of the user's file.
            block = own[: download.result_size][download.result_size - download.size + len(start) :]
            rest = _without_block(rows, block)
            if rest is None or Version.of([start, block]) != download.version:
                return None
            rows = rest
        return rows

    @cached_property
    def _rows_beyond_resumed(self) -> bytes | None:
        """The job's rows without those that came with the failed job that it resumes, or None.

        The items that the job has kept bring their rows once more.
        """
        is_first = self.shared is None or self.shared.kind == Kind.SUBMISSION
        if not (is_first and self.is_appended and has_data(self._path)):
            return None
        if not (found := self._history.rows_of_resumed(self._path)) or self._is_too_large():
            return None
        (left, rows_bytes), own = found, Path(self._path).read_bytes()
        if not _begins_with([own], left):
            return None
        rows = rows_of(self._path, self._bodies(self._file), (self._sent or EMPTY).size, own)
        return _without_lines(b"".join(rows), own[max(0, left.size - rows_bytes) : left.size])

    def _is_too_large(self) -> bool:
        return max(self.version.size, os.path.getsize(self._path)) > COMPARED_BYTES_MAX

    def _has_begun_same_table(self) -> bool:
        """Return whether a job that ran at the same time has created the user's file, too."""
        if self._origin is not Origin.CREATED_THEN_APPENDED or self.shared or not self._download:
            return False
        return self._download.at_s > self._history.originals.taken_s

    @cached_property
    def _have_both_grown(self) -> bool:
        """True if another job's download and this job's file both add to the same content.

        A program may add rows by rewriting a table, and not every machine sees an append.
        """
        base = self._base
        if not (base and base.size and self._download) or base == self.version:
            return False
        contents = chunks_of(self._path), self._bodies(self._file)
        return all(_begins_with(content, base) for content in contents)

    def _is_own_early_copy(self) -> bool:
        """Return whether the user's file came with `--now`, and so has no other job's rows."""
        download = self._download
        if download is None:
            return False
        return download.kind == Kind.EARLY_COPY and download.job in self._history.attempts

    @cached_property
    def _base(self) -> Version | None:
        """The content from which the job's file has started, if that is known."""
        if self.shared:
            return self.shared.version
        return EMPTY if self._origin is Origin.BEGUN_BY_APPENDING else self._sent

    @property
    def _sent(self) -> Version | None:
        """The submitted version of the job's file, whichever folder the download goes to."""
        return self._history.originals.sent.get(self._submitted_path)

    @property
    def _submitted_path(self) -> str:
        return os.path.normpath(f"{self._history.originals.folder}/{self._file.name}")

    @cached_property
    def own(self) -> Version | None:
        """The version of the user's file, or None if it can't be read."""
        return Version.of(chunks_of(self._path)) if os.access(self._path, os.R_OK) else None

    @cached_property
    def _download(self) -> Transfer | None:
        return self._history.last_download(self._path)

    def _is_wanted_back(self) -> bool:
        """Return whether this is a repeated download, after another job's has taken the place."""
        is_repeated = self.shared is not None and self.shared.kind == Kind.DOWNLOAD
        may_displace = not (self.is_appended or self._history.is_shell)
        return is_repeated and may_displace and self._download is not None

    def _is_equal(self) -> bool:
        is_as_long = os.path.getsize(self._path) == self.version.size
        return is_as_long and self.own == self.version and not has_data(f"{self._path}-wal")

    def _has_new_log(self) -> bool:
        """Return whether the file is an SQLite database whose write-ahead log has changed."""
        log = f"{self._path}-wal"
        return has_data(log) and not self._history.is_unchanged(log)


def _without_block(rows: bytes, block: bytes) -> bytes | None:
    """Return `rows` without these consecutive lines, or None if they are missing or ambiguous.

    Removing equal lines one by one could take them from another job's record of several lines.
    """
    text, sought = b"\n" + rows, b"\n" + block
    if sought not in text:
        return None
    without_first = text.replace(sought, b"\n", 1)
    without_last = b"\n".join(text.rsplit(sought, 1))
    return without_first[1:] if without_first == without_last else None


def _without_lines(rows: bytes, arrived: bytes) -> bytes:
    """Return `rows` without the lines that have arrived, which may lie among the others."""
    old, new = arrived.splitlines(keepends=True), rows.splitlines(keepends=True)
    # Long runs of lines go first, so that records with an equal line in them stay whole.
    unmatched, rest = Counter[bytes](), []
    for tag, old_start, old_end, start, end in SequenceMatcher(None, old, new).get_opcodes():
        if tag != "equal":
            unmatched.update(old[old_start:old_end])
            rest += new[start:end]
    kept = []
    for line in rest:
        unmatched[line] -= 1
        if unmatched[line] < 0:
            kept.append(line)
    return b"".join(kept)


def _begins_with(chunks: Iterable[bytes], version: Version | None) -> bool:
    """Return whether a content begins with this version. All chunks are consumed."""

    def prefix(size: int) -> Iterator[bytes]:
        for chunk in chunks:
            yield chunk[:size]
            size = max(size - len(chunk), 0)

    return version is not None and Version.of(prefix(version.size)) == version
