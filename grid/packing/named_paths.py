"""Tells a job what the user has at the paths outside its folder that its code names.

A job can't see the rest of the user's machine. If it finds nothing at /data/images, only the
submission can say whether the user has that folder, so that the job must fail. The answers are
entries of the list in `unsent.py`. They reveal no name that the job's own files and arguments
don't have.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final

from grid.ipc import advice, patterns
from grid.packing import credentials, file_servers
from grid.packing.auto_files import FileCollector
from grid.packing.path_literals import UNKNOWN
from grid.packing.without import Without

PATHS_MAX: Final = 1_000
"""The number of named paths that are looked up."""
LOOKED_AT_MAX: Final = 100_000
"""The number of entries that are read in each folder above the project."""
_NOT_THE_USERS: Final = re.compile(
    r"/(dev|proc|sys|etc|usr|s?bin|lib\w*|run|opt|System|Library|Applications)(/|\Z)"
    r"|(/var)?/tmp\Z|(.*/)?\.(git|cache)(/|\Z)|(.*/)?\.(config|local)\Z"
)
"""Matches the paths for which each machine's own answer is the right one."""


def entries(
    collector: FileCollector, root: Path, without: Without, lacks: Callable[[str], bool]
) -> Iterator[str]:
    """Yield the entries for a job whose tarball has this `root`, and which `lacks` some paths."""
    typed_home = os.path.expanduser("~")
    home = os.path.realpath(typed_home)
    for text in islice(collector.named, PATHS_MAX):
        path = os.path.normpath(os.path.expanduser(text))
        holds_home = advice.contains(path, home) or advice.contains(path, typed_home)
        is_common = _NOT_THE_USERS.match(path) or holds_home
        if not is_common and (not file_servers.answers(path) or os.path.exists(path)):
            yield from _present(path, os.path.normpath(text), without)
    for path in collector.outside:
        if lacks(path) and os.path.exists(path):
            yield from _present(path, os.path.relpath(path, root), without)
    for path in filter(credentials.objection, collector.outside):
        yield patterns.WITHHELD + os.path.relpath(path, root)
    # The code may join any of its words to the home folder, or to each folder above its own.
    for folder in dict.fromkeys([*collector.cwd.parents, Path(home)]):
        for name in _names_in(folder, collector.words):
            path = str(folder / name)
            if not _NOT_THE_USERS.match(path) and (not file_servers.answers(path) or lacks(path)):
                # A plain name directly in / is the system's, and no file of settings.
                if folder in collector.cwd.parents and (folder.name or "." in name):
                    yield from _present(path, f"./{os.path.relpath(path, root)}", without)
                if str(folder) == home:
                    yield from _present(path, f"./~/{name}", without)
    # The job is meant to lack these, by whichever spelling it asks for them.
    for path in without.paths:
        in_home = os.path.relpath(path, typed_home if advice.contains(typed_home, path) else home)
        for name in path, os.path.relpath(path, root), f"~/{in_home}":
            yield patterns.ABSENT + name


def complete_patterns(collector: FileCollector, root: Path, sent: set[str]) -> Iterator[str]:
    """Yield the entries for the patterns all of whose matches are sent."""
    for group in collector.groups.values():
        narrowest = group.fallback or group
        pattern = narrowest.path.replace(UNKNOWN, "*")
        is_sent = narrowest.files is not None and sent.issuperset(narrowest.files)
        if is_sent and patterns.has_magic(pattern):
            yield patterns.ABSENT + os.path.relpath(pattern, root)


def _present(path: str, name: str, without: Without) -> Iterator[str]:
    if not without.covers(path):
        yield patterns.OUTSIDE + name
        if not file_servers.answers(path) or os.path.isdir(path):
            yield f"{patterns.OUTSIDE}{name}/"


def _names_in(folder: Path, words: set[str]) -> list[str]:
    with contextlib.suppress(OSError), os.scandir(folder) as listing:
        return sorted(words.intersection(each.name for each in islice(listing, LOOKED_AT_MAX)))
    return []
