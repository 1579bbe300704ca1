"""How a process reaches `grid://`: its requests, and their way to this machine's peer.

A process of a submitted job asks over its own channel. Any other, those of `python job.py` included, is
the user's own and uses the control socket. Contents pass as files in a folder that both can reach.
"""

from __future__ import annotations

import json
import os
import sys
import time
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec

from grid.api import wire

if TYPE_CHECKING:
    from grid.api.session import Session

SCHEME: Final = "grid://"
BUSY_TRIES: Final = 6_000
BUSY_PAUSE_S: Final = 0.1
"""While other threads and processes have all of the control socket's places: ten minutes in all."""


class _Request(msgspec.Struct, array_like=True, frozen=True):
    """Paths are as the catalogue has them. Staged files are named without their folder."""


class List(_Request, frozen=True, tag=1):
    """→ rows, the next cursor, whether they may be stale. depth: 0 itself, 1 its children, -1 all files below."""

    path: str
    depth: int
    cursor: str = ""


class Read(_Request, frozen=True, tag=2):
    """→ the path of a file with the whole blob, or of the staged file `into` with this part of it."""

    blob: str
    size: int
    offset: int
    length: int
    into: str


class Write(_Request, frozen=True, tag=3):
    """→ the fewest copies that any has. files: path and staged file of each."""

    files: tuple[tuple[str, str], ...]
    overwrite: bool


class Remove(_Request, frozen=True, tag=4):
    """→ the number of files."""

    paths: tuple[str, ...]
    recursive: bool


class Rename(_Request, frozen=True, tag=5):
    """→ the number of files."""

    source: str
    target: str
    overwrite: bool
    replace: bool
    copy: bool


class Check(_Request, frozen=True, tag=6):
    """→ what `grid fsck --json` prints."""

    scrub: bool = False
    accept_loss: bool = False


Request: TypeAlias = List | Read | Write | Remove | Rename | Check
decoder: Final[msgspec.msgpack.Decoder[Request]] = msgspec.msgpack.Decoder(Request)


def ask(request: Request, about: str = "") -> Any:
    """Return the peer's answer. about: the path that an error names. Raises OSError, ControlError, GridError."""
    data, session = msgspec.msgpack.encode(request), _job()
    answer = json.loads(session.requests.ask(wire.Files, data).text if session is not None else _control(data))
    if "error" in answer:
        number, text, path = answer["error"]
        raise OSError(number, text, path if path.startswith("/") else SCHEME + (path or about))
    return answer["result"]


def staging_path() -> str:
    """Return a new path for a file that the peer is to take or to write. Raises NoPeer."""
    if (session := _job()) is not None:
        return session.requests.spool_path()
    from grid.api.client import Client, home_folder

    folder = home_folder() / "staging"
    if not folder.is_dir():
        Client.open(folder.parent).close()  # says why
    return str(folder / f"file-{os.getpid()}-{os.urandom(8).hex()}")


def _job() -> Session | None:
    """Return this process's session if it is with a real peer. Commands don't even import sessions."""
    current: Any = sys.modules.get("grid.api.current")
    session: Session | None = current.attached() if hasattr(current, "is_forked") and not current.is_forked() else None
    return session if session is not None and session.setup.peer.strip("0") else None


def _control(data: bytes) -> Any:
    from grid.api.client import Client, ControlError, home_folder

    for left in reversed(range(BUSY_TRIES)):
        try:
            with Client.open(home_folder()) as client:
                return client.stream("files", request=data).finish()
        except ControlError as error:
            if error.code != "busy" or not left:
                raise
        time.sleep(BUSY_PAUSE_S)
    raise AssertionError
