"""Says where Python would find a top-level module that doesn't lie beside the script.

There are many ways to put a folder on the import path: PYTHONPATH, `.pth` files, and the finders
that build tools install. We imitate none of them, and ask the user's interpreter instead. It
doesn't import the module. The first of these sources that knows a name decides:

1. The activated environment, and then the project's `.venv`.
2. The project's `src/` and its root folder, because `uv run` would install the project. A
   project that has to be compiled is left to `packages/`, which builds a wheel of it.
3. The environment of peergrid itself, if it is none of the above. Its packages are then unrelated
   to the project, and must not hide the project's code.

A module's *place* is the path of its folder, or that of its file without the suffix.
"""

from __future__ import annotations

import ast
import functools
import os
import re
import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

from grid.api.pickling import module_origin
from grid.packing import project as projects
from grid.packing.project import Project, PythonEnvironment
from grid.packing.terms import canonicalize_name

ANSWER_S_MAX: Final = 60.0
"""The time limit for an interpreter's answer. It usually takes 20 ms, but the environment may lie
on a file server that is down.
"""
ASK: Final = """
import sys
sys.path[:] = filter(None, sys.path)
found = {}
for name in sys.stdin.read().split():
    for finder in sys.meta_path:
        try:
            spec = finder.find_spec(name, None)
            if spec is not None:
                folders = list(spec.submodule_search_locations or ())
                found[name] = [spec.origin] if spec.has_location else folders
                break
        except Exception:
            pass
print("\\n" + ascii(found))
"""
"""A program that prints the file of each module named on stdin, or the folders of a namespace
package. It imports nothing, because PYTHONPATH may shadow any module.
"""
OWN_PACKAGES: Final = ("cli", "dht", "grid")
"""The top-level packages of peergrid."""
COMPILERS: Final = ("CMakeLists.txt", "Cargo.toml", "meson.build")
"""The files by which build tools other than setuptools compile a project's modules."""


class Location(NamedTuple):
    """The places of a top-level module. Only a namespace package can have several."""

    own: tuple[Path, ...] = ()
    """The places in the user's own folders."""
    is_installed: bool = False
    """True if an installed package or the standard library has the module, or a part of it."""


Locations: TypeAlias = dict[str, Location]
"""The locations of top-level modules, by their names."""


class ImportPath:
    """The import path of a script, without the folders that the script itself puts there.

    `is_declared` says whether a package that the user has named supplies a top-level module. The
    job then gets that package, and so the module has no location here.
    """

    def __init__(self, script: Path, is_declared: Callable[[str], bool] = lambda _: False) -> None:
        self._script = script
        self._is_declared = is_declared
        self._known: Locations = {}
        self.variable = [
            Path(entry).resolve()
            for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep)
            if os.environ.get("PYTHONPATH")
        ]
        """The folders in PYTHONPATH. Only they take precedence over the standard library."""

    @functools.cached_property
    def project(self) -> Project | None:
        """The script's project."""
        return projects.find(self._script)

    @functools.cached_property
    def environments(self) -> list[PythonEnvironment]:
        """The user's environments, the most likely one first."""
        return projects.environments(self.project)

    def locate(self, names: Iterable[str]) -> Locations:
        """Return the location of each top-level module. Raises PackError.

        Each call with a new name starts interpreters, so pass as many names at once as possible.
        """
        names = list(dict.fromkeys(names))
        unlocated_names = [
            name for name in names if name not in self._known and not self._is_declared(name)
        ]
        self._known |= dict.fromkeys(unlocated_names, Location())
        # Each source is asked for the names that the earlier ones didn't know.
        for source in self._sources() if unlocated_names else ():
            locations = {
                name: location
                for name, location in source(unlocated_names).items()
                if location.own or location.is_installed
            }
            self._known |= locations
            if not (unlocated_names := [name for name in unlocated_names if name not in locations]):
                break
        return {name: self._known.get(name, Location()) for name in names}

    def _sources(self) -> list[Callable[[list[str]], Locations]]:
        """Return the functions that look up modules, in the order given in the module docstring."""
        lookups = [functools.partial(_ask, each.python) for each in self.environments]
        if self.project is None:
            return [*lookups]
        preferred_folders = [os.environ.get("VIRTUAL_ENV"), os.environ.get("CONDA_PREFIX")]
        preferred_folders.append(str(self.project.root / ".venv"))
        prefixes = {Path(prefix).resolve() for prefix in preferred_folders if prefix}
        # `environments` begins with the preferred ones, so their number is the position at which
        # the project's own folders are searched.
        preferred_count = sum(each.prefix.resolve() in prefixes for each in self.environments)
        layout_lookup = functools.partial(_in_layout, self.project, self.variable)
        return [*lookups[:preferred_count], layout_lookup, *lookups[preferred_count:]]


def is_regular(place: Path) -> bool:
    """Return whether there is a module at `place` that is not a namespace package."""
    return (
        os.path.isfile(place / "__init__.py")
        or os.path.isfile(f"{place}.py")
        or bool(extensions(place))
    )


def extensions(place: Path) -> list[Path]:
    """Return the files of a compiled module, for any version of Python."""
    files = (*place.parent.glob(f"{place.name}.*.so"), Path(f"{place}.so"))
    return [path for path in files if os.path.isfile(path)]


def has_python(folder: Path) -> bool:
    """Return whether a folder without __init__.py is a namespace package rather than data."""
    return any(folder.glob("*.py")) or any(folder.glob("*/*.py"))


def is_importable(place: Path) -> bool:
    """Return True if `place` is a module, a regular package or a namespace package with code."""
    return is_regular(place) or has_python(place)


def is_peergrid(folder: Path) -> bool:
    """Return whether peergrid's own packages lie in `folder`. Every machine has those already."""
    return os.path.exists(folder / "grid" / "peer" / "peer.py")


def _ask(python: Path, names: list[str]) -> Locations:
    """Ask an interpreter for the locations of modules. One that doesn't work finds nothing."""
    try:
        process = subprocess.run(
            [python, "-c", ASK],
            input=" ".join(names).encode(),
            capture_output=True,
            timeout=ANSWER_S_MAX,
            check=True,
        )
        # The answer is on a line of its own, because a `.pth` file or a finder may print, too.
        line = [line for line in process.stdout.splitlines() if line.startswith(b"{")][-1]
        paths_by_name = ast.literal_eval(line.decode())
    except (OSError, subprocess.SubprocessError, ValueError, SyntaxError, IndexError):
        return {}
    return {name: _location(map(Path, paths)) for name, paths in paths_by_name.items()}


def _location(paths: Iterable[Path]) -> Location:
    """Return the location of a module, given its file or the folders of a namespace package."""
    user_places = []
    is_installed = False
    for path in filter(os.path.exists, paths):
        stem = path.name.partition(".")[0]
        if path.is_dir():
            place = path
        elif stem == "__init__":
            place = path.parent
        else:
            place = path.parent / stem
        if is_peergrid(place.parent) and place.name in OWN_PACKAGES:
            continue
        if _is_installed(place):
            is_installed = True
        elif not is_peergrid(place.parent) and is_importable(place):
            user_places.append(place.parent.resolve() / place.name)
    return Location(tuple(dict.fromkeys(user_places)), is_installed)


def _is_installed(place: Path) -> bool:
    folder = place.parent
    return (
        module_origin.is_installed(str(place))
        # The interpreter may have another standard library than ours.
        or folder.name == "lib-dynload"
        or (folder.name.startswith("python3") and os.path.exists(folder / "os.py"))
        or any(
            entry.partition(".")[0] == place.name
            for entry in module_origin.installed_in(str(folder))
        )
    )


def _in_layout(project: Project, variable: list[Path], names: list[str]) -> Locations:
    """Return the modules that installing the project would make importable.

    The folders of PYTHONPATH, in `variable`, would take precedence. A folder that is named like one
    of the project's dependencies, such as `docker/`, is not taken for that module.
    """
    pyproject = project.pyproject
    root = project.root
    if not ("project" in pyproject or "build-system" in pyproject or _has(root, "setup.py")):
        return {}
    if is_peergrid(root) or compiles(root):
        return {}
    requirements = project.table.get("dependencies")
    dependencies = {
        canonicalize_name(re.split(r"[^\w.-]", str(text).strip())[0])
        for text in (requirements if isinstance(requirements, list) else ())
    }
    locations = {}
    for name in names:
        if canonicalize_name(name) in dependencies or any(
            is_regular(folder / name) for folder in variable
        ):
            continue
        src_place = root / "src" / name
        places = [place for place in (src_place, root / name) if is_regular(place)]
        if places or has_python(src_place):
            locations[name] = Location(((places or [src_place])[0],))
    return locations


def compiles(root: Path) -> bool:
    """Return whether installing a project compiles code. Its source alone is then not enough."""
    return _has(root, *COMPILERS) or any(
        re.search(rb"\bext[_-]modules\b", (root / name).read_bytes())
        for name in ("setup.py", projects.PYPROJECT)
        if _has(root, name)
    )


def _has(folder: Path, *names: str) -> bool:
    return any(os.path.isfile(folder / name) for name in names)
