"""Interprets `--without PATH|NAME`, by which the user says that a job is meant to lack something.

A job that asks for one of its user's files or variables, and has not been given it, is refused or
fails. With `--without`, the job finds that the file or variable doesn't exist, and goes on.
"""

from __future__ import annotations

import os

from grid.ipc import patterns
from grid.packing.terms import JobOptions


class Without:
    """The paths, patterns and variables of `--without`. One word may be both a path and a name."""

    def __init__(self, options: JobOptions) -> None:
        self._words: list[str] = options.get("without", [])
        self.paths = [os.path.abspath(os.path.expanduser(word)) for word in self._words]
        self._matchers = [*map(patterns.matcher, self.paths)]

    def covers(self, path: str) -> bool:
        """Return whether the job is meant to lack this absolute path, or a folder above it."""
        return path in self.paths or any(matches(path) for matches in self._matchers)

    def has_variable(self, name: str) -> bool:
        """Return whether the job is meant to lack this environment variable."""
        return name in self._words
