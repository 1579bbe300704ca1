"""Words the remedy for a setting of the script that its tasks don't get."""

from __future__ import annotations

import os

from grid.ipc import wire


def use_setup(beginning: str) -> str:
    """Complete a sentence such as "If tasks need it, set it" by pointing to `grid.setup`.

    An unedited program can't call that function, so a job with `--as-is` gets another sentence.
    """
    if wire.AS_IS in os.environ:
        return "If that matters, submit without --as-is, which keeps the pools on one machine"
    return f"{beginning} in a function passed to grid.setup"
