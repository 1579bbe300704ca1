"""Gives a job with `--as-is` the plug-ins and optional imports that it would find at home.

`choose.py` has chosen the packages that the job requires. This module adds those of the user's
environment that the job may look for (see `sought.py`), each with its own dependencies. Following
every optional import of every addition would reach nearly all of a scientific environment, so the
search goes less deep the less sure it is that a package is used. The user has not asked for the
additions, so they must never do harm:

- Only packages of the public index are added. A private one would be readable by all members.
- A package that can't be had, or that conflicts with the required ones, is left out and named.
- A compiled package is installed only on the platforms for which it has a wheel.
- A very large package is left out and named, unless it is a plug-in. SciPy, for example, has
  imports of PyTorch, which would make every machine download gigabytes that the job never uses.
- If the additions are large together, a note says so, and how to do without them.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from grid.ipc.phrases import command, format_size, series
from grid.packing.packages.installed import Installed
from grid.packing.packages.pinned import Package, Packages, names_in
from grid.packing.packages.resolver import Resolver
from grid.packing.packages.sought import Sought
from grid.packing.terms import Notes

LARGE_BYTES: Final = 400 << 20
"""An optional import is left out if it takes more than this, with the dependencies that it adds.
PyArrow and Numba are smaller, and the frameworks for GPUs are larger.
"""
TOTAL_BYTES_WARN: Final = 100_000_000
"""The user is told how to do without the additions if together they take more than this."""
NAMES_MAX: Final = 8
_PLATFORM: Final = re.compile(r"(linux|macosx)\w*?_([a-z]\w+)")


class Additions:
    """The packages that a job may look for, beyond the `required` ones."""

    def __init__(
        self,
        environment: Installed,
        resolver: Resolver,
        required: Packages,
        modules: Collection[str],
        code: Sequence[Path],
    ) -> None:
        """`modules` are those that the user's `code` imports, even optionally."""
        self._environment = environment
        self._resolver = resolver
        self._required = required
        sought = Sought(environment, resolver)
        self._too_large: set[str] = set()
        self.wanted: dict[str, set[str]] = {}
        """Maps each package to add to its name and those of the dependencies that it adds."""
        present = names_in(required) & environment.distributions.keys()
        # A project that the user has installed from its folder is sent as source code.
        own_modules = {Path(part).stem for path in code for part in path.parts}
        self._passed_over = present | {
            name
            for name, provided in environment.modules.items()
            if provided & own_modules and environment.is_direct(name)
        }
        # 1. The program uses what it imports, the plug-ins of that, and the dependencies of both.
        used: set[str] = set()
        self._plugins: set[str] = set()
        names = environment.owners(*modules)
        while names := names - used:
            self._add(names, math.inf)
            new_names = set().union(*map(environment.required_by, names)) - used
            used |= new_names
            names = set().union(*map(sought.plugins, new_names))
            self._plugins |= names
        # 2. It may use what those import anywhere, and what its own code has in quotes.
        self._plugins |= sought.plugins_of_code(code)
        names = sought.by_code(code).union(*map(sought.optional_imports, used))
        # 3. Those in turn must at least be imported as they are at home.
        while added := self._add(names, LARGE_BYTES):
            names = set().union(*map(sought.tried_at_import, added))
        sought.save()

    def _add(self, names: set[str], bytes_max: float) -> set[str]:
        """Want the new ones among these packages, and return them with their dependencies."""
        all_added: set[str] = set()
        for name in sorted(names - self._passed_over - self.wanted.keys()):
            added = self._environment.required_by(name) - self._passed_over
            if self._environment.size(added) > bytes_max:
                self._too_large.add(name)
            else:
                self.wanted[name] = added
                all_added |= added
        return all_added

    def from_environment(self) -> tuple[Packages, Notes]:
        """Return the packages to add at their installed versions, and notes about the others."""
        public = self._environment.public(set().union(*self.wanted.values()), self._resolver)
        # A package from another index would be sent as a wheel.
        usable = {name for name in public if self._resolver.is_default(public[name])}
        unavailable = [name for name, added in self.wanted.items() if not added <= usable]
        conflicting = [name for name, added in self.wanted.items() if self._conflict(added)]
        kept = self.wanted.keys() - {*unavailable, *conflicting}
        names = set().union(*(self.wanted[name] for name in kept))
        notes = [
            *_left_out(unavailable, "the public index has no equal wheels"),
            *_left_out(conflicting, "of a conflict with the project's versions"),
            *_left_out([name for name in self._too_large if name not in names], "of their size"),
        ]
        return [_only_where_built(public[name]) for name in sorted(names)], notes

    def undeclared_plugins(self, packages: Packages) -> Notes:
        """Return a note about the plug-ins that are not among the `packages` of a header or lock.

        A search for plug-ins names none, so the job itself can't tell that it misses one.
        """
        names = (self._plugins & self.wanted.keys()) - names_in(packages)
        return _left_out(names, "they are not among the declared packages")

    def about_size(self, added: Packages) -> Notes:
        """Return a note if the packages that are `added` exceed `TOTAL_BYTES_WARN`."""
        sizes = {name: self._environment.size([name]) for name in sorted(names_in(added))}
        if (total_bytes := sum(sizes.values())) <= TOTAL_BYTES_WARN:
            return []
        largest = sorted(sizes, key=lambda name: -sizes[name])
        # A file of `-r` turns the additions off, and the script's imports are found all the same.
        return [
            f"each machine installs {format_size(total_bytes)} of optional packages that the job "
            f"may look for: {series(largest, 3)}. To do without them, add -r /dev/null"
        ]

    def _conflict(self, names: Collection[str]) -> bool:
        """Return True if one of these packages rules out the version of a required package."""
        return any(
            not requirement.specifier.contains(package.version, prereleases=True)
            for name in names
            for requirement in self._environment.requirements(name)
            for package in self._required
            if package.name == requirement.name and package.version
            if package.version != self._environment.distributions[package.name].version
        )


def _left_out(names: Collection[str], reason: str) -> Notes:
    if not names:
        return []
    return [
        f"packages left out, because {reason}: {series(sorted(names), NAMES_MAX)}. "
        f"If the job needs one, add it, as with {command('--with', min(names))}"
    ]


def _only_where_built(package: Package) -> Package:
    """Limit a compiled package to the platforms of its wheels, so that others do without it."""
    # A wheel's name ends with its platforms, as in "-manylinux_2_28_x86_64.whl" or "-any.whl".
    file_names = (str(each.get("name") or each.get("url")) for each in package.files)
    tags = [name.rpartition("-")[2] for name in file_names if name.endswith(".whl")]
    conditions = set()
    for system, machine in _PLATFORM.findall(" ".join(tags)):
        condition = f"sys_platform == '{'linux' if system == 'linux' else 'darwin'}'"
        if machine != "universal2":
            condition += f" and platform_machine == '{machine}'"
        conditions.add(f"({condition})")
    if "any.whl" in tags or not conditions:
        return package
    return package.changed(marker=" or ".join(sorted(conditions)))
