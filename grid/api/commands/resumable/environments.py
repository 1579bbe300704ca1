"""Keeps the virtual environments that were made in a shell out of its output, and archives `.git`.

Such an environment has the paths and the programs of its machine, and is of no use at home. Other
files in its folder are the user's, and so is all of a folder that was submitted with the job.

A download refuses a repository's `.git`, whose hooks and settings would run programs at home. Its
commits are the user's work, so it becomes an archive, which is ordinary output.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Container
from typing import Final

from grid.api.commands.resumable.folder import scan
from grid.api.folders import changes

PARTS: Final = "bin etc include lib lib64 man share pyvenv.cfg CACHEDIR.TAG .gitignore .lock"
"""The names that venv, virtualenv, uv and pip create in an environment's folder."""
REPOSITORIES: Final = ".git", ".hg", ".jj", ".svn"


def prepare_output(root: str, submitted: Container[str]) -> list[str]:
    """Remove the environments below `root`, and replace each repository with an archive of it.

    Those among `submitted` stay as they are. Return a line for the user about each of the others.
    """
    names = scan(root)
    folders = [os.path.dirname(name) for name in names if name.endswith("/pyvenv.cfg")]
    made = [each for each in folders if each not in submitted and f"{each}/bin/python" in names]
    for folder in made:
        for part in PARTS.split():
            changes.remove(f"{root}/{folder}/{part}")
        if not os.listdir(f"{root}/{folder}"):
            os.rmdir(f"{root}/{folder}")
    lines = [f"the environment {os.path.relpath(f'{root}/{each}')} stays behind" for each in made]
    for name in sorted(names):
        path = f"{root}/{name}"
        is_new = os.path.basename(name) in REPOSITORIES and name not in submitted
        # It may have been removed as a part of an environment or of another repository.
        if is_new and os.path.lexists(path):
            archive = shutil.make_archive(path, "tar", *os.path.split(path))
            changes.remove(path)
            lines.append(f"a repository that was made here comes as {os.path.relpath(archive)}")
    return lines
