"""Warns of a command that has missed a file because only other commands of its job got it.

A command's own files, such as its item, are not in the folder of any other command. At home, every
command would see all of them.
"""

from __future__ import annotations

import functools
import glob
import json
import os
import shlex
from collections.abc import Iterable
from typing import Final

from grid.api.commands import plan
from grid.api.errors import tell
from grid.api.folders.changes import Key

TOLD_MAX: Final = 3
"""The number of files that get a warning."""


class OwnFiles:
    """The own files of the commands in the `lines` of a plan, by their names below `root`."""

    def __init__(self, lines: list[str], root: str) -> None:
        self._lines, self._root = lines, root
        self._here = os.path.relpath(os.getcwd(), root)
        self._told: set[str] = set()
        self.names = {name for line in lines for name in self._names_in(line)}

    def _names_in(self, line: str) -> list[str]:
        paths = plan.Call(*json.loads(line)).files
        return [os.path.normpath(os.path.join(self._here, path)) for path in paths]

    @functools.cached_property
    def _by_listing(self) -> dict[str, list[str]]:
        """The files and their folders, under the pattern of the listing that would show them."""
        found: dict[str, list[str]] = {}
        for name in sorted(_with_folders(self.names)):
            found.setdefault(f"{glob.escape(os.path.dirname(name))}/*", []).append(name)
        return found

    def check_miss(self, name: str, is_pattern: bool, key: Key) -> None:
        """Warn if the command at `key` has failed to find or to list another command's file."""
        if len(self._told) >= TOLD_MAX or name in self._told or key[1] >= len(self._lines):
            return
        if is_pattern:
            wanted = self._by_listing.get(name, [])
        else:
            wanted = [name] if name in self.names else []
        had = _with_folders(self._names_in(self._lines[key[1]])) if wanted else ()
        paths = (os.path.join(self._root, each) for each in wanted if each not in had)
        if missed := next((path for path in paths if not os.path.lexists(path)), None):
            self._told.add(name)
            shown = os.path.relpath(missed)
            tell(
                f"a command looked for {shown}, which only the commands that name it get: "
                f"if all commands need that, add --file {shlex.quote(shown)}"
            )


def _with_folders(names: Iterable[str]) -> set[str]:
    """Return these relative paths, and all folders above them."""
    found: set[str] = set()
    for start in names:
        name = start
        while name and name not in found:
            found.add(name)
            name = os.path.dirname(name)
    return found
