"""Computes the answers to listings and health checks of `grid://`, the shared file system.

A peer that has a replica of the catalogue (the table of all file names) calls this module when
another peer queries it. A long listing is sent in pages. All pages come from the state of the
catalogue at the time of the first request, so the listing is consistent.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final

from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.filesystem.catalogue import FILE_BYTES, PATH_BYTES_MAX, Catalogue
from grid.filesystem.messages import Health, List, Page, Row, Status
from grid.filesystem.plan import COPIES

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


class Listings:
    """The unsent rows of each listing in progress, keyed by a random token called a cursor."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._rests = BoundedTable[bytes, list[Row]](LISTINGS_MAX)

    def page(self, state: Catalogue, asked: List, stale: bool) -> Page:
        """Return the first page of a listing, or the next page if the request has a cursor.

        The page has no rows if the path or the cursor is unknown. `stale` tells the client that
        `state` might be out of date.
        """
        rows = (
            self._rests.pop(asked.cursor, [])
            if asked.cursor
            else _rows(state, asked.path, asked.depth)
        )
        if len(rows) <= PAGE_ROWS:
            return Page(rows, b"", stale)
        cursor = self._rng.randbytes(8)
        self._rests[cursor] = rows[PAGE_ROWS:]
        return Page(rows[:PAGE_ROWS], cursor, stale)


def _rows(state: Catalogue, path: str, depth: int) -> list[Row]:
    if (file := state.files.get(path)) is not None:
        return [Row(path, state.contents[file.blob], file.modified_s, file.signature)]
    if depth == 0 and state.is_folder(path):
        return [Row(path)]
    paths = state.below(path) if depth < 0 else sorted(state.children(path))
    files = ((each, state.files.get(each)) for each in paths)
    return [
        Row(each, state.contents[file.blob], file.modified_s) if file else Row(each)
        for each, file in files
    ]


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
    contents = [state.contents[file.blob] for file in state.files.values()]
    size, under_replicated, only_here, lost = sum(content.size for content in contents), 0, 0, set()
    for known, count in Counter(content.holders for content in contents).items():
        holders = [peer for peer in known if peer in statuses]
        under_replicated += count * (0 < len(holders) < wanted)
        only_here += count * (
            asker in holders and all(peer == asker or statuses[peer].leaving for peer in holders)
        )
        if all(peer in cut_off for peer in holders):
            lost.add(known)
    unavailable = [
        path
        for path, content in zip(state.files, contents, strict=True)
        if lost and content.holders in lost
    ]
    return Health(
        len(state.files),
        size,
        wanted,
        under_replicated,
        len(unavailable),
        only_here,
        tuple(unavailable[:EXAMPLES_MAX]),
        stale,
    )
