"""Makes the project's own packages editable in a shell, and in the commands that start Python.

An editable install at home points to the user's folder in a way that differs for each build tool,
and may not exist yet. We therefore build the ordinary wheel, and look for its files in the project:

- The wheel that is sent keeps its metadata and programs, but none of the packages that were found.
  No frozen copy thus exists, from which a removed module could come back.
- In their place it gets `editable_hook.py`, which finds them relative to the shell's folder. The
  wheel has no path of one job, so shells can share an environment without seeing each other's code.
- The packages' files are sent even if Git ignores them. Those that only the build makes, such as
  compiled modules, are put beside the source in the shell.

A *unit* is a part of a wheel that comes from one place: an outermost regular package, such as
`lab` or `company/lab`, or else a top-level module or namespace.
"""

from __future__ import annotations

import filecmp
import os
import re
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import warning_note
from grid.ipc.terminal import FOLDER
from grid.packing import auto_files, editable_hook, whole_project
from grid.packing import project as projects
from grid.packing.own_code.import_path import compiles
from grid.packing.packages import provided, sources, wheels
from grid.packing.packages.choose import Choice
from grid.packing.packages.pinned import Package
from grid.packing.packages.resolver import Resolver, cache_key
from grid.packing.tarball import first_bytes
from grid.packing.terms import NamedFiles, OwnFiles, top_level
from grid.packing.unsent import is_private

IMPORT: Final = re.compile(rb"(?m)^[ \t]*(?:from|import) (?:[^(\n]*\([^)]*|.*)")
"""Matches an import statement, which may continue in parentheses."""


def convert(choice: Choice) -> OwnFiles:
    """Give the project's packages in `choice` editable wheels. Raises PackError.

    Return the files that the job needs in its folder for them.
    """
    return _convert(choice, _own_packages(choice))


def convert_if_possible(choice: Choice) -> OwnFiles:
    """Do what `convert` does, but leave out a package that can't be built, which may be unused."""
    own_files: OwnFiles = {}
    for package in _own_packages(choice):
        try:
            own_files |= _convert(choice, [package])
        except PackError as error:
            choice.packages.remove(package)
            choice.notes.append(warning_note(f"the job lacks {package.name}: {error.message}"))
    return own_files


def convert_for_script(choice: Choice, foreign: Collection[str]) -> OwnFiles:
    """Give a script the wheel of `convert`, so that it shares the environment of other jobs.

    The script is sent the modules that it imports, and so has no use for the project's own wheel.
    That comes from the cache if possible, and is left out if it can't be built. It stays an
    ordinary wheel if it must provide compiled code, or one of the `foreign` modules.
    """
    project = projects.find(Path.cwd() / projects.PYPROJECT)
    root = sources.declaring(project).root if project else None
    for package in _own_packages(choice):
        if root is None or package.folder != root or compiles(root):
            continue
        if any(package.name in provided.candidates(module) for module in foreign):
            continue
        if wheel := wheels.recall(_key(package)):
            choice.packages[choice.packages.index(package)] = replace(package, wheel=wheel)
            continue
        try:
            _convert(choice, [package])
        except PackError:
            choice.packages.remove(package)
    return {}


def _own_packages(choice: Choice) -> list[Package]:
    return [each for each in choice.packages if each.folder and projects.is_own(each.folder)]


def _key(package: Package) -> str:
    """Return a key that changes with a package's metadata, and with the working folder."""
    assert package.folder is not None
    names = projects.PYPROJECT, "setup.py", "setup.cfg", "README.md", "README.rst"
    texts = [first_bytes(package.folder / name, auto_files.TEXT_BYTES_MAX) for name in names]
    return cache_key(("editable", str(package.folder), os.getcwd(), texts))


def _convert(choice: Choice, own: list[Package]) -> OwnFiles:
    started_s = time.time()
    built = wheels.unpacked(choice.resolver, own)
    own_files: OwnFiles = {}
    for package in own:
        if package.folder and package.name in built:
            files = wheels.files_in(built[package.name])
            places = _places(files, package.folder)
            leftovers = _leftovers(package.folder, started_s)
            own_files |= _take_out(files, places, leftovers)
            wheel = _wheel(package, files, places, choice.resolver)
            wheels.remember(_key(package), wheel)
            choice.packages[choice.packages.index(package)] = replace(package, wheel=wheel)
    return own_files


def _leftovers(root: Path, started_s: float) -> set[str]:
    """Return the modules that an earlier build has left in `build/`, by their names in a wheel.

    setuptools puts them into each new wheel, even if the user has removed their source.
    """
    return {
        str(path.relative_to(folder))
        for folder in root.glob("build/lib*")
        for path in folder.rglob("*.py")
        if path.stat().st_ctime < started_s
    }


def _unit_of(name: str, files: NamedFiles) -> Path:
    path = Path(name)
    regular = (each for each in reversed(path.parents) if f"{each}/__init__.py" in files)
    return next(regular, Path(path.parts[0]))


def _places(files: NamedFiles, root: Path) -> dict[Path, Path]:
    """Return the place of each of a wheel's units in the project `root`, if it has one.

    Each Python file votes for the places in which it has the same path, or the same content.
    """
    sources = defaultdict(list)
    for path in islice(whole_project.Project(root).paths(), auto_files.LOOKED_AT_MAX):
        if path.startswith(f"{root}/") and not path.startswith(f"{root}/build/"):
            sources[os.path.basename(path)].append(path)
    votes: dict[Path, Counter[Path]] = defaultdict(Counter)
    for name in (name for name in files if name.endswith(".py") and ".data/" not in name):
        unit = _unit_of(name, files)
        rest = name.removeprefix(str(unit))
        for source in sources[os.path.basename(name)]:
            if source.endswith(rest) and os.path.isfile(source):
                is_copy = os.path.getsize(source) > 0 and filecmp.cmp(source, files[name])
                if score := source.endswith(f"/{name}") + is_copy:
                    votes[unit][Path(source.removesuffix(rest))] += score
    return {
        unit: min(scores, key=lambda place: (-scores[place], len(place.parts)))
        for unit, scores in votes.items()
    }


def _imported(files: NamedFiles, places: Iterable[Path]) -> Iterator[Path]:
    """Yield the modules in `places` that the imports in a wheel's `files` name.

    hatchling leaves whatever Git ignores out of a wheel, such as a module that was compiled in
    place. One that nothing imports may hold private settings, and stays at home.
    """
    code = b"\n".join(path.read_bytes() for name, path in files.items() if name.endswith(".py"))
    names = {*re.findall(r"\w+", os.fsdecode(b" ".join(IMPORT.findall(code))))}
    names.add("__init__")
    for place in places:
        for folder, subfolders, entries in os.walk(place):
            subfolders[:] = [each for each in subfolders if not is_private(f"{folder}/{each}")]
            for entry in entries:
                if entry.endswith((".py", ".so")) and top_level(entry) in names:
                    yield Path(folder, entry)


def _take_out(files: NamedFiles, places: dict[Path, Path], leftovers: set[str]) -> OwnFiles:
    """Remove the files of the units in `places` from a wheel's `files`, and return the shell's."""
    own_files = {path: path for path in _imported(files, places.values()) if path.is_file()}
    for name, unit in [(name, _unit_of(name, files)) for name in files]:
        if unit in places:
            built = files.pop(name)
            path = places[unit] / Path(name).relative_to(unit)
            # versioneer's file asks Git, unless a build has replaced it. The shell has no `.git`.
            if path.is_file() and (path.name != "_version.py" or filecmp.cmp(path, built)):
                own_files[path] = path
            elif path.is_file() or name not in leftovers:
                own_files[path] = built
        elif name in leftovers and places:
            del files[name]
    return own_files


def _wheel(
    package: Package, files: NamedFiles, places: dict[Path, Path], resolver: Resolver
) -> Path:
    """Return a wheel with `files`, and with the hook that finds the units at their `places`."""
    folders, renamed = set(), {}
    for unit, place in sorted(places.items()):
        if str(place).endswith(f"/{unit}"):
            folders.add(os.path.relpath(place.parents[len(unit.parts) - 1]))
        else:
            renamed[".".join(unit.with_suffix("").parts)] = os.path.relpath(place)
    hook = f"_editable_{package.name.replace('-', '_')}"
    files[f"{hook}.py"] = Path(editable_hook.__file__)
    record = next(name for name in files if name.endswith(".dist-info/RECORD"))
    texts = {
        f"{hook}.pth": f"import {hook}; {hook}.install{(FOLDER, sorted(folders), renamed)!a}\n",
        record: "".join(f'"{name}",,\n' for name in sorted([*files, f"{hook}.pth"])),
    }
    for name, text in texts.items():
        files[name] = resolver.temporary / f"{hook}-{os.path.basename(name)}"
        files[name].write_text(text, "utf-8")
    return wheels.zipped(files, resolver)
