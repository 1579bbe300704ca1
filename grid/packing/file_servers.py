"""Keeps a submission from waiting for a dead file server that holds a path which the job names.

Such a path is not sent, and the job's machine may reach it although this one can't. A lookup on a
dead mount never returns, so it is tried in a thread first. Callers assume that a path which doesn't
answer exists, because the job must not take it for absent.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

ANSWER_S: Final = 10.0
"""The time for which a lookup is awaited. It allows for an automounter or a sleeping disk."""
_pending: set[Path] = set()
"""The paths whose lookups have not returned. Each costs `ANSWER_S` once, for all paths below it."""


def answers(path: str) -> bool:
    """Return whether an absolute path can be looked up. This blocks for up to `ANSWER_S`."""
    steps = [*reversed(Path(path).parents), Path(path)]
    if not _pending.isdisjoint(steps):
        return False
    lookup = threading.Thread(target=_look, args=[steps], daemon=True)
    lookup.start()
    lookup.join(ANSWER_S)
    return not lookup.is_alive()


def _look(steps: list[Path]) -> None:
    for step in steps:
        _pending.add(step)
        # Unlike `stat`, this call is never answered from a cache.
        with suppress(OSError, ValueError):
            os.statvfs(step)
        _pending.discard(step)
