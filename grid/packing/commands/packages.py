"""Describes what a batch job needs of the user's Python environment, for the choice of packages."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Container
from functools import partial
from pathlib import Path

from grid.ipc import advice
from grid.ipc.phrases import warning_note
from grid.packing import editable, imports, job_code, own_python
from grid.packing.auto_files import FileCollector
from grid.packing.commands import closed_folders, programs, python_files
from grid.packing.commands.command import Command
from grid.packing.commands.mentions import mentions_of, shell_scripts_of, words_of
from grid.packing.commands.programs import Program
from grid.packing.packages.choose import Choice, Wanted
from grid.packing.terms import FileSpec, Notes, OwnFiles


def of_script(
    command: Command,
    wanted: Wanted,
    found: imports.Imports,
    mentions: FileCollector,
    specs: list[FileSpec],
) -> Callable[[Choice], OwnFiles]:
    """Complete `wanted` for a Python script, and return the way to treat its project's package."""
    sources = [Path(command.program.file), *found.files]
    wanted.code = job_code.code_before_files(
        words_of(command), sources, mentions, specs, is_whole=False
    )
    wanted.loads_any = own_python.loads_any(job_code.code_of((), sources))
    wanted.is_python = True
    return partial(editable.convert_for_script, foreign=found.foreign)


def of_command(command: Command, wanted: Wanted, specs: list[FileSpec]) -> dict[str, object]:
    """Complete `wanted` for any other program, and return the description of the job's programs.

    That is for `grid.worker.child.programs`. It is empty if the job has only the machine's.
    """
    program = command.program
    is_whole = "as-is" in wanted.options
    at_home = own_python.programs_at_home()
    if not (at_home or is_whole):
        return {}
    words = words_of(command)
    mentions = mentions_of(command)
    files = [Path(program.file)] if program.file else []
    wanted.code = job_code.code_before_files(words, files, mentions, specs, is_whole=is_whole)
    # An installed program, such as gzip, runs none of the files that it is given. It may itself be
    # a script whose first line asks for the user's Python.
    code = wanted.code if has_code(command, mentions.groups) else job_code.code_of(words, ())
    is_script = b"env python" in programs.first_line(shutil.which(program.words[0]) or "")
    wanted.loads_any = is_whole or is_script or own_python.is_run(code, at_home)
    if wanted.loads_any:
        # Without an environment or a lock, the packages are chosen by these imports.
        wanted.imports = python_files.foreign_imports(mentions.groups)
    if command.is_shell or not at_home:
        return {}
    if wanted.loads_any:
        return {"missing": [], "lends_grid": wanted.code.has(own_python.IMPORTS_GRID)}
    return {} if _names_packages(wanted) else {"missing": sorted(at_home)}


def has_code(command: Command, files: Container[str]) -> bool:
    """Return whether a command with these files runs shell code, or other code of the user's."""
    return bool(shell_scripts_of(command.program)) or closed_folders.runs_own_code(command, files)


def _names_packages(wanted: Wanted) -> bool:
    """Return whether the user or the project's settings give a job packages."""
    options = wanted.header.options, wanted.options
    return any(each.get(key) for each in options for key in ("with", "requirements"))


def about_environment(program: Program, has_conda: bool) -> Notes:
    """Return a warning if the program is one of conda's own, which the job won't get."""
    name, prefix = program.words[0], os.environ.get("CONDA_PREFIX")
    path = None if program.file or has_conda or name.startswith("python") else shutil.which(name)
    if not (path and prefix and advice.contains(prefix, path)) or programs.is_python_script(path):
        return []
    return [
        warning_note(
            f"each machine runs its own {name}, and not the one in {prefix}: to send yours, type "
            "conda env export --from-history > environment.yml, and add -r environment.yml"
        )
    ]
