"""Runs one command, and afterwards ends all of its descendants, including daemons.

    python reaper.py FD COMMAND…

This process is a subreaper, so it adopts every descendant whose parent exits. A process therefore
can't escape by forking twice or by starting its own session. Only descendants are killed, each by
its pid. Finding them requires Linux.

The descendants are ended when the command exits, on SIGTERM, SIGINT or SIGHUP, and when FD reaches
end-of-file. FD is a pipe that the reaper's parent holds open, so the reaper notices even if the
parent is killed. The reaper exits with the command's exit status. It imports only the standard
library, so that it starts quickly.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import sys
import time

PR_SET_CHILD_SUBREAPER = 36
POLL_S = 0.05
GRACE_S = 0.5
"""The time that processes get to exit after SIGTERM, before they receive SIGKILL."""
ROUNDS_MAX = 200


def descendants() -> list[int]:
    """Return the pids of this process's descendants, except zombies."""
    parents: dict[int, list[int]] = {}
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError), open(f"/proc/{name}/stat", errors="replace") as file:
                fields = file.read().rpartition(")")[2].split()
                if fields[0] not in "ZX":
                    parents.setdefault(int(fields[1]), []).append(int(name))
    found: list[int] = []
    left = [os.getpid()]
    while left:
        children = parents.get(left.pop(), [])
        found += children
        left += children
    return found


def reap() -> None:
    """Reap all children that have exited, including adopted ones."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def end_all() -> None:
    """Send SIGTERM to all descendants, and later SIGKILL until none is left."""
    deadline = time.monotonic() + GRACE_S
    for number in range(ROUNDS_MAX):
        reap()
        pids = descendants()
        if not pids:
            return
        if number == 0 or time.monotonic() > deadline:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM if number == 0 else signal.SIGKILL)
        time.sleep(POLL_S)


def main() -> int:
    """Entry point."""
    lifeline, command = int(sys.argv[1]), sys.argv[2:]
    if sys.platform.startswith("linux"):
        ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    stop, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    child = os.posix_spawnp(command[0], command, os.environ)
    status: int | None = None
    try:
        while status is None:
            ready = select.select([lifeline, stop], [], [])[0]
            if lifeline in ready:
                break
            if set(os.read(stop, 4096)) - {signal.SIGCHLD}:
                break
            with contextlib.suppress(ChildProcessError):
                while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                    if ended[0] == child:
                        status = os.waitstatus_to_exitcode(ended[1])
    finally:
        end_all()
    if status is None:
        return 1
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(main())
