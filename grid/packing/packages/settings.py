"""Collects the settings of uv that a job brings with it: indexes, sources and constraints.

The grid resolves a job's packages with uv, and the result should be what `uv run` or pip would
give in the user's folder. But `resolver.py` runs uv in a temporary project, where it can't see the
user's settings. This module finds them, and makes their relative paths absolute. It reads:

- `[tool.uv]` in the script's PEP 723 header, and in the project's `pyproject.toml` or `uv.toml`.
  `combined` merges these. For example, if the header and the project each list an index, the job
  gets both, with the header's first. A single value in the header replaces the project's.
- Options in requirements files, such as `--index-url` and `--hash` (see `with_included`).

A *project* is a folder that has a `pyproject.toml`, `uv.toml` or `requirements.txt`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final, TypeAlias

from grid.ipc.decoding import decoded
from grid.ipc.errors import PackError
from grid.packing.project import PYPROJECT, Project, read_toml
from grid.packing.terms import TomlTable, canonicalize_name
from grid.worker.processes.indexes import without_repeats

NOT_INHERITED: Final = re.compile(
    r".*dependencies|sources|workspace|.*environments|conflicts|.*groups|package|managed"
    r"|build-backend"
)
"""Matches the settings that concern only a project's own dependencies. uv applies all other
settings also to the scripts in the project's folder.
"""
LIMITS: Final = tuple(
    f"{kind}-dependencies" for kind in ("constraint", "override", "exclude", "build-constraint")
)
"""The settings that limit the versions in a project, such as "constraint-dependencies". They match
`NOT_INHERITED`, but a script without a header gets them all the same.
"""
FROM_PIP_TABLE: Final = re.compile(r".*index.*|find-links|keyring-provider|torch-backend")
"""Matches the settings in `[tool.uv.pip]` that say where packages come from. `uv run` ignores that
table, whose other settings, such as `no-deps`, would change what a job installs.
"""
PLACES: Final = ("path", "url", "index-url", "extra-index-url", "find-links", "cache-dir")
"""The settings whose values may be relative paths."""
INDEX_SETTINGS: Final = ("index", "index-url", "extra-index-url", "find-links", "no-index")
"""The settings that choose indexes. The first is a list of tables, and the others follow pip."""
INCLUDED_MAX: Final = 100
"""The number of requirements files that are searched for an index. Files may include each other."""
_INDEX_OR_INCLUDE: Final = re.compile(
    r"(?m)^\s*(-i|--index-url|-r|--requirement|-c|--constraint)[\s=]*(\S+)"
)
"""Matches (option, value) in a requirements file, for its index or a file that it includes."""
_EXTRA_SOURCE: Final = re.compile(r"(?m)^\s*(-f|--find-links|--extra-index-url)")
"""Matches an option in a requirements file that adds a place to look for packages."""
_PIN_WITH_HASHES: Final = re.compile(r"(?m)^(\w[\w.-]*)\S* *==(.*--hash.*)")
"""Matches a line such as "numpy==2.1 --hash=sha256:...", as the name and the text after "=="."""
Settings: TypeAlias = Mapping[str, Any]
"""The settings of uv by their names, or those of one of its indexes."""


def combined(project: Project | None, header: Settings | None, folder: Path) -> TomlTable:
    """Return the settings for a script in `folder`.

    `header` is the table `[tool.uv]` of its header, or None if it has no header. The header's
    settings take precedence over the project's. Raises PackError.
    """
    settings = {
        name: value
        for name, value in of_project(project).items()
        if not NOT_INHERITED.fullmatch(name) or (header is None and name in LIMITS)
    }
    for name, value in _absolute(header or {}, folder).items():
        if isinstance(value, list) and isinstance(settings.get(name), list):
            settings[name] = value + settings[name]
        else:
            settings[name] = value
    if isinstance(indexes := settings.get("index"), list):
        settings["index"] = without_repeats(indexes)
    if isinstance(pip := settings.get("pip"), dict):
        settings["pip"] = {name: pip[name] for name in pip if FROM_PIP_TABLE.fullmatch(name)}
    # This setting concerns the user's uv, and peergrid brings its own.
    settings.pop("required-version", None)
    return settings


def of_project(project: Project | None) -> TomlTable:
    """Return the uv settings that apply to a project, with absolute paths.

    The search starts at the project, or at the root of its uv workspace if it is a member of one.
    It goes up through the enclosing projects, and the first one that has any settings wins.
    """
    for candidate in workspace(project).outwards if project else ():
        settings = table(candidate)
        if "uv.toml" in candidate.files:
            # uv.toml replaces the table, except for what only pyproject.toml may say.
            settings = {name: settings[name] for name in settings if NOT_INHERITED.fullmatch(name)}
            settings |= read_toml(candidate.root / "uv.toml")
        if settings:
            return dict(_absolute(settings, candidate.root))
    return {}


def sources_of(project: Project | None) -> dict[str, list[TomlTable]]:
    """Return the project's `[tool.uv.sources]` by normalized names, for use outside the project.

    Entries that refer to the project's workspace, extras or groups are left out.
    """
    sources_table = of_project(project).get("sources")
    if not isinstance(sources_table, dict):
        return {}
    sources: dict[str, list[TomlTable]] = {}
    for name, value in sources_table.items():
        entries = value if isinstance(value, list) else [value]
        sources[canonicalize_name(name)] = [
            entry
            for entry in entries
            if isinstance(entry, dict) and not entry.keys() & {"workspace", "extra", "group"}
        ]
    return sources


def workspace(project: Project) -> Project:
    """Return the uv workspace that has the project as a member, or else the project itself."""
    # Only a project with a name in its table `[project]` can be a member. `project.at` returns the
    # project in another folder, or None if that has no files of a trusted user.
    for folder in project.root.parents if project.name else ():
        if (folder / PYPROJECT).is_file() and (outer := project.at(folder)) is not None:
            members = table(outer).get("workspace", {}).get("members", ())
            if any(project.root in folder.glob(os.path.normpath(each)) for each in members):
                return outer
    return project


def names_index(settings: Settings) -> bool:
    """Return whether the settings name an index that is searched for any package."""
    # An "explicit" index serves only the packages whose entries in "sources" name it.
    pip = settings.get("pip", {})
    return any(not each.get("explicit") for each in _indexes(settings)) or any(
        name in settings or name in pip for name in INDEX_SETTINGS[1:]
    )


def names_default_index(settings: Settings) -> bool:
    """Return whether the settings replace PyPI."""
    return any(each.get("default") for each in _indexes(settings)) or any(
        "index-url" in table for table in (settings, settings.get("pip", {}))
    )


def default_index_in(files: Iterable[Path]) -> str:
    """Return the `--index-url` of these requirements files, or "" if they have none.

    uv would ignore this option on a machine that has a default index of its own, and would then
    install a private package's public namesake. pip obeys the file, and so do we.
    """
    for file, text in with_included(files):
        for option, value in _INDEX_OR_INCLUDE.findall(text):
            if option in ("-i", "--index-url"):
                return str(_absolute(value.strip("'\""), file.parent, "url"))
    return ""


def logins_in(files: Iterable[Path]) -> list[str]:
    """Return the servers that these files name with a password, as "https://user:password@host"."""
    pattern = r"https?://[^\s/'\"]+@[^\s/'\"]+"
    return [url for _, text in with_included(files) for url in re.findall(pattern, text)]


def hashes_in(files: Iterable[Path]) -> dict[str, set[str]]:
    """Return the SHA-256 hashes that these requirements files allow, by the packages' names."""
    hashes: dict[str, set[str]] = {}
    for _, text in with_included(files):
        for name, rest in _PIN_WITH_HASHES.findall(re.sub(r"\\\r?\n", " ", text)):
            for digest in re.findall(r"sha256:(\w+)", rest):
                hashes.setdefault(canonicalize_name(name), set()).add(digest)
    return hashes


def are_self_contained(files: Iterable[Path]) -> bool:
    """Return whether only these files, those that they include and one index decide the packages.

    That is not so for a project's file, whose dependencies may be computed. Nor is it if a file
    includes a URL, or names a further place in which a private package may appear.
    """
    for file, text in with_included(files):
        if file.suffix in (".toml", ".py", ".cfg") or _EXTRA_SOURCE.search(text):
            return False
        for option, value in _INDEX_OR_INCLUDE.findall(text):
            if option not in ("-i", "--index-url") and not os.path.isfile(file.parent / value):
                return False
    return True


def with_included(files: Iterable[Path]) -> Iterator[tuple[Path, str]]:
    """Yield requirements files and those that they include, each with its text.

    Environment variables in the text are expanded.
    """
    # The queue grows during the loop. The limit ends the loop if files include each other.
    queue = list(files)
    for file in islice(queue, INCLUDED_MAX):
        text = os.path.expandvars(text_of(file))
        yield file, text
        included = (file.parent / value for _, value in _INDEX_OR_INCLUDE.findall(text))
        queue += filter(os.path.isfile, included)


def text_of(file: Path) -> str:
    """Return the text of a requirements file. Raises PackError."""
    try:
        # PowerShell writes the output of `pip freeze` as UTF-16.
        return decoded(file.read_bytes())[0]
    except OSError as error:
        raise PackError(
            f"{os.path.relpath(file)} can't be read: {error.strerror}",
            "check the file's path and permissions",
        ) from None
    except UnicodeError as error:
        raise PackError(f"{os.path.relpath(file)}: {error}", "save the file as UTF-8") from None


def table(project: Project) -> TomlTable:
    """Return the table `[tool.uv]` of a project's `pyproject.toml`."""
    tools = project.pyproject.get("tool")
    uv_table = tools.get("uv") if isinstance(tools, dict) else None
    return uv_table if isinstance(uv_table, dict) else {}


def _indexes(settings: Settings) -> list[Settings]:
    """Return the well-formed indexes. uv itself reports the others."""
    indexes = settings.get("index")
    return [each for each in indexes if isinstance(each, dict)] if isinstance(indexes, list) else []


def _absolute(value: Any, folder: Path, name: str = "") -> Any:
    """Return the setting `name` with the relative paths in it joined to `folder`."""
    if isinstance(value, Mapping):
        return {key: _absolute(inner, folder, key) for key, inner in value.items()}
    if isinstance(value, list):
        return [_absolute(inner, folder, name) for inner in value]
    if isinstance(value, str) and name in PLACES and "://" not in value:
        return str(folder.absolute() / value)
    return value
