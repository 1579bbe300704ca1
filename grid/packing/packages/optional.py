"""Adds the packages of an environment that a job is not known to need, but may look for at home.

Libraries load plug-ins and optional imports in ways that no script's text shows, so a job gets all
that is installed. The user has not asked for these packages, so they must never do harm:

- A private one is left out, since all members could read it. So is one that has no wheel.
- A very large one is left out, unless it extends a needed one. SciPy, for example, has imports of
  PyTorch, which would make every machine download gigabytes that the job never uses. But without
  its plug-in for CUDA, JAX would compute on the CPU.
- A compiled one is installed only on the platforms for which it has a wheel.
- One that depends on a package that is left out is left out too.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from grid.ipc.inherited_variables import Code
from grid.ipc.phrases import command, series
from grid.packing.packages.installed import Installed
from grid.packing.packages.pinned import Package, Packages
from grid.packing.packages.resolver import Resolver
from grid.packing.terms import Notes

LARGE_BYTES: Final = 400 << 20
"""A package is very large if it takes more than this, with the dependencies that it adds. PyArrow
and Numba are smaller, and the frameworks for GPUs are larger.
"""
LARGE_PART_BYTES: Final = LARGE_BYTES // 4
"""The dependencies of a very large package are left out with it from this size on."""
NAMES_MAX: Final = 8
COMMON_PLATFORMS: Final = frozenset(
    {("linux", "x86_64"), ("linux", "aarch64"), ("macosx", "arm64")}
)
MODULE_USE: Final = (
    r"""(?:\b(?:import|from) +|\bimport [\w., ]+, *|-m +|["']|: +(?=\w+[.:]\w)){}\b"""
)
"""Matches code that imports a module or runs it, and settings that name something in it."""
_PLATFORM: Final = re.compile(r"(linux|macosx)\w*?_([a-z]\w+)")


def is_used(code: Code, modules: Collection[str], programs: Collection[str]) -> bool:
    """Return whether code may import one of a package's modules, or run one of its programs."""
    patterns = (MODULE_USE.format(re.escape(each)) for each in modules if code.has_word(each))
    return code.has_any(programs) or any(map(code.has, patterns))


def plugins(environment: Installed, hosts: Collection[str]) -> set[str]:
    """Return the packages whose modules or groups of entry points are named after these ones."""
    prefixes = set().union(*(environment.modules[name] for name in hosts))
    return {
        name
        for name, distribution in environment.distributions.items()
        for text in (*environment.modules[name], *distribution.entry_points.groups)
        if re.split(r"[._-]", text)[0] in prefixes
    }


def select(
    environment: Installed,
    resolver: Resolver,
    needed: set[str],
    optional: Collection[str],
    used: Collection[str] = (),
) -> tuple[set[str], Notes]:
    """Return the `optional` packages that join the `needed` ones, and notes about the others.

    `used` are those that the job names itself. Their extras may be of any size, as may plug-ins.
    """
    added = {
        name: environment.required_by(name) - needed for name in optional if name not in needed
    }
    large = {name for name in added if environment.size(added[name]) > LARGE_BYTES}
    parts = set().union(*(added[name] for name in large))
    large |= {name for name in parts if environment.size([name]) > LARGE_PART_BYTES}
    if large:
        large -= environment.needed_by({*used, *(plugins(environment, needed) - needed)})
    small = {name for name in added if large.isdisjoint(added[name])}
    public = environment.public(set().union(*(added[name] for name in small)), resolver)
    # A package from another index would be sent as a wheel.
    usable = {name for name in public if resolver.is_default(public[name])}
    kept = {name for name in small if added[name] <= usable}
    # An editable package's code is sent as source if the job imports it.
    private = [name for name in small - kept if not environment.editable_folder(name)]
    notes = [
        *left_out(private, "the public index has no equal wheels"),
        *left_out(added.keys() - small, "of their size"),
    ]
    return set().union(*(added[name] for name in kept)), notes


def left_out(names: Collection[str], reason: str) -> Notes:
    if not names:
        return []
    return [
        f"packages left out, because {reason}: {series(sorted(names), NAMES_MAX)}. "
        f"If the job needs one, add it, as with {command('--with', min(names))}"
    ]


def only_where_built(packages: Packages, names: Collection[str]) -> Packages:
    """Limit the packages with these names to the platforms of their wheels."""
    return [_limited(each) if each.name in names else each for each in packages]


def _limited(package: Package) -> Package:
    # A wheel's name ends with its platforms, as in "-manylinux_2_28_x86_64.whl" or "-any.whl".
    file_names = (str(each.get("name") or each.get("url")) for each in package.files)
    tags = [name.rpartition("-")[2] for name in file_names if name.endswith(".whl")]
    platforms = {*_PLATFORM.findall(" ".join(tags))}
    if ("macosx", "universal2") in platforms:
        platforms |= {("macosx", "arm64"), ("macosx", "x86_64")}
    # Without a marker, the jobs that need a package share their environment with the others.
    if "any.whl" in tags or not platforms or platforms >= COMMON_PLATFORMS:
        return package
    conditions = (
        f"(sys_platform == '{'linux' if system == 'linux' else 'darwin'}'"
        f" and platform_machine == '{machine}')"
        for system, machine in sorted(platforms)
    )
    return package.changed(marker=" or ".join(conditions))
