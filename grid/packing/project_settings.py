"""Reads `[tool.grid]` in `pyproject.toml`, which has the keys of a script's header.

The table applies to every job of the project, and its paths begin at its own folder. A clone may be
a stranger's, whose settings the user has never read. They therefore can't reach beyond the project,
even through a link:

    files, stdin         send no credential, and nothing from elsewhere or from `.git`
    with, requirements   name no path elsewhere, and no variable of the user's
    env                  has only literal values
    output               is an ordinary folder of the project
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from grid.ipc import script_header
from grid.ipc.errors import PackError
from grid.ipc.patterns import is_hidden
from grid.ipc.phrases import command
from grid.packing import inputs, project, repositories, without
from grid.packing.packages import settings
from grid.packing.terms import ConfinedSpec, JobOptions, OptionValues

ADDITIVE: Final = "files", "with", "requirements", "without"
"""The options whose lists are joined, instead of one replacing the other."""
PLACE: Final = re.compile(r"(?<!\S)(?:#|prefix: ).*|(?:(?<!\S)-[a-z])?([^\s=@;,'\"\[\]]+)")
"""Matches a comment or conda's unused prefix, or in group 1 a word that may be a path or a URL."""


def top_of(folder: Path) -> Path:
    """Return the top folder of a working folder's project.

    That is the top of the repository, or else the folder with the project's settings, or else
    `folder` itself. A project never holds the home folder.
    """
    nearest = project.find(folder / project.PYPROJECT)
    top = repositories.root_of(folder) or (nearest.root if nearest else folder)
    return top if folder.is_relative_to(top) and not inputs.holds_home(top) else folder


def read(folder: Path) -> OptionValues:
    """Return the options for a script in `folder`, as its header would have them.

    A project's options override those of the projects around it. Raises PackError.
    """
    options: OptionValues = {}
    nearest = project.find(folder / project.PYPROJECT)
    for each in reversed(nearest.outwards) if nearest else ():
        match each.pyproject:
            case {"tool": {"grid": dict(table)}}:
                options = overridden(options, _Table(each.root, folder).options(table))
            case {"tool": {"grid": _}}:
                raise PackError(f"in {each.pyproject_path}, [tool.grid] must be a table")
    return options


def overridden(base: JobOptions, newer: JobOptions) -> OptionValues:
    """Return the options of `base`, replaced or extended by the `newer` ones."""
    options = {**base, **newer, "env": base.get("env", {}) | newer.get("env", {})}
    for key in ADDITIVE:
        if key in base and key in newer:
            options[key] = [*base[key], *newer[key]]
    return options


class _Table:
    """Checks the table of the project in `root`, for a script in `folder`."""

    def __init__(self, root: Path, folder: Path) -> None:
        self._root = root
        self._folder = folder
        self._file = os.path.relpath(root / project.PYPROJECT)
        self._bounds = ConfinedSpec("", "", root)

    def options(self, table: JobOptions) -> OptionValues:
        """Return the table's options, with paths that hold for the script. Raises PackError."""
        options = script_header.parsed(self._file, table, may_inherit=False)
        options["files"] = [*map(self._spec, options.get("files", ()))]
        options["with"] = [*map(self._requirement, options.get("with", ()))]
        options["requirements"] = [*map(self._requirements, options.get("requirements", ()))]
        options["without"] = without.from_settings(options.get("without", []), self._root)
        if "stdin" in options:
            options["stdin"] = self._path("--stdin", options["stdin"])
        if "output" in options:
            output = self._path("--output", options["output"])
            # Tools run what they find in their hidden folders.
            if is_hidden(os.path.relpath(os.path.realpath(output), self._root), is_file=False):
                raise self._refusal("--output", options["output"])
            options["output"] = os.path.relpath(output)
        return {key: value for key, value in options.items() if value != []}

    def _spec(self, text: str) -> ConfinedSpec:
        # A private model would be downloaded with the user's token.
        if text.startswith(inputs.MODEL_SCHEME):
            raise self._refusal("--file", text)
        name = os.path.relpath(self._path("--file", text), self._folder)
        return ConfinedSpec(name, f"{self._file} names {text}", self._root)

    def _requirement(self, text: str) -> str:
        self._check_places("--with", text, text, self._root)
        is_path = "@" not in text and ("/" in text or text.endswith((".", ".whl", ".gz", ".zip")))
        return self._path("--with", text) if is_path and "://" not in text else text

    def _requirements(self, name: str) -> str:
        path = self._path("-r", name)
        for file, _ in settings.with_included([Path(path)]):
            self._check_places("-r", name, settings.text_of(file), file.parent)
        return path

    def _check_places(self, option: str, value: str, requirements: str, folder: Path) -> None:
        """Raise PackError if requirements name a variable, or a path outside the project."""
        for word in filter(None, PLACE.findall(requirements)):
            # Some paths begin at the file that names them, and others at the working folder.
            paths = [base / os.path.expanduser(word) for base in (folder, Path.cwd())]
            is_inside = all(map(self._bounds.holds, filter(os.path.exists, paths)))
            # A lone tilde is the start of "~=".
            if "$" in word or "file:" in word.lower() or not (is_inside or word == "~"):
                raise self._refusal(option, value)

    def _path(self, option: str, text: str) -> str:
        """Return an absolute path. Raises PackError unless it lies in the project."""
        path = os.path.normpath(self._root / os.path.expanduser(text))
        # A home folder never counts as a project.
        if inputs.holds_home(self._root) or not self._bounds.holds(path):
            raise self._refusal(option, text)
        return path

    def _refusal(self, option: str, value: str) -> PackError:
        return PackError(
            f"[tool.grid] in {self._file} can't have {value}, "
            "which reaches beyond the project's own files",
            f"remove it there. If you trust it, add {command(option, value)} to the command",
        )
