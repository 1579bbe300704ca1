"""The control socket: where commands of this machine's user reach their peer.

The server's end of grid/ipc/control_client.py. Rules:

- only the user who runs the peer is served (the folder's mode and the kernel's credentials see to
  it);
- a client that disconnects cancels its requests: handlers run in a nursery of their connection;
- a slow reader holds up its own handler (`await call.event`), nothing else; frames, clients and
  requests are bounded;
- a handler that fails harms only its caller, who is told a ControlError; anything else is logged
  here.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

import grid
from dht.supervision import contained, log_fault
from grid.ipc import frames
from grid.ipc.control_client import (
    REQUEST_BYTES_MAX,
    ControlError,
    Error,
    Event,
    Reply,
    Request,
    request_decoder,
    socket_address,
)
from grid.peer.home import ConfigError, Home
from grid.peer.params import VERSION_HINT, Params
from grid.platform.sockets import peer_uid

CLIENTS_MAX = 64
"""Commands of one user at once; each may hold a frame in memory."""
REQUESTS_PER_CLIENT_MAX = 16
"""Requests a client may have open; the commands have one."""
DISMISS_TIMEOUT_S = 1.0
"""For a client to read why it is sent away; one of ours takes microseconds."""
RECEIVE_BYTES = 64 << 10
UNREACHABLE = (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError)
"""The client is gone, or is being answered and sent away at the same moment."""

Handler = Callable[["Call"], Awaitable[Any]]


class Call:
    """A request being served. What its handler returns is the reply, unless `reply` was called."""

    def __init__(self, client: _Client, request: Request) -> None:
        self._client = client
        self._id = request.id
        self._answered = False
        self.method = request.method
        self.params = Params(request.params)

    async def event(
        self, name: str, data: Mapping[str, Any] | None = None, body: bytes = b""
    ) -> None:
        """Send an event; return once the kernel took it. body: at most frames.BODY_BYTES_MAX."""
        assert not self._answered, "events come before the reply"
        await self._client.send(Event(self._id, name, dict(data or {})), body)

    async def reply(self, result: Any = None) -> None:
        """Answer now and go on, for a handler whose next act ends the peer."""
        assert not self._answered, "one reply a request"
        self._answered = True
        await self._client.send(Reply(self._id, result))

    async def takeover(self, result: Any = None) -> trio.SocketStream:
        """Answer and take over the connection, which is closed when the handler returns."""
        self._answered = True
        return await self._client.takeover(Reply(self._id, result))

    async def fail(self, error: ControlError) -> None:
        """Answer with an error, unless there was an answer."""
        if not self._answered:
            self._answered = True
            await self._client.send(
                Reply(self._id, None, Error(error.code, error.message, error.hint))
            )

    async def finish(self, result: Any) -> None:
        """Answer with the handler's return value, unless there was an answer."""
        if not self._answered:
            await self.reply(result)


class _Client:
    """One connection: reads requests, runs each in its nursery, sends frames whole."""

    def __init__(self, stream: trio.SocketStream, handlers: Mapping[str, Handler]) -> None:
        self._stream = stream
        self._handlers = handlers
        self._sending = trio.Lock()
        self._reader = frames.FrameReader(request_decoder)
        self._reading = trio.CancelScope()
        self._stopped_reading = trio.Event()
        self._buffered_bytes = 0
        self._gone = False
        self._taken = False
        self._open_requests = 0

    async def serve(self) -> None:
        """Serve until the client disconnects or breaks the protocol."""
        async with self._stream, trio.open_nursery() as nursery:
            with (
                self._reading,
                contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError),
            ):
                await self._read(nursery)
            self._stopped_reading.set()
            if not self._taken:
                nursery.cancel_scope.cancel()

    async def _read(self, nursery: trio.Nursery) -> None:
        while data := await self._stream.receive_some(RECEIVE_BYTES):
            self._buffered_bytes += len(data)
            try:
                for request, body in self._reader.feed(data):
                    self._buffered_bytes = 0
                    if body or self._open_requests >= REQUESTS_PER_CLIENT_MAX:
                        raise frames.FrameError(
                            "too many requests at once, or a request with a body"
                        )
                    self._open_requests += 1
                    nursery.start_soon(self._run, Call(self, request), nursery.cancel_scope)
                if self._buffered_bytes > REQUEST_BYTES_MAX:
                    raise frames.FrameError(f"the request is over {REQUEST_BYTES_MAX >> 20} MiB")
            except frames.FrameError as error:
                await _dismiss(
                    self._stream, Error("protocol", f"not a request this peer understands: {error}")
                )
                return

    async def _run(self, call: Call, connection: trio.CancelScope) -> None:
        try:
            call.params.check()
            await call.finish(await self._handler(call.method)(call))
        except Exception as error:  # a fault in one command's handler must not end the peer
            if not self._gone:
                with contextlib.suppress(*UNREACHABLE):
                    await call.fail(_for_people(call.method, error))
        finally:
            self._open_requests -= 1
            if self._gone:
                connection.cancel()

    def _handler(self, method: str) -> Handler:
        handler = _release if method == "release" else self._handlers.get(method)
        if handler is None:
            raise ControlError(
                "unknown-method", f"this machine's peer knows no {method[:100]!r}", VERSION_HINT
            )
        return handler

    async def send(self, message: Reply | Event, body: bytes = b"") -> None:
        """Send a frame. If that is cancelled half-way, the connection ends."""
        frame = frames.encode(message, len(body))
        async with self._sending:
            try:
                await self._stream.send_all(frame + body if len(body) < RECEIVE_BYTES else frame)
                if len(body) >= RECEIVE_BYTES:
                    await self._stream.send_all(body)
            except BaseException:
                self._gone = True
                self._stream.socket.close()
                raise

    async def takeover(self, reply: Reply) -> trio.SocketStream:
        """Stop reading requests, send the reply and hand the stream out."""
        self._taken = True
        self._reading.cancel()
        await self._stopped_reading.wait()
        await self.send(reply)
        return self._stream


class Control:
    """The server. This process must have locked the home: a socket found there is a dead peer's."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._clients = 0

    async def serve(
        self,
        handlers: Mapping[str, Handler],
        *,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve until cancelled; started with the socket's path. Raises ConfigError."""
        listener = _listen(self._home)
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(
                    trio.serve_listeners, functools.partial(self._connection, handlers), [listener]
                )
                task_status.started(str(self._home.control))
        finally:
            with contextlib.suppress(OSError):
                self._home.control.unlink()

    async def _connection(self, handlers: Mapping[str, Handler], stream: trio.SocketStream) -> None:
        refusal = None
        if not _same_user(stream.socket):
            refusal = Error("foreign-user", "this peer serves only the user who runs it")
        elif self._clients >= CLIENTS_MAX:
            refusal = Error(
                "busy",
                f"this machine's peer already serves {CLIENTS_MAX} commands",
                "end some of them",
            )
        if refusal is not None:
            await _dismiss(stream, refusal)
            return
        self._clients += 1
        try:
            with contained("a command's connection"):
                await _Client(stream, handlers).serve()
        finally:
            self._clients -= 1


async def _release(call: Call) -> dict[str, str]:
    """Answer a client's first question. Every later release must keep this method."""
    return {"version": grid.__version__}


async def _dismiss(stream: trio.SocketStream, error: Error) -> None:
    """Say why and close, once all is read: closing over unread bytes would destroy the answer."""
    with trio.move_on_after(DISMISS_TIMEOUT_S), contextlib.suppress(*UNREACHABLE):
        await stream.send_all(frames.encode(Reply(0, None, error)))
        await stream.send_eof()
        while await stream.receive_some(RECEIVE_BYTES):
            pass
    await trio.aclose_forcefully(stream)


def _for_people(method: str, error: BaseException) -> ControlError:
    """Return what the caller is told. A nursery may have wrapped the handler's ControlError."""
    found = error
    while isinstance(found, BaseExceptionGroup) and len(found.exceptions) == 1:
        found = found.exceptions[0]
    if isinstance(found, ControlError):
        return found
    log_fault(f"the command {method!r}", error)
    return ControlError(
        "internal",
        f"{method} failed inside the peer: {type(found).__name__}: {found}",
        "see its log",
    )


def _listen(home: Home) -> trio.SocketListener:
    if home.control.is_socket():
        home.control.unlink()
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        with socket_address(home.path) as address:
            sock.bind(address)
        home.control.chmod(0o600)
        sock.listen(CLIENTS_MAX)
    except OSError as error:
        sock.close()
        message = f"can't open the control socket {home.control}: {error.strerror}"
        raise ConfigError(
            "home-unusable", message, "set GRID_HOME to a folder on a local disk"
        ) from None
    return trio.SocketListener(trio.socket.from_stdlib_socket(sock))


def _same_user(sock: trio.socket.SocketType) -> bool:
    """Return whether the client is this user's. Where that is unknown, the folder's mode guards."""
    return peer_uid(sock) in (None, os.getuid())
