"""Prevents wrong results when a signal interrupts a system call that the grid has intercepted.

A seccomp filter pauses some system calls, such as `open`. That lets the grid see which files are
opened for appending, and download a large file on first use (until then, the file is a stub). If a
signal arrives during the pause, the call may fail with EINTR, and a program that doesn't retry goes
on without its file. The grid learns only that some call was interrupted (see
`grid.platform.open_filter`), so it assumes the worst:

- A worker checks for interruptions before it sends anything that its task has computed. If there
  was one, it exits instead, and its tasks run again.
- The same would probably happen again. From then on, the job's new workers on this machine have no
  filter, and fetch their files first.
- Those workers can't see how a program opens a file. The interrupted worker therefore leaves them
  the appends that it has seen, in the log at `open_log.interrupted_path`.
- The script's process can't take back what it has printed, so the job fails. That process is paused
  only if it has stubs or is strict (see `grid.worker.child.placeholders`), and the opens of its own
  Python code are never interrupted.

A worker whose folder is an overlay mount exits in the same way if the grid has refused a call that
the overlay would get wrong (see `grid.platform.overlays`). The job's new workers on this machine
then get plain copies of the folder, but keep their filter.
"""

from __future__ import annotations

import os
from typing import Final

from grid.api.folders import large_files, opens
from grid.api.session.session import Session
from grid.ipc import wire
from grid.platform import open_filter, overlays

CHECK_S: Final = 10.0
"""The interval at which a long task is checked. That bounds the work that is done in vain, and ends
a task that waits for the effect of a call which has failed.
"""
SCRIPT_FAILED: Final = (
    "a signal interrupted C code or a program of the script while the grid was checking a file "
    "that it opened, so the job's results may be wrong: run that step as a task, "
    "as with grid.submit(step).result(), which the grid can repeat"
)
TASK_INTERRUPTED: Final = (
    "grid: a signal interrupted a call that the grid had paused, so this task runs again. No "
    "action is needed: the job's new workers on this machine don't intercept system calls\n"
)
TASK_REFUSED: Final = (
    "grid: this task needs a plain copy of the job's folder, so it runs again. It has made a hard "
    "link, renamed a folder or changed a file that was open. No action is needed\n"
)


def needs_plain_copy(session: Session) -> bool:
    """Return True if this worker has an overlay, and some task here has needed a plain copy."""
    has_overlay = large_files.overlays is not None
    return has_overlay and os.access(overlays.refused_path(session.setup.code), os.F_OK)


def exit_if_interrupted(session: Session) -> None:
    """End this worker if a paused call was interrupted or refused, so that its tasks run again."""
    if open_filter.was_interrupted():
        # If the cause was a signal after all, the next worker will find that out by itself.
        text = TASK_REFUSED
        if not needs_plain_copy(session):
            text = TASK_INTERRUPTED
            opens.pass_on_appends()
        session.channel.send(wire.Print(*session.task[:2], 2), text.encode())
        session.channel.send(wire.Tainted())
        os._exit(0)
