"""Lends the peer's own packages to the Pythons that a job's shell or command starts."""

from __future__ import annotations

import importlib.util
import json
import os
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from grid.ipc import terminal
from grid.ipc.phrases import command

LENT_PACKAGES: Final = "grid", "cloudpickle", "msgspec", "fsspec", "sqlglot"
"""A job's own processes get these from the peer (see `grid.worker.child.bootstrap`)."""


def path_with_lent_packages(parent: str) -> str:
    """Return PYTHONPATH with a new folder that links to the `LENT_PACKAGES` which the job lacks."""
    # Under any other name, the packages would be taken for modules of the user's own.
    folder = os.path.join(parent, "site-packages")
    os.mkdir(folder)
    for name in LENT_PACKAGES:
        spec = importlib.util.find_spec(name)
        if spec and spec.origin and not PathFinder.find_spec(name):
            os.symlink(os.path.dirname(spec.origin), os.path.join(folder, name))
    return os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), folder]))


def write_scheduler(folder: Path, scheduler: str) -> Path:
    """Write the program that runs an embedded grid into `folder`, and return its path.

    `scheduler` is a JSON list of the peer's own Python and the packages that the embedded grid
    imports. The job's Python may have other versions of those, or may be unable to load them.
    """
    python, *packages = json.loads(scheduler)
    site = folder / "site-packages"
    site.mkdir()
    for path in packages:
        (site / os.path.basename(path)).symlink_to(path)
    program = folder / terminal.SCHEDULER
    line = command("env", "-u", "PYTHONHOME", f"PYTHONPATH={site}", python, "-S")
    program.write_text(f'#!/bin/sh\nexec {line} "$@"\n')
    program.chmod(0o755)
    return program
