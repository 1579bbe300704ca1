"""Warns when opening a file or a connection fails at the sandbox's walls: the job may catch the error and go on.

Rules:
- a path counts only if the job's own code opens it or has handed it to a library, and so does `localhost`;
- nothing counts that a library tries while it is imported;
- a call that succeeds isn't looked at.
"""

from __future__ import annotations

import builtins
import contextlib
import errno
import functools
import inspect
import io
import os
import socket
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from grid.api import wire
from grid.api.folders import outside, unsent, walls

ITEMS_MAX: Final = 32
"""Looked at in an argument that is a list: a longer one is data."""


def guard(setup: wire.Setup) -> None:
    """Warn from now on."""
    assert setup.walls is not None
    opening = _Open(_watched(io.open, _not_opened, setup))
    for module in (builtins, io, sys.modules[io.open.__module__]):  # the last one is where pickle looks for it
        vars(module)["open"] = opening
    if not setup.walls.network:
        socket.getaddrinfo = _watched(socket.getaddrinfo, _not_resolved, setup)
        socket.socket.connect = _watched(socket.socket.connect, _not_connected, setup)  # type: ignore[method-assign]


class _Open(staticmethod):  # type: ignore[type-arg]
    """Like the built-in function, it doesn't become a method in a class, and is pickled by name."""

    def __get__(self, *_: Any) -> Any:
        return self

    def __reduce__(self) -> str:
        return "open"


def _watched(real: Callable[..., Any], warning: Callable[..., str], setup: wire.Setup) -> Callable[..., Any]:
    @functools.wraps(real)
    def watched(*arguments: Any, **options: Any) -> Any:
        try:
            return real(*arguments, **options)
        except OSError as error:
            with contextlib.suppress(Exception):  # the job gets its own error, whatever its objects do
                if text := warning(setup, error, *arguments, **options):
                    outside.current.tell(text)
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # without this frame
            raise

    return watched


def _not_opened(setup: wire.Setup, error: OSError, file: Any, mode: str = "r", *_: Any, **__: Any) -> str:
    assert setup.walls is not None
    path = os.fsdecode(file)
    if error.errno not in (errno.ENOENT, errno.EROFS) or not os.path.isabs(path):
        return ""
    call = _call_by_job(setup)
    if call is None or path not in map(os.path.expanduser, _texts(call)):
        return ""
    if error.errno == errno.EROFS:
        return f"nothing can be written to {os.path.dirname(path)}: {walls.read_only(path, setup)}"
    if not walls.hides(path, setup.walls):
        return ""
    if access := ":rw" if mode.strip("rbt") else "":
        error.add_note(walls.not_shown(path, setup, access))  # later on, nobody knows the mode
    return walls.not_shown(path, setup, access, by_folder=True)


def _not_resolved(setup: wire.Setup, error: OSError, host: Any, *_: Any, **__: Any) -> str:
    return _offline(setup) if error.errno == socket.EAI_AGAIN and host != socket.gethostname() else ""


def _not_connected(setup: wire.Setup, error: OSError, sock: socket.socket, _address: Any) -> str:
    if sock.family == socket.AF_UNIX or sock.type != socket.SOCK_STREAM:  # libraries find their own address with UDP
        return ""
    if error.errno == errno.ECONNREFUSED and (call := _call_by_job(setup)) is not None:
        is_plain = _module(call).startswith(("urllib.", "http."))
        if is_plain or any("localhost" in text or "127.0." in text for text in _texts(call)):
            return f"localhost refused a connection. If the server isn't the job's own: {_no_network(setup)}"
    return _offline(setup) if error.errno == errno.ENETUNREACH else ""


def _offline(setup: wire.Setup) -> str:
    call = _call_by_job(setup)
    return "" if call is not None and "importlib" in _module(call) else _no_network(setup)


def _no_network(setup: wire.Setup) -> str:
    return walls.no_network(unsent.is_session(setup))


def _call_by_job(setup: wire.Setup) -> FrameType | None:
    """Return the frame of what the job's own code has called last, if that is in this thread."""
    frame = sys._getframe()
    while frame.f_back is not None:
        if walls.is_of_job(frame.f_back, setup):
            return frame
        frame = frame.f_back
    return None


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _texts(call: FrameType) -> list[str]:
    """Return the strings and paths among a call's arguments, and in lists among them."""
    names, rest, keywords, values = inspect.getargvalues(call)
    given = [*map(values.get, names), *values.get(rest or "", ()), *values.get(keywords or "", {}).values()]
    given += [item for each in given if isinstance(each, list | tuple) for item in each[:ITEMS_MAX]]
    return [os.fsdecode(each) for each in given if isinstance(each, str | bytes | os.PathLike)]
