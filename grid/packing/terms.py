"""The types that many steps of packing pass to each other, and the parts of a module's name."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeAlias

from grid.ipc.advice import contains
from grid.ipc.errors import PackError

FileSpec: TypeAlias = tuple[str, Path]
"""A path, folder or pattern of `--file`, and the folder that it is relative to."""
ImportSites: TypeAlias = dict[str, str]
"""Maps the dotted name of each module to the "file:line" of an import of it."""
InputPaths: TypeAlias = dict[str, str]
"""Maps the name of each input file in the job's manifest to its path on this machine."""
JobOptions: TypeAlias = Mapping[str, Any]
"""The options of a job by their names, from the command line or the script's header."""
NamedFiles: TypeAlias = dict[str, Path]
"""Maps each name in a tarball, a wheel or a model to the file on this machine."""
Notes: TypeAlias = list[str]
"""Remarks and warnings (see `warning_note`) for the user. Each step of packing appends its own."""
OptionValues: TypeAlias = dict[str, Any]
"""`JobOptions` to which entries may be added."""
OrderedSet: TypeAlias = dict[str, None]
"""Strings without repetitions, in the order in which they were added."""
OwnFiles: TypeAlias = dict[Path, Path]
"""Maps each path in a shell's editable packages to the file that it gets there, usually itself."""
PeersIndex: TypeAlias = Callable[[], str] | None
"""Returns the fingerprint of the default index of this machine's peer."""
Show: TypeAlias = Callable[[str], None]
"""Receives a line that describes the progress."""
Sizes: TypeAlias = dict[str, int]
"""Maps the path or name of each file to its size in bytes."""
TomlTable: TypeAlias = dict[str, Any]
"""A table of a TOML file."""
Variables: TypeAlias = Mapping[str, str]
"""Environment variables by their names."""
Words: TypeAlias = list[str]
"""A command, or a part of one, with one string for each argument."""


class ReadersNote(str):
    """A note that all members can read what is sent. A grid of one owner has no use for it."""

    __slots__ = ()


class RoutineNote(str):
    """A note that asks nothing of the user. A new shell leaves it out of its opening lines."""

    __slots__ = ()


class ConfinedSpec(str):
    """A value of `--file` that the user has not typed, such as one from the project's settings.

    It sends no credential, and nothing that lies outside certain folders once links are resolved.
    It may match no file.
    """

    reason: str
    """The origin of the value, as `--dry-run` shows it."""
    _folders: list[str]

    def __new__(cls, spec: str, reason: str, *folders: str | Path) -> ConfinedSpec:
        self = super().__new__(cls, spec)
        self.reason, self._folders = reason, [*map(os.path.realpath, folders)]
        return self

    def holds(self, path: str | Path) -> bool:
        """Return whether a path leads into one of the folders, and not into `.git`."""
        real = os.path.realpath(path)
        return "/.git/" not in f"{real}/" and any(contains(each, real) for each in self._folders)


class UnsentError(PackError):
    """A job can't start until the user sends certain paths, or agrees to do without them."""

    def __init__(self, message: str, hint: str, paths: Mapping[str, str]) -> None:
        super().__init__(message, hint)
        self.paths = paths
        """Maps each absolute path or pattern to the value of `--without` that settles it."""


class VariablesError(PackError):
    """A job can't start until the user sends certain variables, or agrees to do without them."""

    def __init__(self, message: str, hint: str, names: Mapping[str, bool]) -> None:
        super().__init__(message, hint)
        self.names = names
        """Maps the name of each variable to whether it seems to hold a secret."""


class DotenvError(PackError):
    """A job can't start until the user has decided about the `.env` file at an absolute `path`."""

    def __init__(self, message: str, hint: str, path: str, needed: list[str]) -> None:
        super().__init__(message, hint)
        self.path = path
        self.needed = needed
        """The names of the entries that hold no secret, or that the job's code names."""


@dataclass
class ForeignImports:
    """A script's imports of modules that are not local, and that packages must provide."""

    foreign: ImportSites = field(default_factory=dict)
    """Maps the dotted name of each foreign module to the "file:line" of an import of it."""
    conditional: set[str] = field(default_factory=set)
    """The names in `foreign` that only conditional imports lead to."""
    eager: set[str] = field(default_factory=set)
    """The names in imports that lie outside of any function or other block, and so surely run."""
    mentioned: set[str] = field(default_factory=set)
    """The top-level names of all imported modules that are not local, even of optional ones."""


def top_level(module: str) -> str:
    """Return the first part of a module's dotted name, such as "os" for "os.path"."""
    return module.partition(".")[0]


def canonicalize_name(name: str) -> str:
    """Return a package's normalized name (PEP 503).

    `packaging.utils` has this function too, but its imports take a twentieth of a submission.
    """
    return re.sub(r"[-_.]+", "-", name).lower()
