"""Gives a job's commands the programs of the user's Python environment, or stand-ins that fail.

`grid.packing.own_python` has decided which of the two a job gets. Either lie in a folder
of the worker's own, which comes first on PATH.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from grid.ipc import terminal, wire
from grid.ipc.patterns import PROGRAMS
from grid.ipc.phrases import command
from grid.worker.child.lending import path_with_lent_packages, write_scheduler

MISSING: Final = """#!/bin/sh
echo "grid: error: the job runs ${0##*/}, but was not seen to need your Python environment: \\
add --as-is" >&2
exit 127
"""
UV: Final = """#!/bin/sh
# The job's environment is complete and read-only, and uv must look for no other.
[ "$1" = sync ] && exit
UV_PROJECT=/ UV_NO_PROJECT=1 UV_NO_CONFIG=1 UV_PYTHON={python} exec {uv} "$@"
"""


def enter(setup: wire.Setup) -> None:
    """Change this worker's variables, as the job's description of its programs says."""
    description = json.loads(Path(setup.code, PROGRAMS).read_bytes())
    folder = Path(tempfile.mkdtemp(prefix="programs-", dir=setup.spool))
    path = os.get_exec_path()
    if missing := description["missing"]:
        _write(folder / ".missing", MISSING)
        for name in missing:
            (folder / os.path.basename(name)).symlink_to(".missing")
    else:
        _add_python(folder, description)
    os.environ["PATH"] = os.environ["GRID_PATH"] = os.pathsep.join([str(folder), *path])


def _add_python(folder: Path, description: dict[str, Any]) -> None:
    # The project's own packages are found from this folder (see `grid.packing.editable_hook`).
    os.environ[terminal.FOLDER] = os.getcwd()
    python = os.environ.get("GRID_CONDA_PYTHON", sys.executable)
    # An environment with packages is first on PATH already.
    if os.path.dirname(python) not in os.get_exec_path()[:2]:
        for name in "python", "python3", f"python{sys.version_info[0]}.{sys.version_info[1]}":
            (folder / name).symlink_to(python)
    _write(folder / "uv", UV.format(python=command(python), uv=command(os.environ.pop("GRID_UV"))))
    scheduler = os.environ.pop("GRID_SHELL_SCHEDULER")
    # A program may test PYTHONPATH, so it is set only if there is a need.
    if description["lends_grid"]:
        calls = Path(tempfile.mkdtemp(dir=folder))
        os.environ[terminal.SCHEDULER_VARIABLE] = str(write_scheduler(calls, scheduler))
        os.environ["PYTHONPATH"] = path_with_lent_packages(str(folder))


def _write(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)
