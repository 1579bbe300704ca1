"""Finds the file that `python -m NAME` or a Python tool would run, without importing anything.

`grid submit` and `grid run` call this module when the user names no script. There are three cases:

    typed                what runs              `file`         `tool`
    -m mine.fit          the user's module      mine/fit.py    None
    -m pytest            an installed module    None           None
    --as-is -- pylint    an installed tool      None           .venv/bin/pylint

The user's module is sent as source. Installed code comes from the job's packages instead.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path
from typing import Final, NamedTuple

from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import project, tarball
from grid.packing.own_code import misplaced
from grid.packing.own_code.import_path import ImportPath, has_python, is_importable, is_regular
from grid.packing.terms import Words

PYTHON_SHEBANG: Final = re.compile(rb"#!(/bin/sh\n'''exec' )?.*\bpython[\d.]*['\"]?\s")
"""Matches the start of a Python tool. Installers go through sh if Python's path is unusual."""
SHEBANG_BYTES_MAX: Final = 4096


class Runnable(NamedTuple):
    """The module that `-m` names, or a Python tool such as pylint."""

    name: str
    """The name as the user has typed it."""
    file: Path | None = None
    """The user's file that runs as `__main__`, or None for an installed module or tool."""
    package: str | None = None
    """The module's `__package__`, or None for an installed module."""
    tool: Path | None = None
    """The tool's script in the user's environment. A copy of it is the job's script."""

    @property
    def is_installed(self) -> bool:
        """True if the code comes from a package, and not from the user's own files."""
        return self.file is None

    @property
    def script(self) -> Path:
        """The path that the job records as its script, and from which its project is searched.

        Every job's spec needs one. Installed code is therefore given a name in the working folder,
        such as "-m pytest". That name is only a label: test `is_installed` before opening it.
        """
        option = "--" if self.tool else "-m"
        return self.file or Path.cwd() / f"{option} {self.name}"


def without_python(words: Words) -> Words:
    """Return a command without its leading `python`, if a script or `-m` follows that."""
    rest = words[2:] if words[1:2] == ["-u"] else words[1:]
    is_script = bool(rest) and rest[0].endswith(".py")
    is_module = len(rest) > 1 and rest[0] == "-m"
    return rest if words[0] in ("python", "python3") and (is_script or is_module) else words


def find_tool(word: str) -> Runnable | None:
    """Return the Python tool that `word` names in one of the user's environments, or None."""
    folders = [each.prefix / "bin" for each in project.environments(None)]
    executable = word if os.path.isfile(word) else shutil.which(word) or folders[0] / word
    path = Path(os.path.abspath(executable))
    head = tarball.first_bytes(path, SHEBANG_BYTES_MAX)
    if path.parent.resolve() in map(Path.resolve, folders) and PYTHON_SHEBANG.match(head):
        return Runnable(path.name, tool=path)
    return None


def find(name: str, *, has_packages: bool = False) -> Runnable:
    """Return the module that `python -m name` would run in the working folder.

    `has_packages` means that the job declares packages, which may supply a module that isn't
    installed here. Raises PackError if there is nothing to run.
    """
    _check_name(name)
    top, *submodules = name.split(".")
    installed = Runnable(name)
    places, is_top_installed = _locate(top, installed.script)
    for place in places:
        if is_importable(target := place.joinpath(*submodules)):
            return _own_module(name, target)
    if is_top_installed:
        return installed
    if not places:
        # The user may have the module in a folder that is not on the import path.
        if error := misplaced.module(name, installed.script):
            raise error
        if has_packages:
            return installed
    raise PackError(
        f"no module named {name}",
        "check its name, and submit from the folder in which python -m finds it",
    )


def _check_name(name: str) -> None:
    """Raise PackError if `name` is a path, or is otherwise not a dotted name."""
    if name.endswith(".py") and os.path.isfile(name):
        raise PackError(f"-m takes the name of a module, but {name} is a file", "leave out -m")
    if "/" in name or not all(name.split(".")):
        dotted = ".".join(filter(None, name.removesuffix(".py").replace("/", ".").split(".")))
        raise PackError(
            f"{name!r} is not the name of a module",
            f"write it as in -m {command(dotted or 'tool.main')}",
        )


def _locate(top: str, script: Path) -> tuple[list[Path], bool]:
    """Return the user's paths of a top-level module, and whether an installed one is visible.

    As in Python, a regular module in the working folder hides all others, and any regular module
    wins over the portions of a namespace package. The paths have no suffix.
    """
    cwd_place = Path.cwd() / top
    if is_regular(cwd_place):
        return [cwd_place], False
    location = ImportPath(script).locate([top])[top]
    portions = [*filter(has_python, [cwd_place]), *location.own]
    regular = [*filter(is_regular, portions)]
    return regular or portions, location.is_installed or top in sys.stdlib_module_names


def _own_module(name: str, place: Path) -> Runnable:
    """Return the user's module or package at `place`. Raises PackError if it can't be run."""
    if os.path.isfile(f"{place}.py") and not os.path.isfile(place / "__init__.py"):
        return Runnable(name, Path(f"{place}.py"), name.rpartition(".")[0])
    if os.path.isfile(place / "__main__.py"):
        return Runnable(name, place / "__main__.py", name)
    if not place.is_dir():
        raise PackError(
            f"{name} is a compiled module, which -m can't run", "submit a script that imports it"
        )
    submodules = sorted(path.stem for path in place.glob("[!_]*.py"))
    example = f"{name}.{submodules[0] if submodules else 'main'}"
    raise PackError(
        f"{name} is a package without a __main__.py, so it can't be run",
        f"name one of its modules, as in -m {command(example)}",
    )
