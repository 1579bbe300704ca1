"""Lets `joblib.Memory` find the results that earlier jobs have cached.

joblib files a script's function under the script's absolute path, and each job has another folder.
In a job, we therefore leave that folder out of the function's name.
"""

from __future__ import annotations

import os

from grid.api.extension import Call, observe
from grid.api.extension import joined as joined_to_job_folder


def install() -> None:
    """Patch `joblib.memory`, which must have been imported."""
    observe("joblib.memory.get_func_name", after=_without_folder)


def _without_folder(call: Call) -> None:
    # joblib replaces the path's separators with dashes, and then splits the name at its dots.
    if folder := joined_to_job_folder("", "").replace(os.sep, "-"):
        modules, name = call.result
        call.result = ".".join(modules).replace(folder, "", 1).split("."), name
