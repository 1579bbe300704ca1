"""Keeps the virtual environments that were made in a shell job out of its output.

Such an environment has the paths and the programs of its machine, and is of no use at home. Other
files in its folder are the user's, and so is all of a folder that was submitted with the job.
"""

from __future__ import annotations

import os
from collections.abc import Container
from typing import Final

from grid.api.commands.resumable.folder import scan
from grid.api.folders import changes

PARTS: Final = "bin etc include lib lib64 man share pyvenv.cfg CACHEDIR.TAG .gitignore .lock"
"""The names that venv, virtualenv, uv and pip create in an environment's folder."""


def leave_behind(root: str, submitted: Container[str]) -> list[str]:
    """Remove the environments below `root` that are not among `submitted`, and list their paths."""
    names = scan(root)
    folders = [os.path.dirname(name) for name in names if name.endswith("/pyvenv.cfg")]
    made = [each for each in folders if each not in submitted and f"{each}/bin/python" in names]
    for folder in made:
        for part in PARTS.split():
            changes.remove(f"{root}/{folder}/{part}")
        if not os.listdir(f"{root}/{folder}"):
            os.rmdir(f"{root}/{folder}")
    return [os.path.relpath(f"{root}/{folder}") for folder in made]
