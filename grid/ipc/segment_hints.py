"""How an earlier run of the script cut its maps into segments, so that this run cuts them alike.

Then segments of the same items have the same bytes, and their recorded results count. The peer
writes the file (`write`) before it starts the script again, and names it in the driver's
Setup.replay. The n-th map with a given (name, ordered) follows the n-th record of that key
(`Record.take`). A wrong or damaged record costs time, never exactness. Submitted calls are matched
one by one: their stages have no record.

The file is msgpack: a list of `StageCuts` in the order in which the stages were opened.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict, deque
from collections.abc import Iterable

import msgspec

from grid import msgpack


class StageCuts(msgspec.Struct, array_like=True, frozen=True):
    """One of the driver's own stages: how many tasks each of its segments had, from task 0 on."""

    name: str
    ordered: bool
    counts: tuple[int, ...]


def write(path: str | os.PathLike[str], stages: Iterable[StageCuts]) -> None:
    """Write the file. Raises OSError."""
    with open(path, "wb") as file:
        file.write(msgpack.Encoder().encode(list(stages)))


class Record:
    """The stages of a replay file, each to be taken once; "": there is none."""

    def __init__(self, path: str) -> None:
        self._stages: defaultdict[tuple[str, bool], deque[StageCuts]] = defaultdict(deque)
        if path:
            with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
                for stage in msgpack.Decoder[list[StageCuts]](list[StageCuts]).decode(file.read()):
                    self._stages[stage.name, stage.ordered].append(stage)

    def take(self, name: str, ordered: bool) -> deque[int]:
        """Return how many tasks the segments of the next stage of this key had, if that is
        known.
        """
        try:
            return deque(self._stages[name, ordered].popleft().counts)
        except IndexError:
            return deque()
