"""Keeps Dask's `to_parquet(overwrite=True)` from removing files that its own graph reads.

Dask removes the folder before it computes anything. Its own check compares the text that the user
gave to `read_parquet`, such as "grid://sales", with the target without its protocol, "sales". That
never matches a URL, and no file system can change the first text. It also misses lists of files and
all other readers.

Our file system therefore calls `refuse_if_read` before it removes a folder. Each reader keeps its
files in another form, so we pickle the graph's sources, and look at the strings that pass by. This
can't find a name that a task computes.
"""

from __future__ import annotations

import contextlib
import io
import sys
import traceback
from typing import Any

import cloudpickle

from grid.api.extension import fs

_DATA_PACKAGES = ("pandas", "numpy")
"""The packages whose objects hold rows. Those may be large, and a name among them is only data."""


def refuse_if_read(filesystem: Any, folder: str) -> None:
    """Raise ValueError if Dask's `to_parquet` is the caller, and its frame reads from `folder`."""
    frame = _frame_to_write()
    if frame is None:
        return
    files = set(filesystem.find(folder))
    files_and_folders = set(filesystem.find(folder, withdirs=True))
    for source in frame.expr.walk():
        if source.dependencies():
            continue
        search = _Search(filesystem)
        # A graph for Dask's threads may hold objects that can't be pickled.
        with contextlib.suppress(Exception):
            search.dump(source.operands)
        for text in search.texts:
            is_read = text.startswith("grid://") and fs.normal(text) in files_and_folders
            if is_read or (search.uses_grid and text.lstrip("/") in files):
                raise ValueError(
                    f"can't overwrite grid://{folder}, because the same task graph reads from "
                    "it. Write to another folder, or call persist() on the data frame first"
                )


def _frame_to_write() -> Any:
    """Return the data frame of `to_parquet` if that is Dask's innermost call, and else None."""
    for caller, _ in traceback.walk_stack(sys._getframe()):
        if caller.f_globals.get("__name__", "").startswith("dask."):
            return caller.f_locals.get("df") if caller.f_code.co_name == "to_parquet" else None
    return None


class _Search(cloudpickle.Pickler):  # type: ignore[misc]
    """Collects the strings within an object, and notes whether it holds the grid's file system."""

    def __init__(self, filesystem: Any) -> None:
        super().__init__(io.BytesIO())
        self._filesystem_type = type(filesystem)
        self.texts: list[str] = []
        self.uses_grid = False

    def persistent_id(self, value: Any) -> bool | None:
        """Note `value`. Return None to have its parts searched too."""
        if isinstance(value, str):
            self.texts.append(value)
        elif isinstance(value, self._filesystem_type):
            self.uses_grid = True
        elif not type(value).__module__.startswith(_DATA_PACKAGES):
            return None
        return True
