"""Recognises a program's search for a file in each folder above its own.

Formatters and linters find their settings that way. In a job, those folders are the peer's and not
the user's, so a warning for each hidden path would be long and would suggest the wrong folders. A
search gets the single line `WARNING` instead. It gets none if `grid submit` has found that no
folder above the user's has that name.

A plain test of /data or ~/a.csv also looks into a folder above the job's, and must keep its own
warning. A lookup is therefore a step of a search only in these cases:

- It looks into the peer's own folders, which no program names on purpose.
- The previous lookup of that name was one folder higher or lower.
- It seeks a name such as style.toml directly in /, where a search from the top begins.
"""

from __future__ import annotations

import os
from typing import Final

from grid.api.folders import unsent_list
from grid.ipc import patterns, wire
from grid.ipc.advice import contains

WARNING: Final = (
    "the job looked for files in the folders above its own, which the sandbox hides. "
    "If it needs one of yours, such as a file of settings, add --file ../NAME"
)
"""All processes and machines use the same text, so that the script prints it once."""
NAMES_MAX: Final = 1_000
"""The number of names whose latest lookup a process remembers."""

_latest: dict[str, tuple[str, bool]] = {}
"""Maps a name to the folder in which it was last sought, and whether that was part of a search."""


def warning(path: str, setup: wire.Setup) -> str | None:
    """Record that the job has missed an absolute path, and return the warning if it is hidden.

    Return "" if the lookup needs no warning, and None if it is no step of a search.
    """
    path = os.path.normpath(path)
    folder = os.path.commonpath([path, setup.workdir or "/"])
    name = os.path.relpath(path, folder)
    is_search = _is_step(folder, name, setup)
    # `grid submit` has also looked into the user's home folder, and those above it.
    is_checked = is_search or contains(folder, os.path.expanduser("~"))
    if is_checked and name.partition("/")[0] in unsent_list.marked(setup, patterns.NOT_ABOVE):
        return ""
    return WARNING if is_search else None


def _is_step(folder: str, name: str, setup: wire.Setup) -> bool:
    """Record a lookup of `name` in `folder`, and return True if it is a step of a search."""
    previous, was_step = _latest.get(name, (folder, False))
    if previous == folder:
        continues = was_step
    else:
        continues = previous == os.path.dirname(folder) or folder == os.path.dirname(previous)
    is_in_peer = bool(setup.home) and contains(setup.home, folder)
    begins_at_top = folder == "/" and "." in name and "/" not in name
    is_step = continues or is_in_peer or begins_at_top
    if len(_latest) >= NAMES_MAX:
        _latest.clear()
    _latest[name] = folder, is_step
    return is_step
