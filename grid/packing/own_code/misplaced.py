"""Explains an import of the user's own code that Python would not find.

The usual advice for a missing module is `--with NAME`. If the module is the user's own, that would
install a stranger's package of the same name. The project is therefore searched for the name first.
"""

from __future__ import annotations

import os
from collections import deque
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.ipc.phrases import command
from grid.packing import project as projects
from grid.packing.own_code.import_path import is_peergrid, is_regular
from grid.packing.terms import ImportSites, top_level

DEPTH_MAX: Final = 3
"""The search descends this many folders, which is enough for `libs/NAME/src`."""
FOLDERS_MAX: Final = 500
"""The search ends after this many folders, because the user is waiting for an error message."""


def imports(script: Path, typed: str, missing: ImportSites) -> PackError | None:
    """Return the error for the first missing module that is the user's own, or None.

    `missing` maps dotted names to the "file:line" of an import. `typed` is the script as it is
    given to `grid submit`.
    """
    folders = _folders(script)
    for name, where in missing.items():
        top = top_level(name)
        if (folder := _folder_with_module(folders, name)) is None:
            continue
        hint = f"PYTHONPATH={_shown(folder)} grid submit {typed}"
        if folder == Path.cwd() and script.resolve().is_relative_to(folder / top):
            dotted = ".".join(script.resolve().relative_to(folder).with_suffix("").parts)
            hint = command("grid", "submit", "-m", dotted.removesuffix(".__main__"))
        return PackError(f"{where} imports {top}, {_not_found_clause(folder, top)}", hint)
    return None


def module(name: str, script: Path) -> PackError | None:
    """Return the error for `-m name` if that module is the user's own, or else None."""
    folder = _folder_with_module(_folders(script), name)
    top = top_level(name)
    if folder is None:
        return None
    return PackError(
        f"-m {name} needs {top}, {_not_found_clause(folder, top)}",
        f"PYTHONPATH={_shown(folder)} grid submit -m {command(name)}",
    )


def _not_found_clause(folder: Path, top: str) -> str:
    path = folder / top if os.path.isdir(folder / top) else folder / f"{top}.py"
    return f"which Python doesn't find: {os.path.relpath(path)} is not on its import path"


def _shown(folder: Path) -> str:
    return command(os.path.relpath(folder))


def _folder_with_module(folders: list[Path], name: str) -> Path | None:
    """Return the first folder from which the dotted `name`, or its top level, could be imported."""
    parts = name.split(".")
    for folder in folders:
        # A folder without `__init__.py` counts only if it has the very module that is imported.
        if any(is_regular(folder.joinpath(*parts[: count + 1])) for count in range(len(parts))):
            return folder
    return None


def _folders(script: Path) -> list[Path]:
    """Return the folders around the script that could be put on the import path, nearest first."""
    project = projects.find(script)
    package_parent = script.resolve().parent
    while (
        os.path.isfile(package_parent / "__init__.py") and package_parent != package_parent.parent
    ):
        package_parent = package_parent.parent
    starts = [Path.cwd(), package_parent, *([project.root] if project else [])]
    queue = deque((folder, 0) for folder in starts)
    folders: dict[Path, None] = {}
    while queue and len(folders) < FOLDERS_MAX:
        folder, depth = queue.popleft()
        skip_markers = ("pyvenv.cfg", "conda-meta", *(["__init__.py"] if depth else []))
        if folder in folders or any(os.path.exists(folder / mark) for mark in skip_markers):
            continue
        if is_peergrid(folder) or folder.name.endswith(("site-packages", "dist-packages")):
            continue
        folders[folder] = None
        if depth < DEPTH_MAX:
            names = sorted(next(os.walk(folder), ("", [], []))[1])[:FOLDERS_MAX]
            queue += ((folder / name, depth + 1) for name in names if not name.startswith("."))
    return [*folders]
