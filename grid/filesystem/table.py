"""The catalogue's table, which maps the paths in `grid://` to files in little memory.

A file that is a blob of its own costs about a kilobyte of memory on each peer that knows it, and an
fsync on each of its holders. That is too much for a data set of millions of small files. Such files
are therefore stored in *packs*, blobs that contain many files. Copies, repairs and garbage
collection see only the packs.

The table must still know every name, or the replicas could not tell by themselves whether a path
is taken, and could not merge their tables file by file after a network split. It keeps the records
of packed files in compressed *blocks*, like the leaves of a B-tree. A block holds up to 200
neighbouring paths at about ten bytes each. Blocks group names, whereas packs group contents: if
some files of a folder are written again, one block refers to several packs.

- The table's *entries* are blocks and single files. A block is keyed by its first path, and no
  other entry lies between its first and its last path.
- To change a path within a block, the table *opens* the block, which turns its files into single
  entries. After each operation, `close` compresses the packed files into blocks again.
- Removing or renaming a folder opens at most the two blocks at its ends, so it takes time in
  proportion to the number of entries, and not of files.

This module does no I/O.
"""

from __future__ import annotations

import functools
import zlib
from bisect import bisect_left, bisect_right, insort
from collections import Counter
from collections.abc import Sequence
from itertools import accumulate, groupby, takewhile
from typing import Annotated, Final, TypeAlias

import msgspec
from msgspec.structs import replace

from grid.filesystem.events import SIGNATURE_BYTES_MAX, Offset, Part, Signature
from grid.filesystem.views import is_view
from grid.ipc.ranges import Range
from grid.protocol import codec
from grid.storage.blobs.blob import BLOB_BYTES_MAX, BlobId

PATH_BYTES_MAX: Final = 1024
"""The maximum length of a path in bytes. Amazon S3 has the same limit."""
FILE_BYTES: Final = 200
"""The estimated size of one file's records in a snapshot of the catalogue, without its path."""
BLOCK_FILES_MAX: Final = 200
"""The number of files in a full block. Larger blocks compress better, but take longer to open and
close. One operation may do that for each of hundreds of paths, and the peer sends no heartbeat
meanwhile.
"""
DECODED_MAX: Final = 32
"""The number of blocks that are kept decoded, because lookups tend to hit the same block."""

Dot: TypeAlias = tuple[bytes, int]
"""The identity of a log entry: its history and Raft term as one byte string, and its index.

A file carries the dot of the change that gave it its path. If only one of two merging catalogues
has the file, the dot tells whether the other has removed the file or has never seen it.
"""
_Columns: TypeAlias = tuple[list[str], list[int], list[int], list[Offset]]
"""The four lists of `Block.columns`: path endings, positions in `origins`, gaps and sizes."""


class File(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The record for one path. `signature` is empty unless the file defines an SQL view, which
    `is_view` tells from its path (see `views.py`).
    """

    blob: BlobId
    modified_s: codec.Time
    dot: Dot
    signature: Signature = b""


class PackedFile(File, frozen=True):
    """The record for a file that is a `part` of the pack `blob`. It is encoded only in a block."""

    part: Part = (0, 0)
    """The file's offset and size in the pack."""


class Block(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The records of some packed files whose paths are neighbours.

    `origins` has each distinct combination of pack, time and dot, with its number of files and
    their total size. `longest` is the length of the longest path in bytes.

    `columns` is four compressed lists: each file's path without the beginning that all the paths
    share, its position in `origins`, the gap between it and the previous file in the pack, and its
    size. A folder can thus be renamed without decompressing anything.

    For example, d/a.txt (5 bytes at offset 100) and d/b.txt (7 bytes at offset 105) were written to
    one pack together. Their block has the key "d/a.txt" and these fields:

        last      "d/b.txt"
        origins   ((File(pack, time, dot), 2, 12),)
        columns   ["a.txt", "b.txt"], [0, 0], [100, 0], [5, 7]

    The shared beginning "d/" follows from the key and `last`. Gaps are stored in place of offsets
    because most of them are 0, which compresses well.
    """

    last: str
    longest: int
    origins: tuple[tuple[File, Annotated[int, msgspec.Meta(ge=1)], Offset], ...]
    columns: bytes


# The quotes keep this from being taken for a union of messages. It is never encoded.
Entry: TypeAlias = "File | Block"


class Table:
    """An index over `files` and `blocks`, through which all changes to them are made.

    `_keys` is the sorted list of the keys of both dictionaries. The entries of a folder are
    therefore adjacent in it, and bisection finds them.
    """

    def __init__(self, files: dict[str, File], blocks: dict[str, Block]) -> None:
        self.links: Counter[BlobId] = Counter()
        """The number of paths that refer to each blob."""
        self.bytes = 0
        """The estimated size of the entries in a snapshot."""
        self._files = files
        self._blocks = blocks
        self._keys = sorted([*files, *blocks])
        self._opened: set[str] = set()
        """The paths of the packed files that are single entries until `close` is called. They are
        left out of `links` and `bytes` meanwhile.
        """
        for key in self._keys:
            self._count(key, self._entry(key), 1)

    # ---- reading ----

    def get(self, path: str) -> File | None:
        """Return the file at `path`, or None if there is none."""
        next_path, file = self._next_in_block(path)
        return file if next_path == path else self._files.get(path)

    def is_folder(self, path: str) -> bool:
        """Return whether `path` is the root or has files below it."""
        lo, hi = self._span(path)
        # Either an entry starts in the folder, or the folder's files lie inside a block that starts
        # before it.
        return not path or lo < hi or self._next_in_block(path + "/")[0].startswith(path + "/")

    def entries(self, folder: str = "", *, shallow: bool = False) -> list[tuple[str, Entry]]:
        """Return the entries that have files below `folder`, with their keys, sorted.

        The first and the last entry may have other files as well. With `shallow`, only the first
        and the last entry of each subfolder are included, which is enough to name all children.
        """
        index, end = self._span(folder)
        # A block that starts before the folder may reach into it.
        index -= self._block_around(folder + "/") is not None
        entries = []
        while index < end:
            entries.append((key := self._keys[index], self._entry(key)))
            # With `shallow`, jump from a subfolder's first entry to its last.
            slash = key.find("/", len(folder) + 1) if shallow and is_below(key, folder) else -1
            index = index + 1 if slash < 0 else max(index + 1, self._span(key[:slash])[1] - 1)
        return entries

    def neighbours(self, path: str) -> Sequence[tuple[str, File]]:
        """Return the files of the block whose range of paths includes `path`, if there is one."""
        key = self._block_around(path)
        return () if key is None else files_of(key, self._blocks[key])

    def _entry(self, key: str) -> Entry:
        return self._files.get(key) or self._blocks[key]

    def _span(self, folder: str) -> Range:
        """Return the range of positions in the sorted `_keys` that lie below `folder`."""
        if not folder:
            return 0, len(self._keys)
        # "0" is the character after "/", so it sorts just after all paths in the folder.
        return bisect_left(self._keys, folder + "/"), bisect_left(self._keys, folder + "0")

    def _block_around(self, path: str) -> str | None:
        """Return the key of the block whose range of paths includes `path`, if there is one."""
        # Only the last entry that starts at or before `path` can be that block.
        if self._blocks and (index := bisect_right(self._keys, path)):
            key = self._keys[index - 1]
            block = self._blocks.get(key)
            if block is not None and path <= block.last:
                return key
        return None

    def _next_in_block(self, path: str) -> tuple[str, File | None]:
        """Return the first file at or after `path` in the block around `path`, or ("", None)."""
        # The tuple `(path,)` sorts just before `(path, file)`, so no records are compared.
        at = bisect_left(files := self.neighbours(path), (path,))
        return files[at] if at < len(files) else ("", None)

    # ---- changing ----

    def link(self, key: str, entry: Entry) -> None:
        """Add a file in place of any other at its path, or add a block whose range is unused.

        `link` and `unlink` add and remove names, as in a Unix file system.
        """
        self._open(key)
        if key in self._files:
            self._count(key, self._files[key], -1)
        else:
            insort(self._keys, key)
        if isinstance(entry, Block):
            self._blocks[key] = entry
        elif isinstance(entry, PackedFile):
            self._files[key] = entry
            self._opened.add(key)
        else:
            # Only a path for SQL views keeps a signature, and only there does `cost` allow for one.
            self._files[key] = entry if is_view(key) else replace(entry, signature=b"")
            self._opened.discard(key)
        self._count(key, entry, 1)

    def unlink(self, path: str) -> int:
        """Remove a file, or all files below a folder. Return the number of files removed."""
        return self._cut(*self._isolate(path))

    def unlink_block(self, key: str) -> None:
        """Remove the block whose first path is `key`."""
        index = bisect_left(self._keys, key)
        self._cut(index, index + 1)

    def moved(self, source: str, target: str, dot: Dot) -> dict[str, Entry]:
        """Return the entries that a file or folder would have under the name `target`.

        No path changes yet: the caller links the result. `dot` identifies the rename or copy.
        """
        new_entries: dict[str, Entry] = {}
        for key in self._keys[slice(*self._isolate(source))]:
            entry = self._entry(key)
            new_key = target + key[len(source) :]
            if isinstance(entry, File):
                new_entries[new_key] = replace(entry, dot=dot)
            else:
                new_entries[new_key] = Block(
                    target + entry.last[len(source) :],
                    entry.longest + len(target.encode()) - len(source.encode()),
                    tuple((replace(file, dot=dot), *sums) for file, *sums in entry.origins),  # type: ignore[misc]
                    entry.columns,
                )
        return new_entries

    def close(self) -> None:
        """Compress the packed files that are single entries into blocks. This undoes `_open`, and
        the table remains usable.
        """
        paths = sorted(self._opened)
        self._opened = set()
        # A block must not span another entry, so find the runs of paths that are adjacent in
        # `_keys`. Within a run, the index in `_keys` minus the index in `paths` is constant.
        runs = groupby(enumerate(paths), lambda each: bisect_left(self._keys, each[1]) - each[0])
        for run in [[path for _, path in run] for _, run in runs]:
            # Split evenly: 201 files give blocks of 100 and 101, and not of 200 and 1.
            block_count = -(-len(run) // BLOCK_FILES_MAX)
            for number in range(block_count):
                start = len(run) * number // block_count
                end = len(run) * (number + 1) // block_count
                block_paths = run[start:end]
                block = _compress(block_paths, [self._files.pop(path) for path in block_paths])  # type: ignore[misc]
                index = bisect_left(self._keys, block_paths[0])
                del self._keys[index : index + len(block_paths)]
                self.link(block_paths[0], block)

    def _isolate(self, path: str) -> Range:
        """Return the positions of the entries of a file or folder, after opening the blocks that
        it shares with other files.
        """
        if self.get(path) is not None:
            self._open(path)
            index = bisect_left(self._keys, path)
            return index, index + 1
        # `path` is a folder. Only a block that spans one of its two bounds (see `_span`) can hold
        # files from both inside and outside it.
        self._open(path + "/")
        self._open(path + "0")
        return self._span(path)

    def _open(self, path: str) -> None:
        """Replace the block around `path`, if there is one, with an entry for each file."""
        if (key := self._block_around(path)) is not None:
            files = dict(files_of(key, self._blocks[key]))
            index = bisect_left(self._keys, key)
            self._cut(index, index + 1)
            self._keys[index:index] = files
            self._files |= files
            self._opened.update(files)

    def _cut(self, lo: int, hi: int) -> int:
        """Remove the entries at these positions, and return their number of files."""
        keys = self._keys[lo:hi]
        self._keys[lo:hi] = []
        self._opened.difference_update(keys)
        return sum(
            self._count(key, (self._files if key in self._files else self._blocks).pop(key), -1)
            for key in keys
        )

    def _count(self, key: str, entry: Entry, sign: int) -> int:
        """Add an entry to `links` and `bytes` if `sign` is 1, or subtract it if `sign` is -1.

        Return the entry's number of files.
        """
        # A single packed file is temporary. It is counted when `close` links its new block.
        if isinstance(entry, PackedFile):
            return 1
        self.bytes += sign * cost(key, entry)
        file_count = 0
        for file, count, _ in origins(entry):
            file_count += count
            self.links[file.blob] += sign * count
            if not self.links[file.blob]:
                self.links.pop(file.blob)
        return file_count


def is_below(path: str, folder: str) -> bool:
    """Return whether `path` lies in `folder`, at any depth."""
    return not folder or path.startswith(folder + "/")


def shared_start(first: str, last: str) -> str:
    """Return the characters with which all paths from `first` to `last` begin."""
    return first[: sum(takewhile(bool, map(str.__eq__, first, last)))]


def origins(entry: Entry) -> tuple[tuple[File, int, int | None], ...]:
    """Summarize an entry without decompressing it, as (record, number of files, total size).

    A block has one such triple for each group of files that were written to one pack together. A
    single file has one triple, whose size is None because the file is as large as its blob.
    """
    return entry.origins if isinstance(entry, Block) else ((entry, 1, None),)


def cost(key: str, entry: Entry | None = None) -> int:
    """Estimate how many bytes an entry, or else a file at `key`, adds to a snapshot."""
    if isinstance(entry, Block):
        return 2 * entry.longest + FILE_BYTES * len(entry.origins) + len(entry.columns)
    return FILE_BYTES + len(key.encode()) + (SIGNATURE_BYTES_MAX if is_view(key) else 0)


def files_of(key: str, entry: Entry) -> Sequence[tuple[str, File]]:
    """Return the paths and records of an entry's files, sorted."""
    return _decompress(key, entry) if isinstance(entry, Block) else [(key, entry)]


def _compress(paths: list[str], files: list[PackedFile]) -> Block:
    prefix_length = len(shared_start(paths[0], paths[-1]))
    # Each (pack, time, dot) maps to (position in `origins`, number of files, total size).
    totals: dict[tuple[BlobId, float, Dot], tuple[int, int, int]] = {}
    origin_indexes = []
    gaps = []
    end = 0
    for file in files:
        offset, size = file.part
        origin = file.blob, file.modified_s, file.dot
        position, count, total_bytes = totals.get(origin, (len(totals), 0, 0))
        totals[origin] = position, count + 1, total_bytes + size
        origin_indexes.append(position)
        gaps.append(offset - end)
        end = offset + size
    columns = (
        [path[prefix_length:] for path in paths],
        origin_indexes,
        gaps,
        [file.part[1] for file in files],
    )
    return Block(
        paths[-1],
        max(len(path.encode()) for path in paths),
        tuple((File(*origin), count, size) for origin, (_, count, size) in totals.items()),
        zlib.compress(msgspec.msgpack.encode(columns)),
    )


@functools.lru_cache(DECODED_MAX)
def _decompress(key: str, block: Block) -> Sequence[tuple[str, File]]:
    """Return a block's files. A malformed block has none, because a faulty peer can send one to be
    merged, and an exception would stop every replica.
    """
    prefix = shared_start(key, block.last)
    origin_records = [file for file, _, _ in block.origins]
    try:
        # The limit stops a decompression bomb. It is twice what the paths of a full block can take.
        data = zlib.decompressobj().decompress(block.columns, 2 * BLOCK_FILES_MAX * PATH_BYTES_MAX)
        path_endings, origin_indexes, gaps, sizes = msgspec.msgpack.decode(data, type=_Columns)
        # The running total of gaps and sizes is the offset at which each file ends in its pack.
        ends = accumulate(map(sum, zip(gaps, sizes, strict=True)))
        rows = zip(
            path_endings, map(origin_records.__getitem__, origin_indexes), ends, sizes, strict=True
        )
        return [
            (
                prefix + ending,
                PackedFile(origin.blob, origin.modified_s, origin.dot, b"", (end - size, size)),
            )
            for ending, origin, end, size in rows
            if size <= end <= BLOB_BYTES_MAX
        ][:BLOCK_FILES_MAX]
    except (zlib.error, ValueError, IndexError):
        return []
