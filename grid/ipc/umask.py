"""Gives a job its submitter's umask, and its files the umask of the user who fetches them.

Every process of a job runs with the submitter's umask, so modes don't depend on the machine that
happened to run a task. The leader records the mode that the script asked for: 0o666 or 0o777 where
a file has exactly what the umask leaves of these, and otherwise the mode itself, such as 0o600. The
command that fetches the file passes that mode to open(2), and so the kernel applies that user's
umask or the folder's default ACL, as it would for a plain Python script.
"""

from __future__ import annotations

import os
import re
import stat
from collections.abc import Mapping
from typing import Final

VARIABLE: Final = "GRID_UMASK"
"""Carries the umask among the job's environment variables, because a signed spec can't be extended.
The job's processes don't see it."""
USUAL: Final = 0o022
"""Assumed for a job whose submitter did not send its umask."""


def current() -> int:
    """Return this process's umask. No other thread may be creating a file."""
    mask = os.umask(0o077)
    os.umask(mask)
    return mask


def of_job(variables: Mapping[str, str]) -> int | None:
    """Return the submitter's umask, if it was sent. It never takes rights from a file's owner."""
    text = variables.get(VARIABLE, "")
    return int(text, 8) & 0o077 if re.fullmatch("[0-7]{1,4}", text) else None


def requested_mode(mode: int, umask: int) -> int:
    """Return the `st_mode` of a file or folder as it was before this umask was applied."""
    for default in (0o777,) if stat.S_ISDIR(mode) else (0o666, 0o777):
        if mode & 0o777 == default & ~umask:
            return mode | default
    return mode
