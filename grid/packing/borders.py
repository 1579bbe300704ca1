"""Groups a job's input files by content-defined chunking, so that a resubmission uploads little.

`split` divides a sorted list of named items into runs of consecutive items. `staging.py` stores
each run of files as one blob, which is sent again only if it has changed.

Filling each run up to its limit would be simpler, but one added item would then move every later
border, and all those runs would have to be sent again. Instead, a run that is too heavy is cut
before the item whose name has the lowest hash, until all runs fit. Whether an item begins a run
thus depends only on its neighbours within the limit. The price is that runs are half full on
average.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from pathlib import Path

from blake3 import blake3

from grid.storage.blobs.blob import CHUNK_BYTES
from grid.storage.blobs.manifest import MANIFEST_BYTES_MAX


def split(names: Iterable[str], weights: Iterable[int], limit: int) -> Iterator[slice]:
    """Yield the runs in order. Each weighs at most `limit`, unless it has only one item."""
    hashes = [blake3(os.fsencode(name)).digest(8) for name in names]
    prefix_sums = [0, *accumulate(weights)]
    pending_runs = [(0, len(hashes))] if hashes else []
    while pending_runs:
        lo, hi = pending_runs.pop()
        if hi - lo == 1 or prefix_sums[hi] - prefix_sums[lo] <= limit:
            yield slice(lo, hi)
        else:
            # Equal names are cut in the middle, or else each would become a run of its own.
            lowest = min(hashes[lo + 1 : hi])
            middle = (lo + hi) // 2
            cut = middle if hashes[middle] == lowest else hashes.index(lowest, lo + 1)
            pending_runs += [(cut, hi), (lo, cut)]


def write_aligned(path: Path, names: Iterable[str], rows: Sequence[str]) -> None:
    """Write rows of ASCII JSON, with spaces after each run so that the next begins a new chunk.

    A machine that has an earlier version of the file then downloads only the chunks whose rows have
    changed (see `Writer.recheck`), and every release can still read the file. A file that would
    become too large for a manifest is not padded. Raises OSError.
    """
    runs = [*split(names, map(len, rows), CHUNK_BYTES)]
    width = CHUNK_BYTES if len(runs) * CHUNK_BYTES <= MANIFEST_BYTES_MAX else 1
    with path.open("wb") as file:
        for run in runs:
            file.write(b" " * (-file.tell() % width) + "".join(rows[run]).encode("ascii"))
