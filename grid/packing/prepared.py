"""Defines `Prepared`, the result of the first step in packing a script or a command."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from grid.packing import imports
from grid.packing.auto_files import FileCollector
from grid.packing.named_folders import NamedFolders
from grid.packing.submission import Submission
from grid.packing.terms import FileSpec


class Prepared(NamedTuple):
    """A job whose imports and packages are known, but whose files have not been chosen."""

    text: str
    """The source of the Python script, or "" if there is none."""
    collector: FileCollector
    found: imports.Imports
    """The local and third-party modules that the script imports."""
    code: list[Path]
    """The script and its local modules."""
    specs: list[FileSpec]
    """The input files of the command line and of the header, as `inputs.find` takes them."""
    submission: Submission
    """The submission so far. In a Python job, its `script` is still an absolute path."""
    has_conda: bool
    """True if the job's packages include a conda environment."""
    folders: NamedFolders
    launcher: Path | None = None
    """If the job runs an installed Python tool, this is its script, such as .venv/bin/pylint."""
    own_files: Mapping[Path, Path] = {}
    """The files of a shell's editable packages (see `editable.py`)."""
