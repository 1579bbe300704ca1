"""Computes the answers to listings and health checks of `grid://`, the shared file system.

A peer that has a replica of the catalogue (the table of all file names) calls this module when
another peer queries it. A long listing is sent in pages. All pages come from the state of the
catalogue at the time of the first request, so the listing is consistent.

Small files are stored many to a blob, which is called a pack. An entry of the catalogue's table is
therefore either one file, or a compressed block with the records of many packed files (see
`table.py`). There may be millions of those, so a block is decompressed only when its paths are
needed.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby, islice
from typing import Final, NamedTuple

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.filesystem.catalogue import Catalogue
from grid.filesystem.events import Content
from grid.filesystem.messages import Health, List, Page, Row, Status
from grid.filesystem.plan import COPIES
from grid.filesystem.table import (
    FILE_BYTES,
    PATH_BYTES_MAX,
    Block,
    Entry,
    File,
    PackedFile,
    files_of,
    is_below,
    origins,
)
from grid.storage.blobs.blob import BlobId

PAGE_ROWS: Final = (1 << 20) // (PATH_BYTES_MAX + 2 * FILE_BYTES)
"""The number of rows in a page. It is chosen so that a page fits into a message even if every path
has the maximum length.
"""
LISTINGS_MAX: Final = 32
"""The maximum number of partly read listings that are kept. Beyond this number, the oldest listing
is dropped, and the client that was reading it must start again.
"""
EXAMPLES_MAX: Final = 10
"""The number of unavailable files that a health report names."""


_Holders = tuple[PeerId, ...]
"""The peers that have a copy of one blob."""


class _Unsent(NamedTuple):
    """The remainder of a listing: the rows that were read ahead, and an iterator over the rest."""

    read_ahead: list[Row]
    rest: Iterator[Row]


class Listings:
    """The unsent rows of each listing in progress, keyed by a random token called a cursor."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._unsent = BoundedTable[bytes, _Unsent](LISTINGS_MAX)

    def page(self, state: Catalogue, asked: List, stale: bool) -> Page:
        """Return the first page of a listing, or the next page if the request has a cursor.

        The page has no rows if the path or the cursor is unknown. `stale` tells the client that
        `state` might be out of date.
        """
        if asked.cursor:
            rows, rest = self._unsent.pop(asked.cursor, _Unsent([], iter(())))
        else:
            rows = []
            rest = _rows(state, asked.path, asked.depth)
        # Reading one row more than fits shows whether there is another page.
        rows.extend(islice(rest, PAGE_ROWS + 1 - len(rows)))
        cursor = b""
        if len(rows) > PAGE_ROWS:
            cursor = self._rng.randbytes(8)
            self._unsent[cursor] = _Unsent([rows.pop()], rest)
        return Page(rows, cursor, stale)


def _rows(state: Catalogue, path: str, depth: int) -> Iterator[Row]:
    """Return all rows of a listing.

    A `depth` of 0 lists `path` itself, 1 lists its children, and -1 lists all files below it.
    """
    if (file := state.table.get(path)) is not None:
        return iter([_row(path, file, state.contents, file.signature)])
    if depth == 0:
        return iter([Row(path)] if state.table.is_folder(path) else [])
    entries = state.table.entries(path, shallow=depth > 0)
    # The entries never change, but a blob's record may be gone by the time of a later page.
    contents = {blob: state.contents[blob] for _, entry in entries for blob in _blobs_of(entry)}
    if not any(isinstance(entry, Block) for _, entry in entries):
        return iter(sorted(_expand(entries, contents, path, depth), key=lambda row: row.path))
    return _expand(entries, contents, path, depth)


def _blobs_of(entry: Entry) -> Iterator[BlobId]:
    """Yield the blobs that hold an entry's files, without decompressing the entry."""
    return (file.blob for file, _, _ in origins(entry))


def _expand(
    entries: list[tuple[str, Entry]], contents: Mapping[BlobId, Content], folder: str, depth: int
) -> Iterator[Row]:
    """Yield the rows for the files below `folder`, or for its children if `depth` is positive."""

    def listed_path(item: tuple[str, File]) -> str:
        """Return the file's own path, or that of the subfolder which is listed in its place."""
        path, _ = item
        slash = path.find("/", len(folder) + 1) if depth > 0 else -1
        return path if slash < 0 else path[:slash]

    for name, files in groupby(_files_below(entries, folder), listed_path):
        path, file = next(files)
        yield _row(path, file, contents) if path == name else Row(name)


def _files_below(entries: Iterable[tuple[str, Entry]], folder: str) -> Iterator[tuple[str, File]]:
    for key, entry in entries:
        for path, file in files_of(key, entry):
            if is_below(path, folder):
                yield path, file


def _row(path: str, file: File, contents: Mapping[BlobId, Content], signature: bytes = b"") -> Row:
    part = file.part if isinstance(file, PackedFile) else None
    return Row(path, contents[file.blob], file.modified_s, signature, part)


def health(
    state: Catalogue,
    statuses: Mapping[PeerId, Status],
    asker: PeerId,
    stale: bool,
    cut_off: Collection[PeerId] = (),
) -> Health:
    """Count the files that have too few copies, or none, on the peers in `statuses`.

    `statuses` contains the peers that currently answer. The result also counts the files that would
    be lost if `asker` left the grid. A file is also unavailable if `asker` can't read it, because
    its copies are all on the peers in `cut_off`.
    """
    wanted_copies = min(COPIES, sum(status.stores for status in statuses.values()))
    entries: list[tuple[str, Entry]] = [*state.files.items(), *state.blocks.items()]
    # Files with the same holders are equally available, so each set of holders is judged once.
    files_by_holders = Counter[_Holders]()
    total_bytes = 0
    for _, entry in entries:
        # `origins` sums up an entry for each blob, as (a record that names the blob, number of
        # files, their bytes). The bytes are None for a file that is a whole blob.
        for file, count, packed_bytes in origins(entry):
            content = state.contents[file.blob]
            files_by_holders[content.holders] += count
            total_bytes += content.size if packed_bytes is None else packed_bytes

    under_replicated = only_on_asker = unavailable = 0
    unavailable_holder_sets: set[_Holders] = set()
    for holders, count in files_by_holders.items():
        online = [peer for peer in holders if peer in statuses]
        if 0 < len(online) < wanted_copies:
            under_replicated += count
        if asker in online and all(peer == asker or statuses[peer].leaving for peer in online):
            only_on_asker += count
        # This also holds if no holder is online.
        if all(peer in cut_off for peer in online):
            unavailable += count
            unavailable_holder_sets.add(holders)

    examples = (
        _paths_held_by(unavailable_holder_sets, entries, state.contents)
        if unavailable_holder_sets
        else ()
    )
    return Health(
        files=files_by_holders.total(),
        bytes=total_bytes,
        wanted=wanted_copies,
        under_replicated=under_replicated,
        unavailable=unavailable,
        only_here=only_on_asker,
        examples=tuple(islice(examples, EXAMPLES_MAX)),
        stale=stale,
    )


def _paths_held_by(
    holder_sets: set[_Holders], entries: list[tuple[str, Entry]], contents: Mapping[BlobId, Content]
) -> Iterator[str]:
    """Yield the path of each file whose holders are one of `holder_sets`."""

    def matches(blob: BlobId) -> bool:
        return contents[blob].holders in holder_sets

    for key, entry in entries:
        # Decompressing a block is slow, so skip the blocks that have no such file.
        if any(map(matches, _blobs_of(entry))):
            yield from (path for path, file in files_of(key, entry) if matches(file.blob))
