"""Sends requests about `grid://`, the grid's shared filesystem, to the peer on this machine.

`fs.py` builds the requests, and this module sends them by one of two routes:

- If the peer runs the script or task, that process already has a socket to the peer and uses it.
- Any other process, such as a `grid` command or a plain `python job.py`, connects to the peer's
  control socket. That socket serves only processes of the user who runs the peer.

File contents are not sent over either socket. They are passed as files in a folder that both
processes can access.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from grid.ipc import terminal, wire
from grid.ipc.file_requests import Request

if TYPE_CHECKING:
    from grid.api.session.session import Session

SCHEME: Final = "grid://"
BUSY_TRIES: Final = 6_000
BUSY_PAUSE_S: Final = 0.1
"""The pause before another attempt, if the control socket has no free connection. With
`BUSY_TRIES`, we keep trying for ten minutes.
"""


def ask(request: Request, about: str = "") -> Any:
    """Send `request` to the peer, and return the result.

    Raises OSError if the operation fails. The error's `filename` is the path that the peer reports,
    or the path `about` if the peer reports none. Raises ControlError or GridError if the peer can't
    serve the request.
    """
    data = msgspec.msgpack.encode(request)
    session = _job()
    answer = json.loads(
        session.requests.ask(wire.Files, data).text if session is not None else _control(data)
    )
    if "error" in answer:
        number, text, path = answer["error"]
        raise OSError(number, text, path if path.startswith("/") else SCHEME + (path or about))
    return answer["result"]


def staging_path() -> str:
    """Return a new path for passing a file to or from the peer. Raises NoPeer if no peer runs."""
    if (session := _job()) is not None:
        return session.requests.spool_path()
    from grid.ipc.control_client import Client, home_folder

    folder = home_folder() / "staging"
    if not folder.is_dir():
        # The folder is missing, so try to connect. That raises an error which explains the cause.
        Client.open(folder.parent).close()
    return str(folder / f"file-{os.getpid()}-{os.urandom(8).hex()}")


def _job() -> Session | None:
    """Return this process's session (its connection to the grid), or None if the process has no
    session that is connected to a peer.

    The session's module is taken from `sys.modules` instead of being imported, so that `grid`
    commands don't have to load it.
    """
    if os.environ.get(terminal.CALLS):
        # A shell job reaches its peer only through a session.
        importlib.import_module("grid.api.session.current").current()
    current: Any = sys.modules.get("grid.api.session.current")
    # `current` is None if the module is not loaded, and lacks `is_forked` while it is loading. A
    # forked child must not use its parent's socket.
    session: Session | None = (
        current.attached() if hasattr(current, "is_forked") and not current.is_forked() else None
    )
    # A script that runs its tasks locally, without a peer, has a peer id of all zeros.
    return session if session is not None and session.setup.peer.strip("0") else None


def _control(data: bytes) -> Any:
    """Send an encoded request over the peer's control socket, and retry while that is busy."""
    from grid.ipc.control_client import Client, ControlError, home_folder

    for tries_left in reversed(range(BUSY_TRIES)):
        try:
            with Client.open(home_folder()) as client:
                return client.stream("files", request=data).finish()
        except ControlError as error:
            if error.code != "busy" or not tries_left:
                raise
        time.sleep(BUSY_PAUSE_S)
    raise AssertionError(f"the last of {BUSY_TRIES} attempts neither returned nor raised")
