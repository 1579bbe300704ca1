"""Keeps a worker or an installer, and all that it starts, at low CPU and disk priority.

A child inherits its parent's priority, unless it starts a session of its own (see
`grid.platform.priority`). Bubblewrap does that, and so may a task. The peer therefore looks for
such children from time to time. It does so from outside, because /proc is read-only in a sandbox.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

import trio

from dht.core.backoff import Backoff
from grid.platform import priority, resources

WANTED: Final = ContextVar("low_priority", default=False)
"""True in all trio tasks of a peer. `python job.py` and `grid run` start workers and installers
with the same code, but their user is waiting for them, so they keep the normal priority.
"""
LOOK_S_MIN: Final = 0.1
"""The first pause between two looks, and the pause after the kernel has asked us to try again."""
LOOK_S_MAX: Final = 3.2
"""The pause doubles up to this value, so that a long task costs the peer almost nothing."""


def keep_low(nursery: trio.Nursery, pid: int, exited: trio.Event) -> None:
    """Lower a process's priority at once, and that of its descendants until `exited` is set.

    Nothing happens unless `WANTED` is set, or if `pid` is 0, which stands for an unknown id.
    """
    if pid and WANTED.get() and not exited.is_set():
        priority.lower(pid)
        nursery.start_soon(_follow, pid, exited)


async def _follow(pid: int, exited: trio.Event) -> None:
    backoff = Backoff(LOOK_S_MIN, LOOK_S_MAX)
    while True:
        # All workers are looked at in the same moment, because waking up costs more than a look.
        pause_s = backoff.take()
        with trio.move_on_at(round(trio.current_time() / pause_s + 1) * pause_s):
            await exited.wait()
        if exited.is_set():
            return
        not_lowered = [each for each in resources.tree(pid) if not priority.lower(each)]
        if not_lowered:
            backoff.reset()
