"""Holds the one `Session` through which this process uses the grid.

The functions of the API get the session from `current()`. Workers, submitted scripts and
`grid.connect` install a session with `attach` beforehand. A script that is run as a plain `python
job.py` has none, so its first call starts an embedded grid: a private grid on this machine alone
(see `launch.py`). If `GRID_IN_PROCESS` is set, tasks run in the script's own process instead (see
`in_process.py`).

A session talks to the grid over a socket. A forked child inherits that socket and must not use it,
so the child's calls raise GridError.
"""

from __future__ import annotations

import atexit
import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from grid.api.channel import requests
from grid.api.errors import GridError, note_leaders_pipe, tell
from grid.api.folders import outside_writes
from grid.api.pickling import exceptions, paths
from grid.api.pickling.classes import set_namespace
from grid.api.session import refusals, task_output
from grid.api.session.session import Session
from grid.api.settings.sources import on_cell_end
from grid.ipc import wire
from grid.ipc.channel import Channel
from grid.ipc.phrases import first_few

if TYPE_CHECKING:
    from grid.api.session.launch import Embedded

NAMES_MAX = 5
"""The number of functions that a message lists by name."""

_session: Session | None = None
_embedded: Embedded | None = None
_forked = False
"""True if this process was forked from a process that had a session."""
starting = threading.RLock()
"""The lock that is held while a session is started, so that two threads don't both start one."""


def attach(
    channel: Channel,
    setup: wire.Setup,
    on_other: Callable[[Any, Any], None] | None = None,
    make: Callable[..., Session] = Session,
) -> Session:
    """Create this process's session and return it.

    `setup` is the first message that the peer sent on `channel`. `on_other` gets each message that
    the session doesn't handle itself, with its body. `make` is called with the other three
    arguments to construct the session.
    """
    # That module runs a submitted script. Any other script, or a notebook, has its own stderr.
    if setup.role == "driver" and "grid.worker.child.driver" in sys.modules:
        note_leaders_pipe()
    return _adopt(make(channel, setup, on_other))


def _adopt(session: Session) -> Session:
    global _session
    _session = session
    requests.attach(session.requests)
    paths.set_folders(os.path.dirname(session.setup.script), session.setup.workdir)
    set_namespace(session.setup.job)
    if not session.worker:
        exceptions.watch_uncaught()
        on_cell_end(_end_cell)
    return session


def _end_cell(cell: Any) -> None:
    """Deliver the files from the tasks' /tmp, and name the calls that outlast an interrupted cell.

    Those calls are not cancelled, since the user may only have stopped waiting for their futures.
    """
    error = getattr(cell, "error_in_exec", None)
    # Print the calls that the grid has refused, unless the cell has ended with that very error.
    refusals.report(error)
    # Only a session of `grid.connect` has `callers`. `left` lists the files that its tasks wrote
    # outside their folder, and `preview` puts the new ones into `grid-outside/`.
    if _session is not None and _session.callers and outside_writes.current.left():
        outside_writes.current.leftovers().preview(os.getcwd())
    if _session is not None and isinstance(error, KeyboardInterrupt):
        busy_names = {
            getattr(stage, "name", "") for stage in _session.stages.all() if not stage.idle
        }
        if names := sorted(busy_names - {""}):
            tell(
                f"the unfinished calls of {first_few(names, NAMES_MAX)} go on and hold slots, "
                "so later calls may have to wait: to stop them, call cancel() on their futures, "
                "or restart the kernel"
            )


def detach() -> None:
    """Forget this process's session, so that the next call starts a new one."""
    global _session
    _session = None
    requests.attach(None)


def attached() -> Session | None:
    """Return this process's session, if it has one."""
    return _session


def current() -> Session:
    """Return this process's session, and start one if there is none.

    Raises GridError if the session has failed or can't be started. Raises RuntimeError in a
    `multiprocessing` child of a task, where a call means that the script lacks a `__main__` guard.
    """
    session = _session
    if session is not None:
        if session.error is None:
            return session
        # A session that was closed on purpose has an error too, but is replaced by a new one.
        if not session.closing:
            raise session.error
    if getattr(sys.modules.get("grid_bootstrap"), "started_by_task", False):
        raise RuntimeError(
            "a task started a multiprocessing child, which is running the script's top-level code: "
            'put that code under if __name__ == "__main__":'
        )
    with starting:
        if _session is not None and _session.error is None:
            return _session
        return start()


def start() -> Session:
    """Start a session with an embedded grid or in-process tasks.

    The caller must hold the lock `starting`.
    """
    global _embedded
    if wants_in_process():
        from grid.api.session.in_process import InProcess

        return _adopt(InProcess())
    from grid.api.session import launch

    _embedded = launch.start()
    return attach(_embedded.channel, _embedded.setup)


def wants_in_process() -> bool:
    """Return whether `GRID_IN_PROCESS` asks for tasks to run in this process."""
    return os.environ.get("GRID_IN_PROCESS", "") not in ("", "0")


def is_embedded() -> bool:
    """Return whether this process has started an embedded grid."""
    return _embedded is not None


def is_forked() -> bool:
    """Return whether this process has inherited its session from its parent through a fork."""
    return _forked


def retire() -> None:
    """Make no further calls on the embedded grid, so that another session can take its place.

    The script may still hold its futures and iterators, so that grid runs until the script ends.
    """
    global _embedded
    session = _session
    embedded = _embedded
    _embedded = None
    assert session is not None
    assert embedded is not None
    detach()

    @atexit.register
    def end() -> None:
        if not _forked:
            try:
                session.finish()
            finally:
                session.close()
                embedded.stop()


def leave(session: Session) -> None:
    """Close this process's session. If it has an embedded grid, wait for that grid to stop."""
    global _embedded
    session.close()
    detach()
    # Only `grid.connect` shows the tasks' text as soon as it is printed.
    task_output.shown_live = False
    if _embedded is not None:
        _embedded.stop()
        _embedded = None


def _after_fork() -> None:
    global _forked
    if _session is not None:
        _forked = True
        # With an error and without `closing`, `current` raises instead of starting a new session.
        _session.closing = False
        _session.error = GridError(
            "this process was forked from a process that uses the grid: "
            "call the grid only from the parent process"
        )


os.register_at_fork(after_in_child=_after_fork)
