"""How a process reaches `grid://`: its requests, and their way to this machine's peer.

A process of a submitted job asks over its own channel. Any other, those of `python job.py`
included, is the user's own and uses the control socket. Contents pass as files in a folder that
both can reach.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from grid.ipc import wire
from grid.ipc.file_requests import Request

if TYPE_CHECKING:
    from grid.api.session.session import Session

SCHEME: Final = "grid://"
BUSY_TRIES: Final = 6_000
BUSY_PAUSE_S: Final = 0.1
"""While other threads and processes have all of the control socket's places: ten minutes in all."""


def ask(request: Request, about: str = "") -> Any:
    """Return the peer's answer. about: the path that an error names. Raises OSError, ControlError,
    GridError.
    """
    data, session = msgspec.msgpack.encode(request), _job()
    answer = json.loads(
        session.requests.ask(wire.Files, data).text if session is not None else _control(data)
    )
    if "error" in answer:
        number, text, path = answer["error"]
        raise OSError(number, text, path if path.startswith("/") else SCHEME + (path or about))
    return answer["result"]


def staging_path() -> str:
    """Return a new path for a file that the peer is to take or to write. Raises NoPeer."""
    if (session := _job()) is not None:
        return session.requests.spool_path()
    from grid.ipc.control_client import Client, home_folder

    folder = home_folder() / "staging"
    if not folder.is_dir():
        Client.open(folder.parent).close()  # says why
    return str(folder / f"file-{os.getpid()}-{os.urandom(8).hex()}")


def _job() -> Session | None:
    """Return this process's session if it is with a real peer. Commands don't even import
    sessions.
    """
    current: Any = sys.modules.get("grid.api.session.current")
    session: Session | None = (
        current.attached() if hasattr(current, "is_forked") and not current.is_forked() else None
    )
    return session if session is not None and session.setup.peer.strip("0") else None


def _control(data: bytes) -> Any:
    from grid.ipc.control_client import Client, ControlError, home_folder

    for left in reversed(range(BUSY_TRIES)):
        try:
            with Client.open(home_folder()) as client:
                return client.stream("files", request=data).finish()
        except ControlError as error:
            if error.code != "busy" or not left:
                raise
        time.sleep(BUSY_PAUSE_S)
    raise AssertionError
