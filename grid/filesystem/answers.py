"""What a replica answers from its catalogue. A listing is of one moment, however many pages it
has.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Mapping
from typing import Final

from dht.core.identity import PeerId
from grid.filesystem.catalogue import FILE_BYTES, PATH_BYTES_MAX, Catalogue
from grid.filesystem.messages import Health, List, Page, Row, Status
from grid.filesystem.plan import COPIES

PAGE_ROWS: Final = (1 << 20) // (PATH_BYTES_MAX + 2 * FILE_BYTES)
"""So that a page fits a message."""
LISTINGS_MAX: Final = 32
"""That are being paged through. The reader of an older one begins again."""
EXAMPLES_MAX: Final = 10


class Listings:
    """The rest of each listing that is being read."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._rests: dict[bytes, list[Row]] = {}

    def page(self, state: Catalogue, asked: List, stale: bool) -> Page:
        """Return the next page; one without rows if there is no such path or cursor."""
        rows = (
            self._rests.pop(asked.cursor, [])
            if asked.cursor
            else _rows(state, asked.path, asked.depth)
        )
        if len(rows) <= PAGE_ROWS:
            return Page(rows, b"", stale)
        cursor = self._rng.randbytes(8)
        self._rests[cursor] = rows[PAGE_ROWS:]
        if len(self._rests) > LISTINGS_MAX:
            del self._rests[next(iter(self._rests))]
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
    state: Catalogue, statuses: Mapping[PeerId, Status], asker: PeerId, stale: bool
) -> Health:
    """Count the files by how many of their holders answer."""
    wanted = min(COPIES, sum(status.stores for status in statuses.values()))
    contents = [state.contents[file.blob] for file in state.files.values()]
    size, few, only_here, lost = sum(content.size for content in contents), 0, 0, set()
    for known, count in Counter(content.holders for content in contents).items():
        holders = [peer for peer in known if peer in statuses]
        few += count * (0 < len(holders) < wanted)
        only_here += count * (
            asker in holders and all(peer == asker or statuses[peer].leaving for peer in holders)
        )
        if not holders:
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
        few,
        len(unavailable),
        only_here,
        tuple(unavailable[:EXAMPLES_MAX]),
        stale,
    )
