"""Finds the files that Python programs need when a shell starts them.

A Slurm script or a line of `--commands` may run `python fit.py` or `python -m tool.fit`. Such a
program needs its local modules, and the files that their code mentions.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from grid.ipc.errors import PackError
from grid.packing import imports
from grid.packing.auto_files import FileCollector
from grid.packing.own_code import runnable
from grid.packing.terms import ForeignImports, ImportSites

MODULE: Final = re.compile(r"\s-m\s+((\w+)[\w.]*)")
"""Matches the option `-m` with a module's name, and the first part of that name."""
SCRIPTS_MAX: Final = 256
"""At most this many scripts are analysed, because a list may name thousands of Python files."""


def used_by_shell(paths: Iterable[str], text: str, directory: str = ".") -> list[str]:
    """Return the paths that the Python scripts among `paths` use, when they run in `directory`.

    The result also covers the local modules that the shell code `text` runs with `-m`.
    """
    scripts = [
        path
        for path in dict.fromkeys(paths)
        if path.endswith(".py") and not os.path.isabs(path) and os.path.isfile(path)
    ]
    used_paths = [path for script in scripts[:SCRIPTS_MAX] for path in used_by(script, directory)]
    for name, top_level_name in dict.fromkeys(MODULE.findall(text)):
        # Other programs have an option -m too, so the name may not be a module's.
        with contextlib.suppress(PackError):
            if os.path.isdir(top_level_name) or os.path.isfile(f"{top_level_name}.py"):
                module = runnable.find(name)
                used_paths += [
                    os.path.relpath(module.script),
                    *used_by(module.script, directory, module),
                ]
    return used_paths


def foreign_imports(paths: Iterable[str]) -> ForeignImports:
    """Return the third-party imports of the Python scripts among the absolute `paths`.

    The shell may never start these scripts. All the imports therefore count as conditional, which
    means that the job is submitted even if no package provides them.
    """
    foreign: ImportSites = {}
    scripts = [Path(path) for path in paths if path.endswith(".py")]
    for script in scripts[:SCRIPTS_MAX]:
        with contextlib.suppress(PackError):
            foreign |= imports.of_script(script).foreign
    return ForeignImports(foreign, conditional={*foreign})


def used_by(
    script: str | Path, directory: str = ".", module: runnable.Runnable | None = None
) -> list[str]:
    """Return the local modules of a Python script, and the paths and patterns that they mention.

    `module` is given if the script is run with `-m`.
    """
    collector = FileCollector(Path(os.path.abspath(directory)), Path(os.path.abspath(script)))
    try:
        files = imports.walk(imports.parse(collector.script)[1], collector, module=module).files
    # Python itself reports a syntax error or a missing file when the script runs.
    except (PackError, OSError):
        return []
    return [os.path.relpath(each) for each in (*map(str, files), *collector.groups)]
