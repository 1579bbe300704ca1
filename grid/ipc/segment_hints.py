"""Records how a script divided its tasks into segments, so that a rerun can divide them the same
way.

A segment holds the pickled arguments of consecutive tasks. When another peer takes over a job, it
reruns the script and reuses the recorded results of tasks whose arguments match. Matching is
cheapest when the segments have identical bytes, which requires identical boundaries.

Before the rerun, the peer saves the earlier boundaries to a file with `write`. It sends the file's
path to the script's process (in `wire.Setup.replay`). That process reads the file with `Record`.
The file has one entry for each `grid.map` of the earlier run. In the rerun, each map takes the next
unused entry that has its function name and its `ordered` flag. The entries are only hints: a wrong
or damaged one costs time but changes no result. Calls made with `grid.submit` are matched one by
one, and have no entries.

The file holds a msgpack list of `StageCuts`, in the order in which the script started its maps.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict, deque
from collections.abc import Iterable

import msgspec

from grid import msgpack


class StageCuts(msgspec.Struct, array_like=True, frozen=True):
    """The number of tasks in each segment of one `grid.map` of the script, in order."""

    name: str
    ordered: bool
    counts: tuple[int, ...]


def write(path: str | os.PathLike[str], stages: Iterable[StageCuts]) -> None:
    """Write the hints for `stages` to the file at `path`. Raises OSError."""
    with open(path, "wb") as file:
        file.write(msgpack.Encoder().encode(list(stages)))


class Record:
    """The hints that were read from the file at `path`.

    There are no hints if `path` is "" or the file can't be read.
    """

    def __init__(self, path: str) -> None:
        self._stages: defaultdict[tuple[str, bool], deque[StageCuts]] = defaultdict(deque)
        if path:
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                for stage in msgpack.Decoder[list[StageCuts]](list[StageCuts]).decode(file.read()):
                    self._stages[stage.name, stage.ordered].append(stage)

    def take(self, name: str, ordered: bool) -> deque[int]:
        """Remove the next entry with this name and ordering, and return its segments' task counts.

        The result is empty if there is no such entry.
        """
        try:
            return deque(self._stages[name, ordered].popleft().counts)
        except IndexError:
            return deque()
