"""Chooses the packages that `grid shell JOB --with` adds to those that a shell has."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from grid.ipc import terminal
from grid.ipc.errors import PackError
from grid.ipc.phrases import command, series
from grid.ipc.script_header import Header
from grid.packing.packages.choose import Choice, Wanted, choose_additions
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Resolver
from grid.packing.terms import Show

RELEASE: Final = re.compile(r"[a-z0-9][a-z0-9-]* \d[\w.+!]*", re.ASCII)
PLAIN: Final = re.compile(r"[^@\r\n]+")
"""Matches a requirement that names no URL."""


def choose(named: Sequence[str], shell: terminal.Packages, show: Show) -> Choice:
    """Return what `named` needs beyond the packages of the `shell`.

    Raises PackError if one of those would have to change. A running program may have imported it.
    """
    versions = shell.versions
    # The shell's machine is not trusted, and these words become file names and lines for uv.
    present = [
        Package(
            {"name": name, "version": version},
            extras=[*filter(PLAIN.fullmatch, shell.extras.get(name, ()))],
        )
        for name, version in sorted(versions.items())
        if RELEASE.fullmatch(f"{name} {version}")
    ]
    wanted = Wanted(Path("shell"), Header(exists=False), {"with": [*named]})
    resolver = Resolver(shell.python, show=show)
    packages = choose_additions(wanted, resolver, present)
    if changes := [each for each in packages if each.name in versions]:
        had = series([f"{each.name} {versions[each.name]}" for each in changes])
        needed = series([f"{each.name} {each.version}".strip() for each in changes])
        options = (word for text in named for word in ("--with", text))
        line = command("grid", "shell", *options)
        raise PackError(
            f"the shell has {had}, and --with can't change that to {needed} while it runs",
            f"ask for a version that fits, or start a new shell: {line}",
        )
    return Choice(resolver, packages)


def without_indexes(choice: Choice) -> Choice:
    """Return a choice whose packages all count as private, so that their wheels are sent."""
    entries = (
        {key: each.entry[key] for key in each.entry if key != "index"} for each in choice.packages
    )
    return Choice(choice.resolver, [*map(Package, entries)])
