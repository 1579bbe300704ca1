"""What tasks wrote to their stdout, on its way to the stdout of their caller.

It travels with their results, as do the files that they left (`grid.api.folders`). Rules:

- it is written right before the result is handed over, as if the caller had made the call itself;
- prints of results that nobody reads come at the end, in the order of the calls;
- bytes stay as they are, unless the caller has replaced its stdout by a stream of text.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence
from typing import Any

from grid.api.channel import requests
from grid.api.folders import changes, folder
from grid.api.folders.changes import Change, Key

shown_live = False
"""Whether this process shows prints as they are made instead (`grid.api.session.callers`)."""
_kept: dict[Key, list[Any]] = {}


def arrive(found: Sequence[Change], key: Key) -> None:
    """A result has arrived: put its task's files in place, keep its prints. Raises GridError."""
    texts = [change.data for change in found if not change.name]
    if texts:
        if not shown_live:
            _kept.setdefault(key, []).extend(texts)
        found = [change for change in found if change.name]
    folder.arrive(found, key)


def holds(key: Key) -> bool:
    """Whether something that this task wrote was not shown yet."""
    return key in _kept


def show(key: Key) -> None:
    """Write what a task wrote, for its result is handed over now. Raises what stdout raises."""
    if _kept:
        for text in _kept.pop(key, ()):
            _write(text)


def show_all() -> None:
    """Write what belongs to results that nobody read. Raises what stdout raises, GridError."""
    for key in sorted(_kept):
        show(key)


def _write(text: Any) -> None:
    out: Any = sys.stdout
    if out is None:
        return
    if isinstance(text, tuple):
        text = changes.read(requests.current().fetch(*text))
    data = text.encode("utf-8", "surrogateescape") if isinstance(text, str) else text
    if getattr(type(out), "write", None) is io.TextIOWrapper.write:
        out.flush()
        out.buffer.write(data)
        out.flush()
    else:  # a notebook's, a StringIO, one that writes to several places
        out.write(str(data, getattr(out, "encoding", None) or "utf-8", "surrogateescape"))
