"""This process's session. In `python job.py`, the first call starts one with an embedded grid."""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from grid.api.channel import requests
from grid.api.errors import GridError
from grid.api.pickling import exceptions, paths
from grid.api.pickling.classes import set_namespace
from grid.api.session import task_output
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.channel import Channel

if TYPE_CHECKING:
    from grid.api.session.launch import Embedded

_session: Session | None = None
_embedded: Embedded | None = None
_forked = False
"""Whether this process was forked from one that had a session."""
starting = threading.RLock()
"""Held while a session is started, so that a process gets only one."""


def attach(
    channel: Channel,
    setup: wire.Setup,
    on_other: Callable[[Any, Any], None] | None = None,
    make: Callable[..., Session] = Session,
) -> Session:
    """Make and return this process's session. `setup` was its channel's first frame."""
    return _adopt(make(channel, setup, on_other))


def _adopt(session: Session) -> Session:
    global _session
    _session = session
    requests.attach(session.requests)
    paths.set_folders(os.path.dirname(session.setup.script), session.setup.workdir)
    set_namespace(session.setup.job)
    if not session.worker:
        exceptions.watch_uncaught()
    return session


def detach() -> None:
    """Forget this process's session; the next call starts another."""
    global _session
    _session = None
    requests.attach(None)


def attached() -> Session | None:
    """Return this process's session, if it has one."""
    return _session


def current() -> Session:
    """Return this process's session; start one if it has none. Raises GridError, RuntimeError."""
    session = _session
    if session is not None:
        if session.error is None:
            return session
        if not session.closing:
            raise session.error
    if getattr(sys.modules.get("grid_bootstrap"), "started_by_task", False):
        raise RuntimeError(
            "a process that a task started with multiprocessing runs the script's main part: "
            'put that under if __name__ == "__main__":'
        )
    with starting:
        if _session is not None and _session.error is None:
            return _session
        return start()


def start() -> Session:
    """Start an embedded grid, or have tasks run in this process. Called under `starting`."""
    global _embedded
    if wants_in_process():
        from grid.api.session.in_process import InProcess

        return _adopt(InProcess())
    from grid.api.session import launch

    _embedded = launch.start()
    return attach(_embedded.channel, _embedded.setup)


def wants_in_process() -> bool:
    """Whether the user wants tasks to run in this process."""
    return os.environ.get("GRID_IN_PROCESS", "") not in ("", "0")


def is_embedded() -> bool:
    """Whether this process's grid is an embedded one."""
    return _embedded is not None


def is_forked() -> bool:
    """Whether the session belongs to another process, from which this one was forked."""
    return _forked


def leave(session: Session) -> None:
    """Close this process's session, and see an embedded grid to its end."""
    global _embedded
    session.close()
    detach()
    task_output.shown_live = False
    if _embedded is not None:
        _embedded.stop()
        _embedded = None


def _after_fork() -> None:
    global _forked
    if _session is not None:
        _forked = True
        _session.closing = False
        _session.error = GridError(
            "this process was forked from one that uses the grid: call the grid from the first one"
        )


os.register_at_fork(after_in_child=_after_fork)
