"""Finds the installed packages that a program may look for although nothing requires them.

Libraries find packages by themselves, in two ways:

- An *optional import* is tried, or a module is imported by its name. The library's source then
  has that name, in an import statement or in a string.
- A *plug-in* announces itself. It has an entry point in a group that its host names, or that is
  named after the host, as `flake8.extension` is. Or its module is named after the host, as
  `hydra_plugins` is.

Only running the program would show which of these it really uses. This module therefore errs
towards too many, which costs only the time to install them. A package that it misses is named when
the job looks for it (`grid.worker.child.missing_packages`).
"""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from grid.packing.packages.installed import Installed
from grid.packing.packages.resolver import Resolver, cache_key
from grid.packing.terms import top_level

IMPORT: Final = re.compile(rb"\n[ \t]*(?:try: *)?(?:from|import) +(\w+)")
QUOTED_NAME: Final = re.compile(rb"""["']([A-Za-z_][\w.-]*)["':]""")
NEVER_RUN: Final = re.compile(r"(^|/)(tests?|_?testing|conftest|benchmarks?|docs?|examples?)[/.]")
"""Matches a package's files that only its own developers run."""
DEVELOPER_TOOLS: Final = frozenset({"pytest", "hypothesis", "sphinx", "mypy", "pip"})
"""Many libraries import these, but only when they are being tested, documented or built."""
PROGRAMS: Final = "console_scripts", "gui_scripts"
"""The groups of the entry points that become programs."""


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
        self._cache_file = resolver.cache / f"{cache_key((versions, [*self._by_module]))}.table"
        self._words: dict[str, list[str]] = {}
        """The names of the environment's modules and groups that each package's source has."""
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._words = msgspec.msgpack.decode(self._cache_file.read_bytes())
        self._cached_count = len(self._words)

    def by_code(self, files: Iterable[Path]) -> set[str]:
        """Return the packages whose modules, groups or programs the user's files name."""
        words = _words_in(files)
        tables = self._by_module, self._by_group, self._by_program
        return {name for table in tables for word in words for name in table.get(word, ())}

    def optional_imports(self, name: str) -> set[str]:
        """Return the packages whose modules a package names."""
        names = {each for word in self._words_of(name) for each in self._by_module.get(word, ())}
        return names - DEVELOPER_TOOLS

    def plugins(self, name: str) -> set[str]:
        """Return the packages that a package may load as plug-ins."""
        names = {each for word in self._words_of(name) for each in self._by_group.get(word, ())}
        for module in self._environment.modules[name]:
            names |= self._by_host.get(module, set())
        return names

    def save(self) -> None:
        """Keep what was read in the cache, until the environment changes."""
        if len(self._words) > self._cached_count:
            self._resolver.remember(msgspec.msgpack.encode(self._words), self._cache_file)

    def _words_of(self, name: str) -> list[str]:
        if name not in self._words:
            site = Path(str(self._environment.distributions[name].locate_file("")))
            files = [each for each in self._environment.files(name) if not NEVER_RUN.search(each)]
            words = _words_in(site / each for each in files)
            self._words[name] = sorted(words & {*self._by_module, *self._by_group})
        return self._words[name]


def _words_in(files: Iterable[Path]) -> set[str]:
    """Return the modules that the Python files among these import, and the names in quotes."""
    found: set[bytes] = set()
    for file in files:
        with contextlib.suppress(OSError):
            source = b"\n" + file.read_bytes() if file.suffix in (".py", "") else b""
            found.update(IMPORT.findall(source), QUOTED_NAME.findall(source))
    words = {word.decode() for word in found}
    return words | {*map(top_level, words)}
