"""An append-only file with one line per job, which the archive uses to list ended jobs quickly.

The archive is this machine's store of ended jobs. It has two index files. One lists the jobs that
are still stored, and the other lists the removed jobs. A line has three fields, separated by tabs:
a checksum, the job's `Entry` as JSON, and further details as JSON. Only the small `Entry` stays in
memory. The details are read from the file when they are needed.

If a job has several lines, the last one is used. A line with a wrong checksum is skipped, so damage
loses only the lines that it touches. The file is rewritten once most of its lines are outdated.

No method raises an exception if the disk fails. A line that can't be written is kept in memory
instead.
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

from dht.atomic import replacing
from grid.platform.files import sync
from grid.protocol import answers
from grid.protocol.job import JobId

OUTDATED_LINES_MIN: Final = 1_000
"""A file with fewer outdated lines than this is not worth rewriting."""


class Entry(msgspec.Struct, array_like=True, gc=False):
    """The facts that are needed to sort, find and evict a job without reading from the disk."""

    job: bytes
    owner: bytes
    name_hash: int
    submitted_s: float
    since_s: float
    """The Unix time at which the job was archived, or at which it was removed if it was."""
    stamp: int = 0
    """The fingerprint (`folders.stamp`) that the job's folder had when this entry was made."""
    folder_bytes: int = 0
    blob_bytes: int = 0
    """The total size of the job's output files, including those that this machine doesn't store."""
    fetched: bool = False
    """True if the job's owner has downloaded its results."""
    blobs: tuple[bytes, ...] = ()
    is_reusable: bool = False
    """True if the job's results are kept for `--reuse`. `blobs` and `blob_bytes` include them."""
    is_spread: bool = False
    """True if the job's output files are spread over the grid, and this machine has a share."""
    output_blobs: int = -1
    """`blobs[:output_blobs]` hold output files, and the rest are kept for `--reuse`. The value is
    -1 in an entry of an earlier release, which is then rebuilt from the job's folder.
    """
    has_record: bool = False
    """True if this machine has all of the script's output, and can prove that it keeps the job."""
    inputs: tuple[bytes, ...] = ()
    """The blobs with the job's code and with the manifest of its input files, if it has any."""

    @property
    def awaits_download(self) -> bool:
        """True if the job has output files, and its owner has not downloaded them."""
        return self.output_blobs > 0 and not self.fetched


def name_hash(name: str) -> int:
    """Return the number by which a job's name is looked up."""
    return zlib.crc32(name.encode(errors="backslashreplace"))


_decoder: Final = msgspec.json.Decoder(Entry)


class Index:
    """An index file and its entries. `entries` is in the order in which the jobs were added."""

    def __init__(self, path: Path) -> None:
        self.entries: dict[JobId, Entry] = {}
        self._path = path
        # Each job maps to the offset of its line in the file, or to the line itself if writing
        # failed.
        self._lines: dict[JobId, int | bytes] = {}
        # This counts all lines in the file, including the outdated ones.
        self._line_count = 0

    def load(self) -> None:
        """Read the entries of all intact lines."""
        offset = 0
        with contextlib.suppress(OSError), self._path.open("rb") as file:
            for line in file:
                with contextlib.suppress(ValueError, msgspec.MsgspecError):
                    entry = _entry_in(line)
                    job = JobId(entry.job)
                    self.entries[job], self._lines[job] = entry, offset
                offset += len(line)
                self._line_count += 1

    def put(self, records: Iterable[tuple[Entry, object]], durable: bool = False) -> None:
        """Add or replace the entries and details of some jobs. If `durable`, also sync the file."""
        lines: dict[JobId, bytes] = {}
        for entry, details in records:
            job = JobId(entry.job)
            text = b"%s\t%s\n" % (msgspec.json.encode(entry), answers.write(details))
            self.entries[job] = entry
            self._lines[job] = lines[job] = b"%08x\t%s" % (zlib.crc32(text), text)
        if not lines:
            return
        with contextlib.suppress(OSError), self._path.open("a+b") as file:
            offset = file.tell()
            # A crash may have left an incomplete last line, which must not run into the next one.
            if offset and os.pread(file.fileno(), 1, offset - 1) != b"\n":
                offset += file.write(b"\n")
            file.writelines(lines.values())
            file.flush()
            if durable:
                sync(file.fileno())
            self._line_count += len(lines)
            for job, line in lines.items():
                self._lines[job] = offset
                offset += len(line)

    def drop(self, job: JobId) -> None:
        """Forget a job. Its line stays in the file until `compact` rewrites the file."""
        self.entries.pop(job, None)
        self._lines.pop(job, None)

    def details(self, jobs: Iterable[JobId]) -> dict[JobId, dict[str, Any]]:
        """Return the details of the given jobs, omitting each job whose line can't be read."""
        return {
            job: json.loads(line.rpartition(b"\t")[2].decode()) for job, line in self._read(jobs)
        }

    def compact(self) -> None:
        """Rewrite the file if most of its lines are outdated."""
        if self._line_count - len(self.entries) < max(OUTDATED_LINES_MIN, len(self.entries)):
            return
        offsets = dict[JobId, int | bytes]()
        with contextlib.suppress(OSError):
            with replacing(self._path) as file:
                for job, line in self._read(self.entries):
                    offsets[job] = file.tell()
                    file.write(line)
                file.flush()
                sync(file.fileno())
            self._lines, self._line_count = offsets, len(offsets)

    def _read(self, jobs: Iterable[JobId]) -> Iterator[tuple[JobId, bytes]]:
        """Yield each job with its line, skipping damaged lines.

        Another program may have replaced the file since it was loaded, so we also check that each
        line belongs to the expected job.
        """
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
                    if _entry_in(line).job != job:
                        continue
                except (OSError, ValueError, msgspec.MsgspecError):
                    continue
                yield job, line


def _entry_in(line: bytes) -> Entry:
    """Return the entry in a line. Raises ValueError or MsgspecError if the line is damaged."""
    checksum, text = line.split(b"\t", 1)
    if int(checksum, 16) != zlib.crc32(text):
        raise ValueError(
            f"the line's checksum is {zlib.crc32(text):08x}, "
            f"but the stored checksum is {checksum!r}"
        )
    entry, _ = text.split(b"\t", 1)
    return _decoder.decode(entry)
