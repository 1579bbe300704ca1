"""Gives a file one path, although a symbolic link leads to the home folder or to /tmp.

With `/home -> /export/home`, a job may ask for /home/ada/a.csv, whereas the kernel, the sandbox's
mounts and `Path.resolve` know /export/home/ada/a.csv. The hooks therefore compare real paths only.

Only these few folders are resolved, and only once. `os.path.realpath` would slow down every call,
and could hang on a file server. The job's own folders have no links on the way (see `Home`).
"""

from __future__ import annotations

import os

_linked: dict[str, str] = {}
"""The real path of each of those folders that has another."""


def begin() -> None:
    """Look the folders up. Call this once the process has the job's variables."""
    for folder in os.path.normpath(os.path.expanduser("~")), "/tmp", "/var/tmp":
        if (real_folder := os.path.realpath(folder)) != folder:
            _linked[folder] = real_folder


def real(path: str) -> str:
    """Return a normalized absolute path without the links that lead to those folders."""
    for folder, real_folder in _linked.items():
        if f"{path}/".startswith(f"{folder}/"):
            return real_folder + path[len(folder) :]
    return path


def expanded(path: str) -> str:
    """Return what `real` does, for a path that may begin with "~"."""
    return real(os.path.normpath(os.path.expanduser(path)))
