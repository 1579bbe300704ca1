"""Recognizes the job's own files in paths that the user has typed through a symbolic link.

With `/home -> /export/home`, the shell expands `$PWD/a.csv` to /home/ada/project/a.csv, whereas the
working folder is /export/home/ada/project. Packing compares paths with the latter, and would take
the file for one outside the project. Links below the working folder are never resolved here.
"""

from __future__ import annotations

import os

from grid.ipc import advice, patterns
from grid.packing import file_servers


def direct(path: str) -> str:
    """Return a path without the links by which it reaches the working folder or one above it.

    A relative path is returned as it is.
    """
    cwd = os.getcwd()
    if os.path.isabs(path) and not advice.contains(cwd, path) and file_servers.answers(path):
        for folder in patterns.upwards(os.path.normpath(path)):
            if advice.contains(real_folder := os.path.realpath(folder), cwd):
                return path if real_folder == folder else path.replace(folder, real_folder, 1)
    return path


def direct_if_inside(path: str) -> str:
    """Return `direct(path)` if that is in the working folder. A job names other files as typed."""
    direct_path = direct(path)
    return direct_path if advice.contains(os.getcwd(), direct_path) else path
