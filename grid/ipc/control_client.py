"""The client's end of the control socket: how commands and `grid.connect()` talk to the peer of
this home.

A frame (see `frames.py`) has one of the messages below as its header. One connection carries
requests one after the other; a stream's events come before its reply. Closing the connection
cancels what it asked for. The first request asks for the peer's release: see `release.py`.

Blocking sockets, standard library and msgspec only: a command's start-up time is its user's waiting
time, and user processes import this file.
"""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from typing import Any, TypeAlias

import msgspec

from grid import msgpack
from grid.ipc import frames, release
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.errors import CodedError
from grid.platform.host import machine_id
from grid.platform.sockets import short_address

SOCKET_NAME = "control.sock"
POINTER_NAME = "control.path"
"""In a deep home of release 19180a6, this file holds the path of the socket."""
CONNECT_TIMEOUT_S = 5.0
"""Accepting on a local socket takes microseconds, unless the peer is stopped or wedged."""
ANSWER_TIMEOUT_S = 60.0
"""For `call`, whose methods answer at once. A `stream` may take as long as it needs."""
REQUEST_BYTES_MAX = 1 << 20
"""What a request's params may take; large things are staged as files and named."""


class ControlError(CodedError):
    """An error for people: `message` says what is wrong, `hint` what to do. `code` is stable."""

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


class NoPeer(ControlError):
    """No peer answers in this home."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__("no-peer", message, hint)
        self.args = message, hint  # so that it can be pickled

    def __str__(self) -> str:
        """With the hint, for a traceback is all that the user of a library such as pandas sees."""
        return f"{self.message} ({self.hint})"


OUT = "out"
"""A file in the home of a peer that is no member any more. It says why."""
OUT_HINT = (
    "to come back, ask for a new invite and paste it here. To forget the grid: grid leave --forget"
)
DISPLACED = "displaced"
"""A file in the home of a peer that stopped because another machine has its identity."""
DISPLACED_TEXT = (
    "another machine has this one's identity, as after copying a disk, and keeps it",
    "give this machine its own: grid join --new-identity",
)


class ConnectionLost(ControlError):
    """The peer went away before it answered."""

    def __init__(self, message: str = "this machine's peer went away before it answered") -> None:
        super().__init__("peer-lost", message, "start it again: grid join -d")


class Error(msgspec.Struct, array_like=True, frozen=True):
    """A ControlError on the wire."""

    code: str
    message: str
    hint: str = ""


class Request(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Client → peer. Ids are the client's own and grow."""

    id: int
    method: str
    params: dict[str, Any] = {}


class Reply(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """Peer → client: the last frame of a request."""

    id: int
    result: Any = None
    error: Error | None = None


class Event(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """Peer → client, before the reply; the frame's body belongs to it."""

    id: int
    name: str
    data: dict[str, Any] = {}


FromPeer: TypeAlias = Reply | Event

from_peer_decoder: msgpack.Decoder[FromPeer] = msgpack.Decoder(FromPeer)
request_decoder: msgpack.Decoder[Request] = msgpack.Decoder(Request)


def socket_address(home: str | os.PathLike[str]) -> contextlib.AbstractContextManager[str]:
    """Provide an address of the home's control socket, to bind or connect to. Raises OSError."""
    return short_address(home, SOCKET_NAME)


def _address_of_peer(home: str | os.PathLike[str]) -> contextlib.AbstractContextManager[str]:
    """Provide the address at which the home's peer listens, whatever its release. Raises
    OSError.
    """
    if not os.path.exists(os.path.join(home, SOCKET_NAME)):
        with contextlib.suppress(OSError, ValueError):
            path = Path(home, POINTER_NAME).read_text(encoding="utf-8").strip()
            if os.lstat(path).st_uid == os.getuid():  # other users can write to the folder above it
                return contextlib.nullcontext(path)
    return socket_address(home)


class Client:
    """One connection to this home's peer."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._channel = Channel(connection, from_peer_decoder)
        self._last_id = 0
        self._version = ""

    @classmethod
    def open(cls, home: str | os.PathLike[str]) -> Client:
        """Connect to the peer of the home at this path. Raises NoPeer."""
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(CONNECT_TIMEOUT_S)
        try:
            with _address_of_peer(home) as address:
                connection.connect(address)
        except TimeoutError:
            connection.close()
            raise NoPeer(
                f"the peer in {home} does not answer", "is it stopped? look with: grid doctor"
            ) from None
        except PermissionError:
            connection.close()
            raise NoPeer(
                f"the home {home} is another user's", "set GRID_HOME to a folder of your own"
            ) from None
        except OSError:
            connection.close()
            known = os.path.exists(os.path.join(os.fspath(home), "membership"))
            if known:
                if os.path.exists(out := os.path.join(home, OUT)):
                    with open(out, encoding="utf-8") as why:
                        raise NoPeer(why.read(), OUT_HINT) from None
                if os.path.exists(os.path.join(home, DISPLACED)):
                    raise NoPeer(*DISPLACED_TEXT) from None
                raise NoPeer(
                    "this machine's peer isn't running", "start it: grid join -d"
                ) from None
            raise NoPeer(
                "this machine isn't on a grid",
                "start one: grid join. Join one: grid join - <<<INVITE",
            ) from None
        connection.settimeout(None)
        return cls(connection)

    def call(self, method: str, /, **params: Any) -> Any:
        """Ask and return the result; events are dropped. Raises ControlError."""
        stream = self.stream(method, **params)
        self._wait_for_answer()
        return stream.finish()

    def stream(self, method: str, /, **params: Any) -> Stream:
        """Ask; return an iterator of the events, whose `result` is the reply once they ended.

        To stop before, close the client: there is no other way to tell the peer.
        """
        version = self.peer_version()
        if release.would_misread(version, method, params):
            raise _too_old("peer-older", version, method)
        self._last_id += 1
        self._send(Request(self._last_id, method, params))
        return Stream(self, self._last_id, method, version)

    def peer_version(self) -> str:
        """Return the version of peergrid that the peer runs. Raises ControlError."""
        if not self._version:
            if (reply := self._probe("release")) is not None:
                self._version = str(reply.result["version"])
            else:  # Without parameters, `files` is refused and does nothing.
                self._version = release.UNNUMBERED if self._probe("files") else release.FIRST
        return self._version

    def _probe(self, method: str) -> Reply | None:
        """Return the reply to a method that sends no events, or None if the peer doesn't know
        it.
        """
        self._last_id += 1
        self._send(Request(self._last_id, method))
        self._wait_for_answer()
        reply: Reply = self.receive()[0]
        if reply.error is None or reply.error.code == "bad-request":
            return reply
        if reply.error.code == "unknown-method":
            return None
        raise ControlError(reply.error.code, reply.error.message, reply.error.hint)

    def _wait_for_answer(self) -> None:
        if not self._channel.ready(ANSWER_TIMEOUT_S):
            self.close()
            raise ConnectionLost(
                f"this machine's peer did not answer within {ANSWER_TIMEOUT_S:.0f} s"
            )

    def attach(self, **params: Any) -> tuple[socket.socket, list[str]]:
        """Ask to drive a job. Return a socket that speaks wire.py's protocol, and notes."""
        answer = self.call("attach", **params)
        return socket.socket(fileno=self._socket.detach()), list(answer["notes"])

    def close(self) -> None:
        """Disconnect; what was asked and not answered is cancelled. May be called twice."""
        self._channel.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _send(self, request: Request) -> None:
        if len(frames.encode(request)) > REQUEST_BYTES_MAX:
            message = f"the request {request.method!r} is over {REQUEST_BYTES_MAX >> 20} MiB"
            raise ControlError("too-large", message, "are its arguments that long?")
        # a peer that hung up may have said why: `receive` finds out
        with contextlib.suppress(ChannelClosed):
            self._channel.send(request)

    def receive(self) -> tuple[Any, bytearray]:
        """Return the next frame. Raises ConnectionLost."""
        try:
            return self._channel.receive()
        except ChannelClosed:
            raise ConnectionLost from None
        except frames.FrameError as error:
            raise ConnectionLost(
                f"this machine's peer speaks another control protocol ({error})"
            ) from None


def _too_old(code: str, version: str, method: str) -> ControlError:
    """Return the error for a request that the running peer is too old for."""
    message = f"this machine's peer still runs peergrid {version}, which is too old for the request {method!r}"
    return ControlError(code, message, release.RESTART_HINT)


class Stream:
    """The events of one request, `(name, data, body)`, then its result."""

    def __init__(self, client: Client, id_: int, method: str, version: str) -> None:
        self._client = client
        self._method = method
        self._version = version
        self._began = False
        self._id = id_
        self._ended = False
        self.result: Any = None

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> tuple[str, dict[str, Any], bytes]:
        if self._ended:
            raise StopIteration
        while True:
            message, body = self._client.receive()
            if message.id not in (self._id, 0):  # 0: about the connection as a whole
                continue
            if not self._began:
                self._began = True
                self._compare_releases(message)
            if isinstance(message, Event):
                return message.name, message.data, bytes(body)
            self._ended = True
            if message.error is not None:
                error = message.error
                raise ControlError(error.code, error.message, error.hint)
            self.result = message.result
            raise StopIteration

    def _compare_releases(self, first: FromPeer) -> None:
        """At the first frame, tell the user of a peer of another release. Raises ControlError."""
        version = self._version
        error = first.error if isinstance(first, Reply) else None
        if error is not None and release.is_older(version):
            self._ended = True
            if error.code in ("unknown-method", "bad-request"):
                raise _too_old(error.code, version, self._method)
            if error.code == "internal":  # it may have imported a module of the new package
                raise ControlError(error.code, error.message, release.advice(version))
        if self._method != "leave":  # that is what the notice asks for
            release.NOTICE.give(version)

    def finish(self) -> Any:
        """Drop the events that are left and return the result."""
        for _ in self:
            pass
        return self.result


def home_folder(path: str | os.PathLike[str] | None = None) -> Path:
    """Return this user's home folder here: `path`, else $GRID_HOME, else a default per machine."""
    chosen = os.fspath(path) if path else os.environ.get("GRID_HOME", "")
    if chosen:
        return Path(os.path.abspath(os.path.expanduser(chosen)))
    import platformdirs

    return Path(platformdirs.user_state_dir("peergrid")) / machine_id()
