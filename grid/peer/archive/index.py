"""A file with one line for each job, of which only a small entry stays in memory.

A line has three fields, separated by tabs: a checksum, the job's `Entry` and its details, both as
JSON. Lines are appended, and a job's last line counts. A line with a wrong checksum is skipped, so
damage costs only the lines that it touches. The file is written anew once most of it is outdated.

No method fails because of the disk. A line that can't be written stays in memory instead.
"""

from __future__ import annotations

import contextlib
import json
import os
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final

import msgspec

from grid.platform.files import sync
from grid.protocol.job import JobId

OUTDATED_LINES_MIN: Final = 1_000
"""A file with fewer outdated lines is not worth writing anew."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """The facts that are needed to sort, find and evict a job without reading from the disk."""

    job: bytes
    owner: bytes
    name_hash: int
    submitted_s: float
    since_s: float
    """The time at which the job entered the archive or, in a tombstone, was removed."""
    stamp: int = 0
    """The folder's `folders.stamp` when this entry was made."""
    folder_bytes: int = 0
    blob_bytes: int = 0
    """The size of the job's files, whether or not this machine has them."""
    fetched: bool = False
    blobs: tuple[bytes, ...] = ()


def name_hash(name: str) -> int:
    """Return the number by which a job's name is looked up."""
    return zlib.crc32(name.encode(errors="backslashreplace"))


_decoder: Final = msgspec.json.Decoder(Entry)


class Index:
    """One such file. `entries` is in the order in which the jobs were added."""

    def __init__(self, path: Path) -> None:
        self.entries: dict[JobId, Entry] = {}
        self._path = path
        # a line's offset, or the line if it is not in the file
        self._lines: dict[JobId, int | bytes] = {}
        self._written = 0  # lines in the file

    def load(self) -> None:
        """Read the entries of all intact lines."""
        offset = 0
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            for line in file:
                with contextlib.suppress(ValueError, msgspec.MsgspecError):
                    entry = _decoder.decode(_fields(line)[0])
                    self.entries[JobId(entry.job)], self._lines[JobId(entry.job)] = entry, offset
                offset += len(line)
                self._written += 1

    def put(self, records: Iterable[tuple[Entry, dict[str, Any]]], durable: bool = False) -> None:
        """Add or replace the entries and details of some jobs."""
        lines: dict[JobId, bytes] = {}
        for entry, details in records:
            job, text = (
                JobId(entry.job),
                b"%s\t%s\n" % (msgspec.json.encode(entry), json.dumps(details).encode()),
            )
            self.entries[job] = entry
            self._lines[job] = lines[job] = b"%08x\t%s" % (zlib.crc32(text), text)
        if not lines:
            return
        with contextlib.suppress(OSError), self._path.open("a+b") as file:
            offset = file.tell()
            # a crash cut the last line short
            if offset and os.pread(file.fileno(), 1, offset - 1) != b"\n":
                offset += file.write(b"\n")
            file.writelines(lines.values())
            file.flush()
            if durable:
                sync(file.fileno())
            self._written += len(lines)
            for job, line in lines.items():
                self._lines[job] = offset
                offset += len(line)

    def drop(self, job: JobId) -> None:
        """Forget a job. Its line stays in the file until that is written anew."""
        self.entries.pop(job, None)
        self._lines.pop(job, None)

    def details(self, jobs: Iterable[JobId]) -> dict[JobId, dict[str, Any]]:
        """Return the details of those of the jobs whose lines can be read."""
        return {
            job: json.loads(line.rpartition(b"\t")[2].decode()) for job, line in self._read(jobs)
        }

    def compact(self) -> None:
        """Write the file anew if most of its lines are outdated."""
        if self._written - len(self.entries) < max(OUTDATED_LINES_MIN, len(self.entries)):
            return
        new, offsets = self._path.with_name(f"{self._path.name}.new"), dict[JobId, int | bytes]()
        try:
            with new.open("wb") as file:
                for job, line in self._read(self.entries):
                    offsets[job] = file.tell()
                    file.write(line)
                file.flush()
                sync(file.fileno())
            os.replace(new, self._path)
        except OSError:
            with contextlib.suppress(OSError):
                new.unlink()
            return
        self._lines, self._written = offsets, len(offsets)

    def _read(self, jobs: Iterable[JobId]) -> Iterator[tuple[JobId, bytes]]:
        """Yield the intact lines of the jobs. The file may have been replaced behind our back."""
        with contextlib.ExitStack() as stack:
            file = None
            for job in jobs:
                line = self._lines.get(job)
                if line is None:
                    continue
                try:
                    if isinstance(line, int):
                        file = file or stack.enter_context(self._path.open("rb"))
                        file.seek(line)
                        line = file.readline()
                    if _decoder.decode(_fields(line)[0]).job != job:
                        continue
                except (OSError, ValueError, msgspec.MsgspecError):
                    continue
                yield job, line


def _fields(line: bytes) -> tuple[bytes, bytes]:
    """Return the entry and the details in a line. Raises ValueError if it is damaged."""
    checksum, text = line.split(b"\t", 1)
    if int(checksum, 16) != zlib.crc32(text):
        raise ValueError("wrong checksum")
    entry, details = text.split(b"\t", 1)
    return entry, details
