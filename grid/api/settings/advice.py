"""Words the remedy for a setting that tasks don't get, and fails the calls that need it."""

from __future__ import annotations

import os
from typing import NoReturn

from grid.api.errors import GridError
from grid.ipc import wire


def use_setup(beginning: str) -> str:
    """Complete a sentence such as "If tasks need it, set it" by pointing to `grid.setup`.

    An unedited program can't call that function, so a job with `--as-is` gets another sentence.
    """
    if wire.AS_IS in os.environ:
        return "If that matters, submit without --as-is, which keeps the pools on one machine"
    return f"{beginning} in a function passed to grid.setup"


def refuse(text: str) -> NoReturn:
    """Fail the call that is being sent, and the job. Under `--as-is`, its pool stays local."""
    from grid.api.folders import outside_writes

    if wire.AS_IS in os.environ:
        raise GridError(text)
    outside_writes.current.fail(text)
