"""Finds the input files that a task's arguments name, so that the task can run where they are.

A script usually passes a file to a task as a plain path or string, as in `grid.map(count,
["logs/a.txt"])`. Input files are stored in blobs called *packs*, and small files share one. Such an
argument becomes a *read hint* (`wire.Read`), which tells the scheduler to prefer a machine that has
the file's pack. A folder's name stands for the files in it. Hints travel beside the pickled
arguments and never change them, so a replay is not affected. A wrong or missing hint costs only a
download.
"""

from __future__ import annotations

import functools
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from pathlib import PosixPath
from typing import Any, Final

from grid.api import files
from grid.api.call_types import DICTS
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.patterns import PACK_BYTES, SMALL_INPUTS_BYTES_MAX

PARTS_MAX: Final = 32
"""The number of elements that are examined in a tuple, list or dict."""
DEPTH_MAX: Final = 4
"""The number of nested containers that are entered, including the two around a call's arguments."""
PATH_CHARS_MAX: Final = 4096
FOLDER_FILES_MAX: Final = 4096
"""A folder with more files gets no hint. It is probably spread over all machines."""
TASK_READS_MAX: Final = 64
"""A task that names more packs gets no hint, because all machines have about as many of them."""
MISSES_MAX: Final = 1000
"""A stage stops looking after this many tasks in a row that name no new input."""


def _paths_in(value: Any, depth: int = DEPTH_MAX) -> Iterator[str]:
    kind = type(value)
    if kind is str or kind is PosixPath or kind is files.File:
        if 0 < len(text := str(value)) <= PATH_CHARS_MAX:
            yield text
    elif depth and (kind is list or kind in DICTS or isinstance(value, tuple)):
        for part in islice(value.values() if kind in DICTS else value, PARTS_MAX):
            yield from _paths_in(part, depth - 1)


paths_in: Callable[[Any], Iterable[str]] = _paths_in
"""Returns the paths in a task's arguments. The script of a batch job replaces this."""


@functools.cache
def _inputs(session: Session) -> files.Inputs:
    """Return the sorted absolute paths of the inputs, with their sizes and packs.

    The list is empty if the inputs are so small that every machine has them.
    """
    rows = files._manifest(session)
    folder = files.script_folder()
    if sum(size for _, size, _ in rows) <= SMALL_INPUTS_BYTES_MAX:
        return []
    join = os.path.join
    normpath = os.path.normpath
    return sorted((normpath(join(folder, name)), size, pack) for name, size, pack in rows)


class InputReads:
    """Makes the read hints of one stage."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._misses = 0
        self.is_looking = True
        """False once the stage has given up (see `MISSES_MAX`)."""
        self._hinted: set[int] = set()
        """The positions in `_inputs` of the small files that have had a hint. Each gets only one,
        or a file that all tasks name, such as a configuration, would draw them to the same machine.
        """

    def of(self, task: int, arguments: Any) -> list[wire.Read]:
        """Return the hints for the task with these arguments."""
        if not self.is_looking:
            return []
        bytes_by_pack: dict[str, int] = {}
        for path in paths_in(arguments):
            inputs = _inputs(self._session)
            for row in _rows_named(inputs, path):
                _, size, pack = inputs[row]
                if size < PACK_BYTES:
                    if row in self._hinted:
                        continue
                    self._hinted.add(row)
                bytes_by_pack[pack] = bytes_by_pack.get(pack, 0) + size
        if not 0 < len(bytes_by_pack) <= TASK_READS_MAX:
            self._misses += 1
            self.is_looking = self._misses < MISSES_MAX
            return []
        self._misses = 0
        # A hint is (task, blob, bytes to read, whether that is the whole blob, known holders).
        return [(task, pack, size, size >= PACK_BYTES, ()) for pack, size in bytes_by_pack.items()]


def _rows_named(inputs: files.Inputs, path: str) -> range:
    """Return the positions in `inputs` of the file at `path`, or of the files in that folder."""
    try:
        path = os.path.abspath(path)
    except (OSError, ValueError):  # The working folder was removed, or the text is not a path.
        return range(0)
    row = bisect_left(inputs, (path,))
    if row < len(inputs) and inputs[row][0] == path:
        return range(row, row + 1)
    # "0" is the character after "/".
    rows = range(bisect_left(inputs, (path + "/",)), bisect_left(inputs, (path + "0",)))
    return rows if len(rows) <= FOLDER_FILES_MAX else range(0)
