"""Joins the rows that a job's dependencies have appended to one file, as their downloads would.

Each dependency's version is its *base*, with which it has started, followed by its own rows
(`grid.packing.appended_rows`). The joined file is a *start*, followed by the rows of each in turn.

The start is the version that the waiting job had before these dependencies, if that begins with
their bases. Otherwise it is the longest base. If neither will do, the jobs have extended different
files, and their rows are not joined.

The user may have downloaded a dependency before submitting a later job, so the start may have its
rows already. They are left out if the start has them after the base, and is newer than that job.

For example, A and B both start with "lr", and append 1 and 2. The user downloads B, and then sends
"lr 2" with the waiting job, which gets "lr 2 1".
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from grid.ipc.answers.jobs import Description
from grid.packing.appended_rows import rows_of
from grid.storage.blobs.manifest import InputFile

JOINED_BYTES_MAX: Final = 256 << 20
"""The size of the largest joined file. It is put together in the peer's memory."""


class Append(NamedTuple):
    """One dependency's version of the file."""

    job: Description
    file: InputFile
    base_bytes: int

    def follows(self, other: Description) -> bool:
        """Return whether this job has waited for the other, and so has inherited its version."""
        return any(each.id == other.id for each in self.job.after or ())


@dataclass
class Appends:
    """The appends to one file since it was last written whole."""

    earlier: InputFile | None
    """The version that the waiting job had before them."""
    writer: Description | None
    """The dependency that has written `earlier`, or None if that was sent."""
    versions: list[Append] = field(default_factory=list)

    def add(self, append: Append) -> None:
        # A retry has the rows of the job that it repeats.
        self.versions = [each for each in self.versions if each.job.id != append.job.reuses]
        self.versions.append(append)

    def need_joining(self) -> bool:
        """Return False if the last version has all rows, or if a whole version rivals them."""
        if (writer := self.writer) and not all(each.follows(writer) for each in self.versions):
            return False
        *others, last = self.versions
        first = self.versions[0]
        has_other_start = self.earlier is not None and (
            self.earlier.size != first.base_bytes or self.is_edited()
        )
        return has_other_start or not all(last.follows(each.job) for each in others)

    def is_edited(self) -> bool:
        """Return whether the user has changed the sent version since all these jobs have ended."""
        changed_s = self.earlier.changed_s if self.earlier and not self.writer else 0.0
        return all((each.job.ended_s or changed_s) < changed_s for each in self.versions)

    async def joined(
        self, name: str, read: Callable[[InputFile], Awaitable[bytes]]
    ) -> bytes | None:
        """Return the joined content, or None if it is too large or the bases don't match."""
        # Any other job's base has the rows of the jobs that it follows, in an order of its own.
        roots = [
            each
            for each in self.versions
            if not any(each.follows(other.job) for other in self.versions)
        ]
        longest = max(roots, key=lambda each: each.base_bytes)
        start_bytes = max(self.earlier.size if self.earlier else 0, longest.base_bytes)
        rows_bytes = sum(each.file.size - each.base_bytes for each in self.versions)
        if start_bytes + rows_bytes > JOINED_BYTES_MAX:
            return None
        # Each possible start has the time up to which it may have got rows.
        starts = [(await read(self.earlier), self.earlier.changed_s)] if self.earlier else []
        if not self.is_edited():
            longest_base = (await read(longest.file))[: longest.base_bytes]
            starts.append((longest_base, longest.job.submitted_s))
        added = []
        for each in self.versions:
            content = await read(each.file)
            if each in roots:
                base = content[: each.base_bytes]
                starts = [start for start in starts if start[0].startswith(base)]
            if not starts:
                return None
            added.append(content[each.base_bytes :])
        start, changed_s = starts[0]
        pieces = [start]
        matched: set[int] = set()
        for each, rows in zip(self.versions, added, strict=True):
            if not each.base_bytes:
                rows = b"".join(rows_of(name, [rows], 0, next(filter(None, pieces), b"")))
            # A tarball's times are rounded down to whole seconds.
            may_be_present = not self.writer and each.job.submitted_s < changed_s + 1
            offset = each.base_bytes if each in roots else 0
            if not (may_be_present and _match(rows, start, offset, matched)):
                pieces.append(rows)
        return b"".join(pieces)


def _match(rows: bytes, content: bytes, offset: int, matched: set[int]) -> bool:
    """Return whether `content` has these rows from `offset` on, and add their place to `matched`.

    Two jobs may append equal rows, so each place counts only once.
    """
    place = content.find(rows, offset)
    while place in matched or (place > offset and content[place - 1] != ord("\n")):
        place = content.find(rows, place + 1)
    if place >= 0 and rows:
        matched.add(place)
    return place >= 0
