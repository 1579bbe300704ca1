"""Interprets `--without PATH|NAME`, by which the user says that a job is meant to lack something.

A job that asks for one of its user's files or variables, and has not been given it, is refused or
fails. With `--without`, nothing sends it unasked, and the job finds that the file or variable
doesn't exist, and goes on.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from grid.ipc import patterns
from grid.packing import typed_paths
from grid.packing.terms import JobOptions

REST: Final = "..."
"""`--without FOLDER/...` accepts that programs other than Python find the unsent files of a closed
folder absent (see `commands/closed_folders.py`). No file has that name, so it withholds nothing.
"""


class Without:
    """The paths, patterns and variables of `--without`. One word may be both a path and a name."""

    def __init__(self, options: JobOptions) -> None:
        self._words: list[str] = options.get("without", [])
        typed = [os.path.abspath(os.path.expanduser(word)) for word in self._words]
        home = os.path.expanduser("~")
        self._homes = os.path.join(home, ""), os.path.join(os.path.realpath(home), "")
        direct = map(self._in_real_home, map(typed_paths.direct, typed))
        self.paths = [*dict.fromkeys([*typed, *direct])]
        self._matchers = [*map(patterns.matcher, self.paths)]

    def covers(self, path: str) -> bool:
        """Return whether the job is meant to lack this absolute path, or a folder above it."""
        if not self.paths:
            return False
        path = self._in_real_home(path)
        return path in self.paths or any(matches(path) for matches in self._matchers)

    def _in_real_home(self, path: str) -> str:
        """Return a path without the links on the way to the home folder."""
        home, real_home = self._homes
        return real_home + path.removeprefix(home) if path.startswith(home) else path

    def has_variable(self, name: str) -> bool:
        """Return whether the job is meant to lack this environment variable."""
        return name in self._words or f"{name}=" in self._words


def from_settings(words: list[str], folder: Path) -> list[str]:
    """Return the values for the words of a script's header or a `pyproject.toml` in `folder`.

    Each word may be a variable's name, or else a path from that folder. It is therefore returned
    twice, as "NAME=" and as an absolute path.
    """
    paths = [str(folder / os.path.expanduser(word)) for word in words]
    return [*(f"{word}=" for word in words), *paths]
