"""Defines how a snapshot lists the changes in a folder, and writes such changes into a folder.

A restored folder must look to the program as the saved one did. Programs pick their newest
checkpoint by its ctime, workflows compare the times of links, and databases are sparse files.

A *name* is a path relative to the folder. The functions raise GridError or OSError.
"""

from __future__ import annotations

import os
import stat
import time
import zlib
from typing import Final, NamedTuple

import msgspec

from grid import msgpack
from grid.api.commands.resumable.pieces import Pieces
from grid.api.folders import changes
from grid.ipc.progress import Entry, Piece, ProgramSnapshot

TICK_S: Final = 0.011
"""Two changes within one tick of the kernel's clock may get the same time."""
GROUP_FILES: Final = 32
"""The listing is cut into pieces with this many files on average. The borders depend only on the
names, so a change to one file changes one piece.
"""
INLINE_DETAILS_BYTES_MAX: Final = 2 << 10
"""The details of a small folder are part of the record, which saves a blob for each snapshot."""
DISTINCT_CTIMES_MAX: Final = 2000
"""Each of this many latest files gets a later ctime than the one before, if it had one. That may
take a tick for each. Earlier files keep their order too, but neighbours may get the same ctime.
"""
CTIME_TRIES: Final = 12
"""A file is touched this often within a tick, until its ctime differs from the previous file's."""


class Detail(msgspec.Struct, array_like=True, frozen=True):
    """The further facts about an entry."""

    ctime_ns: int = 0
    inode: int = 0
    """The number that the hard links of a file share, or 0 if the file has one name."""
    is_sparse: bool = False

    @classmethod
    def of(cls, path: str) -> Detail:
        """Return the facts about the file, link or folder at `path`."""
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode):
            return cls(status.st_ctime_ns)
        inode = status.st_ino if status.st_nlink > 1 else 0
        return cls(status.st_ctime_ns, inode, status.st_blocks * 512 < status.st_size)


class Item(NamedTuple):
    """All that a snapshot knows about one name."""

    entry: Entry
    detail: Detail


_ENTRIES: Final = msgpack.Decoder[list[Entry]](list[Entry])
_DETAILS: Final = msgpack.Decoder[list[Detail]](list[Detail])


def store(items: list[Item], pieces: Pieces) -> tuple[list[Piece], list[Piece]]:
    """Store items that are sorted by name, and return a snapshot's `listing` and `details`."""
    groups: list[list[Item]] = []
    is_full = True
    for item in items:
        if is_full:
            groups.append([])
        groups[-1].append(item)
        is_full = zlib.crc32(os.fsencode(item.entry.name)) % GROUP_FILES == 0
    encode = msgpack.Encoder().encode
    listing, details = [], []
    inline_bytes_max = INLINE_DETAILS_BYTES_MAX // max(1, len(groups))
    for group in groups:
        listing.append(pieces.store(encode([item.entry for item in group]), inline_bytes_max=0))
        details.append(pieces.store(encode([item.detail for item in group]), inline_bytes_max))
    return listing, details


def read(snapshot: ProgramSnapshot, pieces: Pieces) -> list[Item]:
    """Return a snapshot's items, sorted by name."""
    entries = [each for piece in snapshot.listing for each in _ENTRIES.decode(pieces.read(piece))]
    details = [each for piece in snapshot.details for each in _DETAILS.decode(pieces.read(piece))]
    # A snapshot that release 0.13.0 has handled has no details. A file's two times mostly agree.
    details = details or [Detail(entry.mtime_ns) for entry in entries]
    return [*map(Item, entries, details)]


def write(root: str, items: list[Item], pieces: Pieces) -> None:
    """Apply these changes to the folder `root`."""
    first_names: dict[int, Entry] = {}
    # Removals come first, because a link may take the place of a removed file's folder.
    for entry, detail in sorted(items, key=lambda item: item.entry.mode != 0):
        path = changes.path_of(root, entry.name)
        if stat.S_ISDIR(entry.mode):
            changes.make(root, changes.Change(entry.name, changes.FOLDER, stat.S_IRWXU))
            continue
        changes.remove(path)
        first = first_names.setdefault(detail.inode, entry) if detail.inode else entry
        if first is not entry:
            os.link(f"{root}/{first.name}", path)
        elif stat.S_ISLNK(entry.mode):
            os.symlink(pieces.read(entry.pieces[0]), path)
        elif detail.is_sparse:
            pieces.write_sparse_file(path, entry.pieces)
        elif entry.mode:
            pieces.write_file(path, entry.pieces)
    existing = [item for item in items if item.entry.mode]
    # A folder gets its permissions only once its contents are complete.
    for entry, _ in reversed(existing):
        if not stat.S_ISLNK(entry.mode):
            os.chmod(f"{root}/{entry.name}", stat.S_IMODE(entry.mode))
    _set_times(root, existing)


def _set_times(root: str, items: list[Item]) -> None:
    """Give each item its modification time. A ctime can't be set, but their order can."""
    ordered = sorted(items, key=lambda item: item.detail.ctime_ns)
    first_distinct = len(ordered) - DISTINCT_CTIMES_MAX
    # The submitted files were laid out a moment ago, and must count as older.
    time.sleep(TICK_S)
    previous_saved_ns = previous_ns = 0
    for position, (entry, detail) in enumerate(ordered):
        path = f"{root}/{entry.name}"
        must_differ = position >= first_distinct and detail.ctime_ns > previous_saved_ns
        for _ in range(CTIME_TRIES):
            os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)
            ctime_ns = os.lstat(path).st_ctime_ns
            if ctime_ns > previous_ns or not must_differ:
                break
            time.sleep(TICK_S / (CTIME_TRIES - 1))
        previous_saved_ns, previous_ns = detail.ctime_ns, ctime_ns
