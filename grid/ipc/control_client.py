"""The client with which commands and `grid.connect()` send requests to this machine's peer.

The peer keeps its state in a folder called its home, and listens there on a Unix socket, the
control socket. This module also defines the socket's messages and errors, which the peer imports.
The types of the results are in `answers/`.

A client sends one `Request` at a time. The peer answers with any number of `Event` messages,
followed by one `Reply`. Each message is the header of a frame (see `frames.py`). Closing the
connection cancels the request. Before its first request, a client asks for the peer's version,
and refuses a peer of another release (see `release.py`).

Commands must start quickly, and users' processes import this module. It therefore uses blocking
sockets, and loads only msgspec besides the standard library.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import msgspec

from grid import msgpack
from grid.ipc import frames, release
from grid.ipc.channel import Channel, ChannelClosed
from grid.ipc.errors import CodedError
from grid.platform.host import machine_id
from grid.platform.sockets import StrPath, short_address

T = TypeVar("T")

SOCKET_NAME = "control.sock"
POINTER_NAME = "control.path"
"""The file in which a peer of an old release (early 0.1.0) stores the socket's path. That
release writes the file if the home's path is too long for a socket address.
"""
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""The signals by which a user ends a command."""
PLACE_VARIABLE = "GRID_SHELL_PLACE"
"""Under `grid shell`, this variable names the job and its machine."""
CONNECT_TIMEOUT_S = 5.0
"""The timeout for connecting, which takes only microseconds unless the peer is stopped or hung."""
ANSWER_TIMEOUT_S = 60.0
"""The time that `Client.call` waits for an answer to begin. `Client.stream` has no timeout."""
REQUEST_BYTES_MAX = 1 << 20
"""The largest request. Large data is written to files, and the request gives their paths."""


class ControlError(CodedError):
    """A request to the peer, or a command, has failed.

    `message` says what is wrong, and `hint` says what the user can do. Programs may rely on `code`.
    """

    def __init__(self, code: str, message: str, hint: str = "") -> None:
        super().__init__(message, hint)
        self.code = code


class NoPeer(ControlError):
    """No peer is reachable in the given home folder."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__("no-peer", message, hint)
        # Unpickling passes `args` to this constructor, so they must match its parameters.
        self.args = message, hint

    def __str__(self) -> str:
        """Include the hint, because a user of a library such as pandas sees only the traceback."""
        return f"{self.message} ({self.hint})"


OUT = "out"
"""The name of a marker file in the home. It means that the peer's membership of the grid has ended,
and the file contains the reason.
"""
OUT_HINT = (
    "to rejoin, ask for a new invite and paste it here. To forget the grid: grid leave --forget"
)
DISPLACED = "displaced"
"""The name of a marker file in the home. It means that the peer stopped because another machine
uses the same identity.
"""
DISPLACED_TEXT = (
    "another machine has this one's identity, so this machine's peer stopped; "
    "a disk may have been copied",
    "give this machine a new identity: grid join --new-identity -d",
)


class NotAMember(NoPeer):
    """The peer has stopped because its membership has ended, so restarting it would not help."""


def _check_membership(home: StrPath) -> None:
    """Raise NotAMember if the home has the marker file `OUT`."""
    with contextlib.suppress(FileNotFoundError):
        raise NotAMember(Path(home, OUT).read_text(encoding="utf-8"), OUT_HINT) from None


class ConnectionLost(ControlError):
    """The connection to the peer ended, or became unusable, before the peer answered."""

    def __init__(
        self,
        message: str = "this machine's peer disconnected without answering",
        hint: str = "start it again: grid join -d",
    ) -> None:
        super().__init__("peer-lost", message, hint)


class Error(msgspec.Struct, array_like=True, frozen=True):
    """The fields of a `ControlError`, as they are sent in a `Reply`."""

    code: str
    message: str
    hint: str = ""


class Request(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """Asks the peer to run `method` with `params`. The client numbers its requests from 1."""

    id: int
    method: str
    params: dict[str, Any] = {}


class Reply(msgspec.Struct, array_like=True, frozen=True, tag=2):
    """The peer's last message for the request with this `id`, with either a result or an error."""

    id: int
    result: Any = None
    error: Error | None = None


class Event(msgspec.Struct, array_like=True, frozen=True, tag=3):
    """An intermediate message, such as a job's output, that the peer sends before its `Reply`.

    The frame's body may hold raw data that belongs to the event.
    """

    id: int
    name: str
    data: dict[str, Any] = {}


FromPeer: TypeAlias = Reply | Event

from_peer_decoder: msgpack.Decoder[FromPeer] = msgpack.Decoder(FromPeer)
request_decoder: msgpack.Decoder[Request] = msgpack.Decoder(Request)


def typed(kind: type[T], value: object) -> T:
    """Convert a result or an event's data to `kind`, which is built from `grid.ipc.answers`.

    Unknown keys are ignored. Raises ControlError if the value has another shape.
    """
    # msgspec runs Python code to inspect a type, and discards some of that code's exceptions. A
    # KeyboardInterrupt would be lost among them, so signals must wait until it is done.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, INTERRUPTS)
        return msgspec.convert(value, kind)
    except (msgspec.ValidationError, ValueError) as error:
        message = f"this machine's peer gave an answer that can't be read: {error}"
        raise ControlError("protocol", message, release.RESTART_HINT) from None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def plain(answer: object) -> Any:
    """Return an answer as the dicts and lists that are sent, stored and printed as JSON."""
    # The hook converts a subclass of `str`, and raises TypeError for any other unknown type.
    return msgspec.to_builtins(answer, builtin_types=(bytes,), enc_hook=str.__str__)


def in_job_text(place: str) -> tuple[str, str]:
    """Return the error and the hint for a command that is typed under `grid shell`."""
    return f"you are in the job {place}", "type grid's commands on your own machine"


def socket_address(home: StrPath) -> contextlib.AbstractContextManager[str]:
    """Return a context manager that provides the control socket's address. Raises OSError."""
    return short_address(home, SOCKET_NAME)


def _address_of_peer(home: StrPath) -> contextlib.AbstractContextManager[str]:
    """Like `socket_address`, but also find the socket of an old peer (see `POINTER_NAME`)."""
    if not os.path.exists(os.path.join(home, SOCKET_NAME)):
        with contextlib.suppress(OSError, ValueError):
            path = Path(home, POINTER_NAME).read_text(encoding="utf-8").strip()
            # Other users can write to the socket's parent folder, so check who owns the socket.
            if os.lstat(path).st_uid == os.getuid():
                return contextlib.nullcontext(path)
    return socket_address(home)


class Client:
    """A connection to the control socket of this machine's peer."""

    def __init__(self, connection: socket.socket, home: StrPath, any_release: bool = False) -> None:
        self.home = home
        self._any_release = any_release
        self._socket = connection
        self._channel = Channel(connection, from_peer_decoder)
        self._last_id = 0
        self._version = ""
        """The peer's version, or "" until `peer_version` has asked for it."""

    @classmethod
    def open(cls, home: StrPath, *, any_release: bool = False) -> Client:
        """Connect to the peer whose home folder is `home`. Raises NoPeer.

        Requests to a peer of another release are refused, because it might misread them. The
        commands that stop or replace such a peer pass `any_release`.
        """
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        connection.settimeout(CONNECT_TIMEOUT_S)
        try:
            with _address_of_peer(home) as address:
                connection.connect(address)
        except TimeoutError:
            connection.close()
            raise NoPeer(
                f"the peer in {home} does not answer", "it may be stopped; check with: grid doctor"
            ) from None
        except PermissionError:
            connection.close()
            raise NoPeer(
                f"the home {home} belongs to another user", "set GRID_HOME to a folder of your own"
            ) from None
        except OSError:
            connection.close()
            if place := os.environ.get(PLACE_VARIABLE):
                raise NoPeer(*in_job_text(place)) from None
            # Nothing listens on the socket. The files in the home tell us why.
            has_joined = os.path.exists(os.path.join(os.fspath(home), "membership"))
            if has_joined:
                _check_membership(home)
                if os.path.exists(os.path.join(home, DISPLACED)):
                    raise NoPeer(*DISPLACED_TEXT) from None
                raise NoPeer(
                    "this machine's peer isn't running", "start it: grid join -d"
                ) from None
            raise NoPeer(
                "this machine isn't on a grid",
                "to start a grid: grid join -d. To join one: grid join -d - <<<INVITE",
            ) from None
        connection.settimeout(None)
        return cls(connection, home, any_release)

    def reopen(self) -> None:
        """Connect again, as after a restart of the peer. Raises NoPeer."""
        self.close()
        new = Client.open(self.home)
        self._socket, self._channel, self._version = new._socket, new._channel, ""

    def call(self, method: str, /, **params: Any) -> Any:
        """Send a request and return its result, ignoring any events. Raises ControlError."""
        stream = self.stream(method, **params)
        self._wait_for_answer()
        return stream.finish()

    def ask(self, kind: type[T], method: str, /, **params: Any) -> T:
        """Like `call`, but return the result as a `kind`, as in `ask(Status, "status")`."""
        return typed(kind, self.call(method, **params))

    def stream(self, method: str, /, **params: Any) -> Stream:
        """Send a request, and return an iterator over its events.

        When the iterator is exhausted, its `result` holds the result. The only way to cancel the
        request earlier is to close the client.
        """
        if not self._any_release:
            self.check_release()
        return self._request(method, params)

    def check_release(self) -> None:
        """Raise ControlError unless the peer runs the same release as this program."""
        if refusal := release.refusal(self.peer_version()):
            raise ControlError("other-release", *refusal)

    def peer_version(self) -> str:
        """Return the version of this package that the peer runs. Raises ControlError."""
        if not self._version:
            stream = self._request("release", {})
            self._wait_for_answer()
            try:
                self._version = stream.finish()["version"]
            except ControlError as error:
                if error.code != "unknown-method":
                    raise
                self._version = release.FIRST
        return self._version

    def _request(self, method: str, params: dict[str, Any]) -> Stream:
        self._last_id += 1
        self._send(Request(self._last_id, method, params))
        return Stream(self, self._last_id)

    def _wait_for_answer(self) -> None:
        if not self._channel.ready(ANSWER_TIMEOUT_S):
            self.close()
            raise ConnectionLost(
                f"this machine's peer did not answer within {ANSWER_TIMEOUT_S:.0f} s",
                "it may be stopped or overloaded; check with: grid doctor",
            )

    def attach(self, **params: Any) -> tuple[socket.socket, list[str]]:
        """Start a job for which this process makes the calls, as `grid.connect()` does.

        Return the socket and a list of notices for the user. From then on, the socket carries the
        messages of `wire.py`. This client cannot be used afterwards.
        """
        answer = self.call("attach", **params)
        return self.detach(), list(answer["notes"])

    def detach(self) -> socket.socket:
        """Return the socket for another protocol, in which this side must speak first."""
        return socket.socket(fileno=self._socket.detach())

    def close(self) -> None:
        """Disconnect, which cancels any unanswered request. A second call does nothing."""
        self._channel.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _send(self, request: Request) -> None:
        if len(frames.encode(request)) > REQUEST_BYTES_MAX:
            message = f"the request {request.method!r} is over {REQUEST_BYTES_MAX >> 20} MiB"
            raise ControlError("too-large", message, "try fewer or shorter arguments")
        # Ignore a closed connection, because the peer may have sent the reason before closing it.
        # The next `receive` will read that reason.
        with contextlib.suppress(ChannelClosed):
            self._channel.send(request)

    def receive(self) -> tuple[Any, bytearray]:
        """Return the next message and its body. Raises ConnectionLost or NotAMember."""
        try:
            return self._channel.receive()
        except ChannelClosed:
            _check_membership(self.home)
            raise ConnectionLost from None
        except frames.FrameError as error:
            raise ConnectionLost(
                f"this machine's peer uses a different control protocol ({error})",
                release.RESTART_HINT,
            ) from None


class Stream:
    """An iterator over the events of one request, as tuples (name, data, body).

    When it is exhausted, `result` holds the request's result. A failed request raises ControlError.
    """

    def __init__(self, client: Client, id_: int) -> None:
        self._client = client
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
            # Skip the messages of earlier requests. The id 0 is no request's: the peer uses it for
            # an error that ends the whole connection, and so this request too.
            if message.id not in (self._id, 0):
                continue
            if isinstance(message, Event):
                return message.name, message.data, bytes(body)
            self._ended = True
            if message.error is not None:
                error = message.error
                raise ControlError(error.code, error.message, error.hint)
            self.result = message.result
            raise StopIteration

    def finish(self) -> Any:
        """Skip the remaining events and return the result."""
        for _ in self:
            pass
        return self.result


def home_folder(path: StrPath | None = None) -> Path:
    """Return the peer's home: `path` if given, else $GRID_HOME, else this machine's default."""
    chosen = os.fspath(path) if path else os.environ.get("GRID_HOME", "")
    if chosen:
        return Path(os.path.abspath(os.path.expanduser(chosen)))
    import platformdirs

    usual = Path(platformdirs.user_state_dir("peergrid")) / machine_id()
    # Jobs run below the home, and the space in macOS's usual folder breaks many shell scripts.
    if "Application Support" in usual.parts and not usual.exists():
        return Path.home() / ".local/state/peergrid" / usual.name
    return usual
