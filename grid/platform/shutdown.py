"""Lets a peer and its jobs outlast the signals with which a machine shuts down.

systemd sends SIGTERM to all processes of a login session or of an older service at once, and to
those of a session SIGHUP too. The programs of jobs get these signals as any program does. The
grid's own processes must live on, in order to take the programs' last snapshots and copy them:

- A fork server and its sandbox are started with both signals blocked. A signal then stays pending
  for good, which records that the shutdown has reached them.
- A worker that runs a command handles both signals. A script's `kill 0` signals the worker too, but
  not its fork server, so the worker can tell the two apart.
- The peer sets `has_begun`, and from then on blames no process for its end.
"""

from __future__ import annotations

import re
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from grid.platform.features import HAS_PROC, read_kernel_file

SIGNALS: Final = frozenset({signal.SIGTERM, signal.SIGHUP})

has_begun = False
"""True in a peer that has got one of the signals, and is going to exit."""


@contextmanager
def blocked() -> Iterator[None]:
    """Block the signals in this thread, and for good in each process that it starts meanwhile."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def is_pending() -> bool:
    """Return True if this process, which blocks the signals, has been sent one."""
    return not SIGNALS.isdisjoint(signal.sigpending())


def may_have_reached(pid: int) -> bool:
    """Return True if a process that blocks the signals has been sent one, or if that is unknown."""
    found = HAS_PROC and re.search(rb"ShdPnd:\s*(\w+)", read_kernel_file(f"/proc/{pid}/status"))
    return not found or any(int(found[1], 16) & 1 << number - 1 for number in SIGNALS)
