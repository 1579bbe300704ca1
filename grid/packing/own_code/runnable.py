"""Finds the file that `python -m NAME` would run, without importing anything."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import NamedTuple

from grid.ipc.errors import PackError
from grid.packing.own_code import misplaced
from grid.packing.own_code.import_path import ImportPath, has_python, is_regular


class Runnable(NamedTuple):
    """The module that `-m` names."""

    name: str
    """The name as the user has typed it."""
    file: Path
    """The file that runs as `__main__`. An installed module has no file that is sent. This is then
    a path in the working folder at which there is no file.
    """
    package: str | None = None
    """The module's `__package__`, or None for an installed module."""


def find(name: str, *, has_packages: bool = False) -> Runnable:
    """Return the module that `python -m name` would run in the working folder.

    `has_packages` means that the job declares packages, which may supply a module that isn't
    installed here. Raises PackError if there is nothing to run.
    """
    parts = name.split(".")
    if name.endswith(".py") and os.path.isfile(name):
        raise PackError(f"-m takes the name of a module, but {name} is a file", "leave out -m")
    if "/" in name or not all(parts):
        dotted = ".".join(filter(None, name.removesuffix(".py").replace("/", ".").split(".")))
        raise PackError(
            f"{name!r} is not the name of a module", f"write it as in -m {dotted or 'tool.main'}"
        )
    top, absent = parts[0], Path.cwd() / f"-m {name}"
    places = [Path.cwd() / top]
    if not is_regular(places[0]):
        location = ImportPath(absent).locate([top])[top]
        portions = [*filter(has_python, places), *location.own]
        places = [*filter(is_regular, portions)] or portions
        if not any(_exists(place.joinpath(*parts[1:])) for place in places):
            if location.is_installed or top in sys.stdlib_module_names:
                return Runnable(name, absent)
            if not places and (error := misplaced.module(name, absent)):
                raise error
            if not places and has_packages:
                return Runnable(name, absent)
    for place in places:
        if _exists(target := place.joinpath(*parts[1:])):
            return _runnable(name, target)
    raise PackError(
        f"no module named {name}",
        "check its name, and submit from the folder in which python -m finds it",
    )


def _exists(place: Path) -> bool:
    return is_regular(place) or has_python(place)


def _runnable(name: str, place: Path) -> Runnable:
    if os.path.isfile(f"{place}.py") and not os.path.isfile(place / "__init__.py"):
        return Runnable(name, Path(f"{place}.py"), name.rpartition(".")[0])
    if os.path.isfile(place / "__main__.py"):
        return Runnable(name, place / "__main__.py", name)
    if not place.is_dir():
        raise PackError(f"{name} is a compiled module, which -m can't run", "submit a script")
    inside = sorted(path.stem for path in place.glob("[!_]*.py"))
    raise PackError(
        f"{name} is a package without a __main__.py, so it can't be run",
        f"name one of its modules, as in -m {name}.{inside[0] if inside else 'main'}",
    )
