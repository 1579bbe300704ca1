"""Gives a job's output files the same permissions as if the script had run locally.

Every process of a job runs with the umask of the user who submitted the job. A file's mode
therefore doesn't depend on the machine that ran the task.

When the job ends, we record the mode that the script requested for each file. By default, programs
request 0o666 for a file, and 0o777 for a folder or an executable. If applying the umask to a
default gives the file's mode, that default is recorded. Any other mode, such as 0o600, is recorded
unchanged. The command that downloads the file passes the recorded mode to open(2). The kernel then
applies the downloading user's umask, or the folder's default ACL.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping
from typing import Final

VARIABLE: Final = "GRID_UMASK"
"""The environment variable in which the umask is sent with a job. A variable is used so that the
format of the job's signed description need not change. The job's processes don't see this variable.
"""
USUAL: Final = 0o022
"""The umask that is assumed for a job that was submitted without one."""


def current() -> int:
    """Return this process's umask.

    Reading the umask changes it briefly, so no other thread may be creating a file during the call.
    """
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def of_job(variables: Mapping[str, str]) -> int | None:
    """Return the umask in a job's `variables`, or None if they have none.

    Any bits that would take permissions from a file's owner are cleared.
    """
    text = variables.get(VARIABLE, "")
    return int(text, 8) & 0o077 if re.fullmatch("[0-7]{1,4}", text) else None


def requested_mode(mode: int, umask: int) -> int:
    """Return the `st_mode` that a file or folder had before `umask` was applied to it."""
    for default in (0o777,) if stat.S_ISDIR(mode) else (0o666, 0o777):
        if mode & 0o777 == default & ~umask:
            return mode | default
    return mode
