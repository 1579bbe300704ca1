"""Decides on whose behalf a path is looked up, by the frames on the stack.

`unsent_hooks.py` tells three kinds of caller apart:

- The job's own code means what it asks, also through helpers such as `pathlib`.
- A library counts too, except where it searches the home and the folders above the project.
- An import, or the grid's own work, doesn't concern the user.
"""

from __future__ import annotations

import os
from typing import Final, NamedTuple

from grid.api.folders import real_paths, sandbox_messages
from grid.api.folders.observer import Event
from grid.api.folders.unsent_list import Names
from grid.api.module_lookup import frame_module, top_package
from grid.ipc import advice, wire

_HELPER_MODULES: Final = "os", "genericpath", "posixpath", "glob", "pathlib", "shutil"
"""A lookup by one of these modules counts as that of the code which has called the module."""
_IMPORTING_MODULES: Final = (
    *("grid", "importlib", "importlib_metadata", "zipimport", "pkgutil", "pkg_resources"),
    *("linecache", "inspect", "site"),
)
"""The lookups of these modules are steps of an import or of the grid's own work."""
_CREATING_HELPERS: Final = {"makedirs", "copy", "copy2", "copyfile", "move"}
"""These functions test for a path only in order to write it."""
_MATCHING_HELPERS: Final = {"_iterdir", "_select_from", "select_wildcard", "select_recursive_step"}
"""These functions list folders for a pattern, which has been checked as a whole."""


class Caller(NamedTuple):
    """The code on whose behalf a call is made."""

    is_job: bool
    helpers: set[str]
    """The names of the standard library's functions between that code and the call."""

    @property
    def is_creating(self) -> bool:
        return not self.helpers.isdisjoint(_CREATING_HELPERS)

    @property
    def is_matching(self) -> bool:
        return not self.helpers.isdisjoint(_MATCHING_HELPERS)


def caller_of(event: Event, setup: wire.Setup, names: Names) -> Caller | None:
    """Return the code that has made a call, or None if its lookups don't concern the user."""
    helpers: set[str] = set()
    for frame in event.call.callers():
        if sandbox_messages.is_job_code(frame, setup):
            return Caller(is_job=True, helpers=helpers)
        package = top_package(frame_module(frame))
        # A `DirEntry` that was passed to a task looks up its path anew.
        if frame.f_code.co_qualname.startswith("DirEntry."):
            continue
        if package in _IMPORTING_MODULES:
            return None
        if package not in _HELPER_MODULES:
            break
        helpers.add(frame.f_code.co_name)
    # A library's search counts only where the job has told it to look.
    if names.to_name(event.path) in names.searched:
        texts = filter(None, sandbox_messages.texts_from_job(event.call, setup))
        given = (os.path.abspath(real_paths.expanded(text)) for text in texts)
        if not any(advice.contains(each, event.path) for each in given):
            return None
    return Caller(is_job=False, helpers=helpers)
