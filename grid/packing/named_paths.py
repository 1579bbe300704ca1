"""Tells a job what the user has at the paths outside its folder that its code names.

A job can't see the rest of the user's machine. If it finds nothing at /data/images, only the
submission can say whether the user has that folder, so that the job must fail. The answers join
the facts of `unsent.py`. They reveal no name that the job's own files and arguments don't have.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, TypeAlias

from grid.ipc import advice, patterns
from grid.ipc.unsent_facts import Claim, Fact, Shape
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
_Found: TypeAlias = Iterator[tuple[str, Fact]]
"""Absolute paths that the user has, each with the fact that tells the job."""


def facts(
    collector: FileCollector, root: Path, without: Without, lacks: Callable[[str], bool]
) -> Iterator[Fact]:
    """Yield the facts for a job whose tarball has this `root`, and which `lacks` some paths."""
    found = [
        *_absolute(collector),
        *_relative(collector, root, lacks),
        *_searched(collector, root, lacks),
    ]
    for path, fact in found:
        if not without.covers(path):
            yield fact
            if not file_servers.answers(path) or os.path.isdir(path):
                yield fact._replace(shape=Shape.CLOSED)
    for path in filter(credentials.objection, collector.outside):
        yield Fact(os.path.relpath(path, root), claim=Claim.WITHHELD)
    for path in without.paths:
        yield from (Fact(name, claim=Claim.ABSENT) for name in _spellings(path, root))


def complete_patterns(collector: FileCollector, root: Path, sent: set[str]) -> Iterator[Fact]:
    """Yield the facts for the patterns all of whose matches are sent."""
    for group in collector.groups.values():
        narrowest = group.fallback or group
        pattern = narrowest.path.replace(UNKNOWN, "*")
        is_sent = narrowest.files is not None and sent.issuperset(narrowest.files)
        if is_sent and patterns.has_magic(pattern):
            yield Fact(os.path.relpath(pattern, root), claim=Claim.ABSENT)


def _absolute(collector: FileCollector) -> _Found:
    """Find the paths that the code spells from the root or the home, such as ~/data."""
    homes = os.path.expanduser("~"), os.path.realpath(os.path.expanduser("~"))
    for text in islice(collector.named, PATHS_MAX):
        path = os.path.normpath(os.path.expanduser(text))
        is_common = _NOT_THE_USERS.match(path) or any(advice.contains(path, each) for each in homes)
        if not is_common and (not file_servers.answers(path) or os.path.exists(path)):
            yield path, Fact(os.path.normpath(text), claim=Claim.OUTSIDE)


def _relative(collector: FileCollector, root: Path, lacks: Callable[[str], bool]) -> _Found:
    """Find the relative paths that lead out of the job's folders, such as ../../data."""
    for path in collector.outside:
        if lacks(path) and os.path.exists(path):
            yield path, Fact(os.path.relpath(path, root), claim=Claim.OUTSIDE)


def _searched(collector: FileCollector, root: Path, lacks: Callable[[str], bool]) -> _Found:
    """Find the code's words in the home and above the working folder, where it may search."""

    def named_in(folder: Path) -> Iterator[Path]:
        for name in _names_in(folder, collector.words):
            path = str(folder / name)
            if not _NOT_THE_USERS.match(path) and (not file_servers.answers(path) or lacks(path)):
                yield folder / name

    for folder in collector.cwd.parents:
        for path in named_in(folder):
            # A name such as /data is the system's, whereas /settings.toml may be the user's.
            is_systems = folder == folder.parent and "." not in path.name
            if not is_systems:
                name = os.path.relpath(path, root)
                yield str(path), Fact(name, claim=Claim.OUTSIDE, is_searched=True)
    for path in named_in(Path.home().resolve()):
        yield str(path), Fact(f"~/{path.name}", claim=Claim.OUTSIDE, is_searched=True)


def _spellings(path: str, root: Path) -> tuple[str, str, str]:
    """Return the names by which a job may ask for an absolute path."""
    home = os.path.expanduser("~")
    home = home if advice.contains(home, path) else os.path.realpath(home)
    return path, os.path.relpath(path, root), f"~/{os.path.relpath(path, home)}"


def _names_in(folder: Path, words: set[str]) -> list[str]:
    with contextlib.suppress(OSError), os.scandir(folder) as listing:
        return sorted(words.intersection(each.name for each in islice(listing, LOOKED_AT_MAX)))
    return []
