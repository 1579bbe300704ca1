"""Finds the installed packages that a program may look for although nothing requires them.

Libraries find packages by themselves, in two ways:

- An *optional import* is tried, or a module is imported by its name. The library's source then
  has that name, in an import statement or in a call such as `import_module("name")`.
- A *plug-in* announces itself. It has an entry point in a group that its host names, or that is
  named after the host, as `flake8.extension` is. Or its module is named after the host, as
  `hydra_plugins` is.

Only running the program would show which of these it really uses, so this module finds too many.
That costs only the time to install them. A package that it misses is named when the job looks for
it (`grid.worker.child.missing_packages`).
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from grid.packing.packages.installed import Installed
from grid.packing.packages.resolver import Resolver, cache_key
from grid.packing.tarball import first_bytes
from grid.packing.terms import top_level

IMPORT: Final = re.compile(rb"\n[ \t]*(?:try: *)?(?:from|import) +(\w+)")
IMPORT_BY_NAME: Final = re.compile(rb"""(?:import\w*|find_spec|_available)\(\s*["'](\w+)""")
TRIED_AT_IMPORT: Final = re.compile(rb"\ntry:\s*(?:#.*\s*)*(?:from|import) +(\w+)")
"""Matches an optional import at the top level of a file, which runs when that is imported."""
QUOTED_NAME: Final = re.compile(rb"""["']([A-Za-z_][\w.-]*)["':]""")
NEVER_RUN: Final = re.compile(r"(^|/)(tests?|_?testing|conftest|benchmarks?|docs?|examples?)[/.]")
"""Matches a package's files that only its own developers run."""
DEVELOPER_TOOLS: Final = frozenset({"pytest", "hypothesis", "sphinx", "mypy", "pip"})
"""Many libraries import these, but only when they are being tested, documented or built."""
SOURCE_BYTES_MAX: Final = 1 << 20
"""This much of a file is searched. A larger one is a generated table."""
PROGRAMS: Final = "console_scripts", "gui_scripts"
"""The groups of the entry points that become programs."""


class _Names(msgspec.Struct, array_like=True):
    """The names of modules and of groups of entry points that some source code has."""

    imported: set[str]
    tried_at_import: set[str]
    quoted: set[str]


class Sought:
    """The packages of one environment that a given package, or the user's code, may look for."""

    def __init__(self, environment: Installed, resolver: Resolver) -> None:
        self._environment = environment
        self._resolver = resolver
        self._by_module: defaultdict[str, set[str]] = defaultdict(set)
        self._by_program: defaultdict[str, set[str]] = defaultdict(set)
        self._by_group: defaultdict[str, set[str]] = defaultdict(set)
        self._by_host: defaultdict[str, set[str]] = defaultdict(set)
        """The packages whose modules or groups are named after a module."""
        for name, distribution in environment.distributions.items():
            for module in environment.modules[name]:
                self._by_module[module].add(name)
                if "_" in module:
                    self._by_host[module.partition("_")[0]].add(name)
            for entry_point in distribution.entry_points:
                if entry_point.group in PROGRAMS:
                    self._by_program[entry_point.name].add(name)
                else:
                    self._by_group[entry_point.group].add(name)
                    self._by_host[re.split(r"[._-]", entry_point.group)[0]].add(name)
        versions = sorted(each.pin for each in environment.versions())
        self._cache_file = (
            resolver.cache / f"{cache_key((versions, sorted(self._by_module)))}.table"
        )
        self._names: dict[str, _Names] = {}
        """The names in each package's source, as far as they concern this environment."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            data = self._cache_file.read_bytes()
            self._names = msgspec.msgpack.decode(data, type=dict[str, _Names])
        self._cached_count = len(self._names)

    def by_code(self, files: Iterable[Path]) -> set[str]:
        """Return the packages whose modules, groups or programs the user's files have in quotes."""
        quoted = _names_in(files).quoted
        quoted |= {*map(top_level, quoted)}
        tables = self._by_module, self._by_group, self._by_program
        return set().union(*(_look_up(table, quoted) for table in tables))

    def plugins_of_code(self, files: Iterable[Path]) -> set[str]:
        """Return the packages whose groups of entry points the user's files have in quotes."""
        return _look_up(self._by_group, _names_in(files).quoted)

    def optional_imports(self, name: str) -> set[str]:
        """Return the packages that a package imports anywhere."""
        return _look_up(self._by_module, self._names_of(name).imported) - DEVELOPER_TOOLS

    def tried_at_import(self, name: str) -> set[str]:
        """Return the packages that a package tries to import as soon as it is imported itself."""
        return _look_up(self._by_module, self._names_of(name).tried_at_import) - DEVELOPER_TOOLS

    def plugins(self, name: str) -> set[str]:
        """Return the packages that a package may load as plug-ins."""
        named_after_it = _look_up(self._by_host, self._environment.modules[name])
        return named_after_it | _look_up(self._by_group, self._names_of(name).quoted)

    def save(self) -> None:
        """Keep what was read in the cache, until the environment changes."""
        if len(self._names) > self._cached_count:
            self._resolver.remember(msgspec.msgpack.encode(self._names), self._cache_file)

    def _names_of(self, name: str) -> _Names:
        if name not in self._names:
            site = Path(str(self._environment.distributions[name].locate_file("")))
            files = [each for each in self._environment.files(name) if not NEVER_RUN.search(each)]
            names = self._names[name] = _names_in(site / each for each in files)
            names.imported &= self._by_module.keys()
            names.quoted &= self._by_group.keys()
        return self._names[name]


def _look_up(table: Mapping[str, set[str]], keys: Iterable[str]) -> set[str]:
    return {name for key in keys for name in table.get(key, ())}


def _names_in(files: Iterable[Path]) -> _Names:
    """Search the Python files among these."""
    names = _Names(set(), set(), set())
    for file in files:
        if file.suffix in (".py", ""):
            source = b"\n" + first_bytes(file, SOURCE_BYTES_MAX)
            for found, pattern in (
                (names.imported, IMPORT),
                (names.imported, IMPORT_BY_NAME),
                (names.tried_at_import, TRIED_AT_IMPORT),
                (names.quoted, QUOTED_NAME),
            ):
                found.update(map(bytes.decode, pattern.findall(source)))
    return names
