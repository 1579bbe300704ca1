"""Adjusts a job's environment variables for the commands of its user."""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
from itertools import product
from pathlib import Path
from typing import Final

from grid.ipc import terminal
from grid.ipc.control_client import PLACE_VARIABLE, in_job_text
from grid.ipc.phrases import command
from grid.worker.child.lending import path_with_lent_packages

TERMINFO_FOLDERS: Final = "/etc/terminfo", "/lib/terminfo", "/usr/share/terminfo"
COMMON_TERMS: Final = "xterm-256color", "xterm", "vt100"
"""Nearly every terminal understands what these descriptions say, the best of which is first."""


def for_commands(
    env: dict[bytes, bytes], scratch_folder: str, place: str, *, has_sandbox: bool
) -> dict[bytes, bytes]:
    """Return `env` with the job's Python as `python`, in which a script can import grid.

    `place` names the job and the machine. Commands of `grid` that find no peer say it.
    """
    folder = tempfile.mkdtemp(prefix="shell-", dir=scratch_folder)
    path = _path()
    # A sandbox hides the machine's own `grid`, or some of what that needs.
    if has_sandbox and not Path(sys.executable).with_name("grid").exists():
        program = Path(folder, "grid")
        text = "error: {}: {}".format(*in_job_text(place))
        program.write_text(f"#!/bin/sh\n{command('echo', text)} >&2\nexit 1\n")
        program.chmod(0o755)
        path = f"{folder}{os.pathsep}{path}"
    changes = {
        "PATH": path,
        "PYTHONPATH": path_with_lent_packages(folder),
        PLACE_VARIABLE: place,
        terminal.FOLDER: os.getcwd(),
        # Without a sandbox, bash would save keystrokes in the machine owner's own file.
        "HISTFILE": "",
    }
    return env | {os.fsencode(name): os.fsencode(value) for name, value in changes.items()}


def known_term(term: str) -> str:
    """Return `term` if this machine has a description of that terminal, or else a common one."""
    for name in term, *COMMON_TERMS:
        # macOS names the subfolder by the first letter's code.
        subfolders = name[0], f"{ord(name[0]):x}"
        for folder, subfolder in product(TERMINFO_FOLDERS, subfolders):
            if os.path.exists(f"{folder}/{subfolder}/{name}"):
                return name
    return term


def _path() -> str:
    """Return PATH. That of a job without packages is the machine's, and may lack its Python."""
    folders = os.get_exec_path()
    found = shutil.which("python")
    is_jobs = found and os.path.samefile(found, sys.executable)
    if not (is_jobs or "GRID_CONDA_PYTHON" in os.environ):
        # Python's folder may have the real Git, which must not hide the job's stand-in for it.
        position = 1 if folders[0] == os.environ.get("GRID_GIT") else 0
        folders.insert(position, os.path.dirname(sys.executable))
    return os.pathsep.join(folders)
