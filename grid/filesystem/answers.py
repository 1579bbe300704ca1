"""Computes the answers to listings and health checks of `grid://`, the shared file system.

A peer that has a replica of the catalogue (the table of all file names) calls this module when
another peer queries it. A long listing is sent in pages. All pages come from the state of the
catalogue at the time of the first request, so the listing is consistent. The rows of packed files
are made only when their page is requested.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import groupby, islice
from typing import Final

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
from grid.storage.blobs.blob import BLOB_ID_BYTES, BlobId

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
UPGRADE: Final = ".Upgrade peergrid on this machine to see the files here"
"""The name of the one file that an earlier release is shown in place of packed files. Such a
release displays no text from other peers except names. With this name, its `grid ls` shows the
advice, and its `grid get` fails with it. Its `grid.files` ignores names that begin with a dot, so
it fails too, and refers to `grid ls`.
"""


class Listings:
    """The unsent rows of each listing in progress, keyed by a random token called a cursor."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._rests = BoundedTable[bytes, tuple[list[Row], Iterator[Row]]](LISTINGS_MAX)

    def page(self, state: Catalogue, asked: List, stale: bool, knows_packs: bool = True) -> Page:
        """Return the first page of a listing, or the next page if the request has a cursor.

        The page has no rows if the path or the cursor is unknown. `stale` tells the client that
        `state` might be out of date.
        """
        rows, rest = (
            self._rests.pop(asked.cursor, ([], iter(())))
            if asked.cursor
            else ([], _rows(state, asked.path, asked.depth, knows_packs))
        )
        # One row more than fits shows whether there is another page.
        rows, cursor = [*rows, *islice(rest, PAGE_ROWS + 1 - len(rows))], b""
        if not knows_packs and any(row.part for row in rows):
            advice = f"{asked.path}/{UPGRADE}".lstrip("/")
            return Page([Row(advice, Content(BlobId(bytes(BLOB_ID_BYTES)), 1))], b"", stale)
        if len(rows) > PAGE_ROWS:
            cursor = self._rng.randbytes(8)
            self._rests[cursor] = [rows.pop()], rest
        return Page(rows, cursor, stale)


def _rows(state: Catalogue, path: str, depth: int, knows_packs: bool) -> Iterator[Row]:
    if (file := state.table.get(path)) is not None:
        return iter([_row(path, file, state.contents, file.signature)])
    if depth == 0:
        return iter([Row(path)] if state.table.is_folder(path) else [])
    entries = state.table.entries(path, shallow=depth > 0)
    # The entries never change, but a blob's record may be gone by the time of a later page.
    blobs = (file.blob for _, entry in entries for file, _, _ in origins(entry))
    contents = {blob: state.contents[blob] for blob in blobs}
    if not any(isinstance(entry, Block) for _, entry in entries):
        return iter(sorted(_expand(entries, contents, path, depth), key=lambda row: row.path))
    if depth < 0 and not knows_packs:
        # An earlier release must get the advice on the first page, and not after some of the files.
        entries.sort(key=lambda each: not isinstance(each[1], Block))
    return _expand(entries, contents, path, depth)


def _expand(
    entries: list[tuple[str, Entry]], contents: Mapping[BlobId, Content], folder: str, depth: int
) -> Iterator[Row]:
    """Yield the rows for the files below `folder`, or for its children if `depth` is positive."""

    def child(each: tuple[str, File]) -> str:
        cut = each[0].find("/", len(folder) + 1) if depth > 0 else -1
        return each[0] if cut < 0 else each[0][:cut]

    for name, files in groupby(_below(entries, folder), child):
        path, file = next(files)
        yield _row(path, file, contents) if path == name else Row(name)


def _below(entries: Iterable[tuple[str, Entry]], folder: str) -> Iterator[tuple[str, File]]:
    return (each for entry in entries for each in files_of(*entry) if is_below(each[0], folder))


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
    wanted = min(COPIES, sum(status.stores for status in statuses.values()))
    entries: list[tuple[str, Entry]] = [*state.files.items(), *state.blocks.items()]
    size, counts = 0, Counter[tuple[PeerId, ...]]()
    for _, entry in entries:
        for file, count, packed_bytes in origins(entry):
            content = state.contents[file.blob]
            counts[content.holders] += count
            size += content.size if packed_bytes is None else packed_bytes
    under_replicated, only_here, lost = 0, 0, set()
    for known, count in counts.items():
        holders = [peer for peer in known if peer in statuses]
        if 0 < len(holders) < wanted:
            under_replicated += count
        if asker in holders and all(peer == asker or statuses[peer].leaving for peer in holders):
            only_here += count
        if all(peer in cut_off for peer in holders):
            lost.add(known)

    def is_lost(file: File) -> bool:
        return state.contents[file.blob].holders in lost

    harmed = (each for each in entries if lost and any(is_lost(of[0]) for of in origins(each[1])))
    examples = (path for path, file in _below(harmed, "") if is_lost(file))
    return Health(
        counts.total(),
        size,
        wanted,
        under_replicated,
        sum(counts[known] for known in lost),
        only_here,
        tuple(islice(examples, EXAMPLES_MAX)),
        stale,
    )
