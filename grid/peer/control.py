"""The server of the control socket, the Unix socket through which `grid` commands reach the peer.

The client is `grid/ipc/control_client.py`. A client sends requests. For each request, the server
calls a handler, which may send any number of events (such as pieces of a job's output) and then one
reply.

- Only the user who runs the peer is served. This is enforced by the permissions of the peer's home
  (its data folder), and also by a check of the client's user id.
- Handlers run in a nursery that belongs to their connection, so they are cancelled when the client
  disconnects.
- A client that reads slowly blocks only its own handlers. The size of frames and the numbers of
  clients and requests are bounded.
- An exception in a handler affects only its own request, and the client always receives a
  `ControlError`. Any exception other than a `ControlError` is also logged as a fault.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio
from msgspec import Struct

import grid
from dht.supervision import contained, log_fault
from grid.ipc import frames
from grid.ipc.answers.following import Note
from grid.ipc.control_client import (
    REQUEST_BYTES_MAX,
    ControlError,
    Error,
    Event,
    Reply,
    Request,
    plain,
    request_decoder,
    socket_address,
)
from grid.peer.home import ConfigError, Home
from grid.peer.params import VERSION_HINT, Params
from grid.platform.sockets import peer_uid
from grid.protocol.job import JobId

CLIENTS_MAX = 64
"""The number of clients that are served at once. Each may hold one frame in the peer's memory."""
REQUESTS_PER_CLIENT_MAX = 16
"""The most unanswered requests that one client may have. Our own commands need only one."""
DISMISS_TIMEOUT_S = 1.0
"""The time that a rejected client has to read the reason. Our own clients take microseconds."""
RECEIVE_BYTES = 64 << 10
UNREACHABLE = (trio.BrokenResourceError, trio.ClosedResourceError, trio.BusyResourceError)
"""The errors that mean that nothing can be sent to the client. Either the client has disconnected,
or another trio task is using the socket to tell the client that it broke the protocol.
"""

Handler = Callable[["Call"], Awaitable[Any]]


class Call:
    """One request that is being served.

    The handler's return value is sent as the reply, unless the handler has already replied. If the
    handler returns nothing, the reply is an empty object.
    """

    def __init__(self, client: _Client, request: Request) -> None:
        self._client = client
        self._id = request.id
        self._answered = False
        self.method = request.method
        self.params = Params(request.params)

    async def event(self, name: str, data: Struct | None = None, body: bytes = b"") -> None:
        """Send an event to the client, and return once the kernel has accepted it.

        `body` may have up to `frames.BODY_BYTES_MAX` bytes. If this call is cancelled while it is
        sending, the connection is closed.
        """
        assert not self._answered, f"the event {name!r} follows the reply to {self.method!r}"
        await self._client.send(Event(self._id, name, plain(data or {})), body)

    async def note(self, text: str) -> None:
        """Send a remark that the command shows to the user."""
        await self.event("note", Note(text))

    async def reply(self, result: Any = None) -> None:
        """Send the reply before the handler returns. A handler that stops the peer needs this."""
        assert not self._answered, f"the request {self.method!r} already has its reply"
        self._answered = True
        await self._client.send(Reply(self._id, result))

    async def takeover(self, result: Any = None) -> trio.SocketStream:
        """Send the reply, and return the connection for the handler to use with another protocol.

        The connection is closed when the handler returns.
        """
        self._answered = True
        return await self._client.takeover(Reply(self._id, result))

    async def fail(self, error: ControlError) -> None:
        """Reply with an error, unless a reply has already been sent."""
        if not self._answered:
            self._answered = True
            await self._client.send(
                Reply(self._id, None, Error(error.code, error.message, error.hint))
            )

    async def finish(self, result: Any) -> None:
        """Reply with the handler's return value, unless a reply has already been sent."""
        if not self._answered:
            await self.reply({} if result is None else result)


class _Client:
    """The server's end of one connection. It reads requests and runs a handler for each."""

    def __init__(self, stream: trio.SocketStream, handlers: Mapping[str, Handler]) -> None:
        self._stream = stream
        self._handlers = handlers
        self._sending = trio.Lock()
        self._reader = frames.FrameReader(request_decoder)
        self._reading = trio.CancelScope()
        """The scope of `_read`. `takeover` cancels it, and then waits for `_stopped_reading`."""
        self._stopped_reading = trio.Event()
        self._buffered_bytes = 0
        """The bytes received since the last complete request, which bound a request's size."""
        self._is_disconnected = False
        """True once a send has failed or was cancelled, which closes the socket."""
        self._taken = False
        """True if a handler has taken the stream over. It must then outlive `_read`."""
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
                            f"a client may have at most {REQUESTS_PER_CLIENT_MAX} open requests, "
                            "and a request must not have a body"
                        )
                    self._open_requests += 1
                    nursery.start_soon(self._run, Call(self, request), nursery.cancel_scope)
                if self._buffered_bytes > REQUEST_BYTES_MAX:
                    raise frames.FrameError(f"the request is over {REQUEST_BYTES_MAX >> 20} MiB")
            except frames.FrameError as error:
                text = f"not a request this peer understands: {error}"
                await _dismiss(self._stream, Error("protocol", text, VERSION_HINT))
                return

    async def _run(self, call: Call, connection_scope: trio.CancelScope) -> None:
        """Serve one request. If a send has failed, end the whole connection afterwards."""
        try:
            # This raises ControlError if a parameter has the wrong type.
            call.params.check()
            await call.finish(await self._handler(call.method)(call))
        # A fault in one command's handler must not stop the peer.
        except Exception as error:
            if not self._is_disconnected:
                with contextlib.suppress(*UNREACHABLE):
                    await call.fail(_as_control_error(call.method, error))
        finally:
            self._open_requests -= 1
            if self._is_disconnected:
                connection_scope.cancel()

    def _handler(self, method: str) -> Handler:
        handler = _release if method == "release" else self._handlers.get(method)
        if handler is None:
            raise ControlError(
                "unknown-method",
                f"this machine's peer has no method {method[:100]!r}",
                VERSION_HINT,
            )
        return handler

    async def send(self, message: Reply | Event, body: bytes = b"") -> None:
        """Send one frame. If sending fails or is cancelled, close the connection, because the
        client may have received only a part of the frame.
        """
        frame = frames.encode(message, len(body))
        async with self._sending:
            try:
                # A small body shares the frame's write. A large one is sent apart, to avoid a copy.
                await self._stream.send_all(frame + body if len(body) < RECEIVE_BYTES else frame)
                if len(body) >= RECEIVE_BYTES:
                    await self._stream.send_all(body)
            except BaseException:
                self._is_disconnected = True
                self._stream.socket.close()
                raise

    async def takeover(self, reply: Reply) -> trio.SocketStream:
        """Stop reading requests, send the reply, and return the stream."""
        self._taken = True
        self._reading.cancel()
        await self._stopped_reading.wait()
        await self.send(reply)
        return self._stream


class Control:
    """The server of the control socket.

    This process must hold the lock on the peer's home. The lock guarantees that any existing socket
    in the home was left by a dead peer, and can safely be replaced.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self._clients = 0

    async def serve(
        self,
        handlers: Mapping[str, Handler],
        *,
        task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve requests with `handlers`, which are keyed by method name, until cancelled.

        `nursery.start` returns the socket's path. Raises ConfigError if the socket can't be opened.
        """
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
            refusal = Error(
                "foreign-user",
                "this peer serves only the user who runs it",
                "set GRID_HOME to a folder of your own",
            )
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
            # `contained` logs any exception instead of letting it stop the server.
            with contained("a command's connection"):
                await _Client(stream, handlers).serve()
        finally:
            self._clients -= 1


async def _release(call: Call) -> dict[str, str]:
    """Return this peer's version.

    Clients ask for the version before anything else, so every release must keep this method.
    """
    return {"version": grid.__version__}


async def _dismiss(stream: trio.SocketStream, error: Error) -> None:
    """Send an error to a client, and close the connection.

    Closing a socket that has unread input resets the connection, and the client could lose the
    error. The remaining input is therefore read first.
    """
    with trio.move_on_after(DISMISS_TIMEOUT_S), contextlib.suppress(*UNREACHABLE):
        # No request has the id 0. It marks an error that ends the whole connection.
        await stream.send_all(frames.encode(Reply(0, None, error)))
        await stream.send_eof()
        while await stream.receive_some(RECEIVE_BYTES):
            pass
    await trio.aclose_forcefully(stream)


def _as_control_error(method: str, error: BaseException) -> ControlError:
    """Return the error to send to the client for a handler's exception, and log unexpected ones."""
    cause = error
    # A nursery in the handler may have wrapped a ControlError in an exception group.
    while isinstance(cause, BaseExceptionGroup) and len(cause.exceptions) == 1:
        cause = cause.exceptions[0]
    if isinstance(cause, ControlError):
        return cause
    log_fault(f"the command {method!r}", error)
    return ControlError(
        "internal",
        f"{method} failed inside the peer: {type(cause).__name__}: {cause}",
        "this is probably a bug of peergrid. To report it, see the peer's log, which is on its "
        "terminal, in peer.log in its home, or for a service: journalctl --user -u 'peergrid*'",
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
    """Return whether the client runs as the same user as this peer.

    If the platform doesn't report the client's user, return True and rely on the mode of the home
    folder.
    """
    return peer_uid(sock) in (None, os.getuid())


def job_in(params: Mapping[str, Any]) -> JobId:
    """Return the job whose full id is a request's parameter `job`."""
    return JobId(bytes.fromhex(str(params["job"])))
