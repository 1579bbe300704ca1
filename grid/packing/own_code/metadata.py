"""Supplies the metadata of the user's own projects, whose code is sent as source.

Many packages begin with `__version__ = importlib.metadata.version(...)`, or load their plugins
through entry points. A job gets a `.dist-info` folder for that, with only the files `METADATA` and
`entry_points.txt`. The other files of an installed project describe this machine.

`imports.py` calls this module during `grid submit`. For the project my-lib 1.0, `files` returns the
texts of "my_lib-1.0.dist-info/METADATA" and "my_lib-1.0.dist-info/entry_points.txt". The other
public functions examine such a result.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeAlias

from grid.api.pickling.module_origin import editable_root
from grid.ipc.phrases import warning_note
from grid.packing.own_code.import_path import ImportPath, is_peergrid
from grid.packing.terms import ImportSites, TomlTable, canonicalize_name
from grid.worker.processes.indexes import without_credentials

if TYPE_CHECKING:
    from importlib.metadata import Distribution


ENTRY_POINTS: Final = "entry_points.txt"
ENTRY_MODULE: Final = re.compile(r"(?m)^[^\[=\n]+=\s*([\w.]+)")
"""Matches an entry point such as `csv = lib.formats:load`. The group is its module."""
PROGRAMS: Final = re.compile(r"(?ms)^\[(?:console|gui)_scripts\].*?(?=^\[|\Z)")
"""Matches the groups of entry points that become programs."""
REQUIRED: Final = re.compile(r"(?m)^Requires-Dist: *([\w.-]+)(?!.*\bextra *==)")
"""Matches the name of a dependency that is not optional."""
Texts: TypeAlias = dict[str, str]
"""The text of each file of metadata, by its relative path."""


def files(path: ImportPath, code: Collection[Path], folders: Collection[Path]) -> Texts:
    """Return the metadata of each project that has a file of `code`, as texts by relative path.

    `folders` are the user's own folders on the import path. Raises PackError.
    """
    texts: Texts = {}
    names = set()
    for name, version, text, entry_points in _projects(path, code, folders):
        name = canonicalize_name(name).replace("-", "_")
        if name not in names and re.fullmatch(r"\w+-[\w.!+-]+", f"{name}-{version}"):
            names.add(name)
            folder = f"{name}-{version}.dist-info"
            texts[f"{folder}/METADATA"] = without_credentials(text)
            texts[f"{folder}/{ENTRY_POINTS}"] = entry_points
    return texts


def lacking(path: ImportPath, code: Collection[Path], texts: Texts) -> str:
    """Return a warning if `texts` lacks the script's project, although its code is sent, or ""."""
    project = path.project
    if project is None or not project.name or is_peergrid(project.root):
        return ""
    prefix = canonicalize_name(project.name).replace("-", "_") + "-"
    is_sent = any(file.is_relative_to(project.root) for file in code)
    if not is_sent or any(name.startswith(prefix) for name in texts):
        return ""
    return warning_note(
        f"{project.name} is not installed and its version is dynamic, so the job can't "
        "look up its version or entry points: to install it, run uv sync or pip install -e ."
    )


def entry_modules(texts: Texts) -> list[str]:
    """Return the modules that the entry points in a result of `files` refer to."""
    return [
        module
        for name, text in texts.items()
        if name.endswith(ENTRY_POINTS)
        for module in ENTRY_MODULE.findall(text)
    ]


def plugins(path: ImportPath, texts: Texts) -> ImportSites:
    """Return the modules that the projects in a result of `files` may load as plugins.

    These are the entry points, other than programs, of the projects and of their installed
    dependencies. No import statement names them. Each is mapped to the name of its package.
    """
    from importlib.metadata import distributions

    points = {
        name.partition("-")[0]: text for name, text in texts.items() if name.endswith(ENTRY_POINTS)
    }
    sites = [site for environment in path.environments for site in environment.sites]
    for name in REQUIRED.findall("\n".join(texts.values())):
        for distribution in distributions(name=name, path=sites):
            points.setdefault(name, distribution.read_text(ENTRY_POINTS) or "")
    return {
        module: f"{name}'s {ENTRY_POINTS}"
        for name, text in points.items()
        for module in ENTRY_MODULE.findall(PROGRAMS.sub("", text))
    }


def _projects(
    path: ImportPath, code: Collection[Path], folders: Collection[Path]
) -> Iterator[tuple[str, str, str, str]]:
    """Yield (name, version, metadata, entry points) for each project that has a file of `code`.

    A project may come several times, and the first wins: as an editable install, from metadata
    beside its code, and from its `pyproject.toml`.
    """
    from importlib.metadata import Distribution, distributions

    def has_code(root: Path) -> bool:
        return not is_peergrid(root) and any(file.is_relative_to(root) for file in code)

    for environment in path.environments:
        for site in environment.sites:
            for folder in sorted(Path(site).glob("*.dist-info")):
                if (root := editable_root(str(folder))) and has_code(Path(root).resolve()):
                    yield _read_project(Distribution.at(folder))
    # `setup.py develop` leaves the metadata beside the code. Only installed copies have a RECORD.
    for folder in filter(has_code, folders):
        in_source_tree = (
            each for each in distributions(path=[str(folder)]) if not each.read_text("RECORD")
        )
        yield from sorted(map(_read_project, in_source_tree))
    if path.project is not None and has_code(path.project.root):
        table = path.project.table
        if "name" in table:
            # An unpacked source distribution has a dynamic version in its file PKG-INFO.
            name = str(table["name"])
            version = str(
                table.get("version") or _read_project(Distribution.at(path.project.root))[1]
            )
            text = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
            yield name, version, text, _entry_points(table)


def _read_project(distribution: Distribution) -> tuple[str, str, str, str]:
    """Return (name, version, metadata, entry points). A missing part is ""."""
    text = distribution.read_text("METADATA") or distribution.read_text("PKG-INFO") or ""
    name, version = (
        "".join(re.findall(rf"(?m)^{key}: *(\S+)", text)[:1]) for key in ("Name", "Version")
    )
    return name, version, text, distribution.read_text(ENTRY_POINTS) or ""


def _entry_points(table: TomlTable) -> str:
    """Return the entry points of a `[project]` table in the format of `entry_points.txt`."""
    other_groups = table.get("entry-points")
    groups = {"console_scripts": table.get("scripts"), "gui_scripts": table.get("gui-scripts")}
    if isinstance(other_groups, dict):
        groups |= other_groups
    lines = []
    for group, points in groups.items():
        if isinstance(points, dict):
            lines.append(f"[{group}]\n")
            lines += [f"{name} = {value}\n" for name, value in points.items()]
    return "".join(lines)
