"""Collects the settings of uv that a job brings with it: indexes, sources and constraints.

They stand in `[tool.uv]` of the script's header, and in the project's `pyproject.toml` or
`uv.toml`. uv reads them only from a project's folder, so `resolver.py` writes the result into a
temporary project. Relative paths are made absolute for that reason.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from grid.ipc.errors import PackError
from grid.packing.project import PYPROJECT, Project, read_toml
from grid.worker.processes.indexes import without_repeats

PROJECT_ONLY: Final = re.compile(
    r".*dependencies|sources|workspace|.*environments|conflicts|.*groups|package|managed"
    r"|build-backend"
)
"""Matches the settings that concern only a project's own dependencies. uv applies all other
settings also to the scripts in the project's folder.
"""
PLACES: Final = ("path", "url", "index-url", "extra-index-url", "find-links", "cache-dir")
"""The settings whose values may be relative paths."""
INDEX_SETTINGS: Final = ("index", "index-url", "extra-index-url", "find-links", "no-index")
INCLUDED_MAX: Final = 100
"""The number of requirements files that are searched for an index. Files may include each other."""
_OPTION: Final = re.compile(r"(?m)^\s*(-i|--index-url|-r|--requirement|-c|--constraint)[\s=]*(\S+)")


def combined(project: Project | None, header: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the settings for a script in `folder` whose header has the table `header`.

    The header's settings take precedence over the project's. Raises PackError.
    """
    found = {
        name: value
        for name, value in (of_project(project) if project else {}).items()
        if not PROJECT_ONLY.fullmatch(name)
    }
    for name, value in _absolute(header, folder).items():
        both_lists = isinstance(value, list) and isinstance(found.get(name), list)
        found[name] = [*value, *found[name]] if both_lists else value
    if isinstance(indexes := found.get("index"), list):
        found["index"] = without_repeats(indexes)
    return found


def of_project(project: Project) -> dict[str, Any]:
    """Return the settings of a project, or of the workspace that it belongs to."""
    root = workspace(project)
    if "uv.toml" in root.files:
        return dict(_absolute(read_toml(root.root / "uv.toml"), root.root))
    return dict(_absolute(_table(root), root.root))


def workspace(project: Project) -> Project:
    """Return the uv workspace that has the project as a member, or else the project itself."""
    for folder in project.root.parents if project.name else ():
        if (folder / PYPROJECT).is_file() and (outer := project.at(folder)) is not None:
            members = _table(outer).get("workspace", {}).get("members", ())
            if any(project.root in folder.glob(os.path.normpath(each)) for each in members):
                return outer
    return project


def names_index(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings name an index that is searched for any package."""
    pip = settings.get("pip", {})
    return any(not each.get("explicit") for each in _indexes(settings)) or any(
        name in settings or name in pip for name in INDEX_SETTINGS[1:]
    )


def names_default_index(settings: Mapping[str, Any]) -> bool:
    """Return whether the settings replace PyPI."""
    return any(each.get("default") for each in _indexes(settings)) or any(
        "index-url" in table for table in (settings, settings.get("pip", {}))
    )


def default_index_in(files: Iterable[Path]) -> str:
    """Return the `--index-url` of these requirements files, or "" if they have none.

    uv would ignore this option on a machine that has a default index of its own, and would then
    install a private package's public namesake. pip obeys the file, and so do we.
    """
    queue = list(files)
    for count, file in enumerate(queue):
        if count >= INCLUDED_MAX:
            break
        for option, value in _OPTION.findall(text_of(file)):
            if option in ("-i", "--index-url"):
                return str(_absolute(os.path.expandvars(value.strip("'\"")), file.parent, "url"))
            if (file.parent / value).is_file():
                queue.append(file.parent / value)
    return ""


def text_of(file: Path) -> str:
    """Return the text of a requirements file. Raises PackError."""
    try:
        data = file.read_bytes()
    except OSError as error:
        raise PackError(f"{os.path.relpath(file)} can't be read: {error.strerror}") from None
    # PowerShell writes the output of `pip freeze` as UTF-16.
    is_wide = data.startswith((b"\xff\xfe", b"\xfe\xff"))
    return data.decode("utf-16" if is_wide else "utf-8-sig", "replace")


def _table(project: Project) -> Mapping[str, Any]:
    tools = project.pyproject.get("tool")
    table = tools.get("uv") if isinstance(tools, dict) else None
    return table if isinstance(table, dict) else {}


def _indexes(settings: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the well-formed indexes. uv itself reports the others."""
    found = settings.get("index")
    return [each for each in found if isinstance(each, dict)] if isinstance(found, list) else []


def _absolute(value: Any, folder: Path, name: str = "") -> Any:
    """Return the setting `name` with the relative paths in it joined to `folder`."""
    if isinstance(value, Mapping):
        return {key: _absolute(inner, folder, key) for key, inner in value.items()}
    if isinstance(value, list):
        return [_absolute(inner, folder, name) for inner in value]
    if isinstance(value, str) and name in PLACES and "://" not in value:
        return str(folder.absolute() / value)
    return value
