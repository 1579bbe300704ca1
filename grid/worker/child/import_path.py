"""Gives a job's process the import path that the script had on the submitter's machine.

The job's tarball may have a file that describes the path. It is a JSON object with two keys:

- "path" lists folders in the tarball, and absolute ones for a job that works in place. They are
  treated as entries of PYTHONPATH, so that they precede the job's packages, count as the user's own
  code, and reach child processes.
- "module" is the name that was given to `grid submit -m`, or "".

`grid.packing.job_path` writes that file.
"""

from __future__ import annotations

import os
import sys
from typing import Any, Final

from grid.ipc import wire

DESCRIPTION: Final = ".grid/imports.json"
"""The file's path in the tarball."""

module = ""
"""The module that the job runs as `python -m` would, or "" if it runs a script."""
notebook = ""
"""The path of the job's script if that is a notebook, which `module` then runs."""


def enter(setup: wire.Setup) -> None:
    """Set `sys.path` and PYTHONPATH. Call this when the process has its copy of the job's files."""
    global module, notebook
    # A script that the user has started has passed on its whole path. Such a script either has no
    # peer (whose id is then all zeros), or has called `grid.connect` and lies outside the tarball.
    is_submitted = setup.in_place or setup.script.startswith(setup.code + os.sep)
    if not setup.peer.strip("0") or not is_submitted:
        return
    description: dict[str, Any] = {"path": [], "module": ""}
    if setup.code and os.path.exists(path := os.path.join(setup.code, DESCRIPTION)):
        import json

        with open(path, "rb") as file:
            description = json.load(file)
    module = description["module"]
    folders = [os.path.normpath(os.path.join(setup.code, name)) for name in description["path"]]
    sys.path[:0] = [setup.workdir if module else os.path.dirname(setup.script), *folders]
    if setup.script.endswith(".ipynb"):
        module, notebook = "grid.worker.child.notebook", setup.script
    if folders:
        inherited_path = filter(None, [os.environ.get("PYTHONPATH")])
        os.environ["PYTHONPATH"] = os.pathsep.join([*folders, *inherited_path])
