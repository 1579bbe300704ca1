"""Records how a script divided its tasks into segments, so that a rerun can divide them the same
way.

A segment holds the pickled arguments of consecutive tasks. When another peer takes over a job, it
reruns the script and reuses the recorded results of tasks whose arguments match. Matching is
cheapest when the segments have identical bytes, which requires identical boundaries.

Before the rerun, the peer saves the earlier boundaries to a file with `write`. It sends the file's
path to the script's process (in `wire.Setup.replay`). That process reads the file with
`RecordedHints`. The file has one entry for each `grid.map` of the earlier run. In the rerun, each
map takes the next unused entry that has its function name and its `ordered` flag. The entries are
only hints: a wrong or damaged one changes no result, but finished tasks may run again. Calls made
with `grid.submit` are matched one by one, and have no entries.

The entries are in the order in which the script started its maps. A long job has millions, so they
are written and read in batches. A batch is its size in eight bytes, followed by a msgpack list of
`StageCuts`.
"""

from __future__ import annotations

import itertools
import os
from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final

import msgspec

from grid import msgpack

BATCH_ENTRIES: Final = 1024
AHEAD_MAX: Final = 16_384
"""The search for an entry ends when this many unused entries are in memory."""


class StageCuts(msgspec.Struct, array_like=True, frozen=True):
    """The number of tasks in each segment of one `grid.map` of the script, in order."""

    name: str
    ordered: bool
    counts: tuple[int, ...]


def write(path: str | os.PathLike[str], stages: Iterable[StageCuts]) -> None:
    """Write the hints for `stages` to the file at `path`. Raises OSError."""
    entries = iter(stages)
    with open(path, "wb") as file:
        while batch := list(itertools.islice(entries, BATCH_ENTRIES)):
            data = msgpack.Encoder().encode(batch)
            file.write(len(data).to_bytes(8) + data)


class RecordedHints:
    """The hints that were read from the file at `path`.

    There are no hints if `path` is "" or the file can't be read.
    """

    def __init__(self, path: str) -> None:
        # The entries that were read but not yet taken, by (function name, ordered).
        self._stages: defaultdict[tuple[str, bool], deque[StageCuts]] = defaultdict(deque)
        self._path = path
        self._offset = 0
        # The total number of entries in `_stages`.
        self._ahead = 0

    def _read_batch(self) -> None:
        """Read the next batch. At the end of the file or on an error, clear `_path` to stop."""
        try:
            with open(self._path, "rb") as file:
                file.seek(self._offset)
                size = min(int.from_bytes(file.read(8)), os.fstat(file.fileno()).st_size)
                batch = msgpack.Decoder[list[StageCuts]](list[StageCuts]).decode(file.read(size))
        except (OSError, ValueError):
            self._path = ""
            return
        self._offset += 8 + size
        self._ahead += len(batch)
        for stage in batch:
            self._stages[stage.name, stage.ordered].append(stage)

    def take(self, name: str, ordered: bool) -> deque[int]:
        """Remove the next entry with this name and ordering, and return its segments' task counts.

        The result is empty if there is no such entry.
        """
        while self._path and self._ahead < AHEAD_MAX and not self._stages[name, ordered]:
            self._read_batch()
        if not (entries := self._stages.get((name, ordered))):
            return deque()
        self._ahead -= 1
        return deque(entries.popleft().counts)
