"""On the user's machine, handles the requests of `grid shell` and `grid forward`.

Each connection finds the job's host anew if the last one fails, and so follows a job that moves.
The peer itself listens on a forwarded port, for as long as the command's request lasts. That saves
each byte one process, and the command needs only one connection to the peer.
"""

from __future__ import annotations

import contextlib
import socket
import struct
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

import trio
from trio.socket import from_stdlib_socket

from dht.core.identity import PeerId, peer_from_hex, short_id
from grid.ipc.answers.following import Listening
from grid.ipc.answers.watching import Place
from grid.ipc.control_client import ControlError
from grid.ipc.ports import listen_on
from grid.peer import asking
from grid.peer.control import Call, job_in
from grid.peer.shells.copying import BROKEN, copy_both_ways
from grid.peer.shells.hosting import CONNECT_S, NO_LISTENER, Carry, Hosting
from grid.peer.shells.locating import NOT_RUNNING, not_running
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL, JobId
from grid.protocol.messages import Enter, Locate, Located, encode
from grid.transport.errors import RemoteError, TransportError

if TYPE_CHECKING:
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

ANSWER_S: Final = 2 * CONNECT_S
"""The time for another machine's answer, which includes connecting to it."""
CONNECTIONS_MAX: Final = 256
"""One command forwards this many connections at once. Further ones wait until some have closed."""
END_LOOK_S: Final = 2.0
"""The interval at which `grid forward` checks whether its job has ended."""
UNREACHABLE: Final = "unreachable"
PASSING: Final = NOT_RUNNING, UNREACHABLE, NO_LISTENER, "busy"
"""The codes of the errors that don't end `grid forward`, because their causes may pass."""


@dataclass
class _Target:
    """The program that a command has named, and the place where it was found last."""

    request: Locate
    installs: bool = False
    place: Located | None = None

    @classmethod
    def of(cls, call: Call) -> _Target:
        stage, index = call.params["stage"], call.params["index"]
        request = Locate(job_in(call.params), None if stage is None else (stage, index))
        return cls(request, bool(call.params.get("installs")))


@dataclass
class Entering:
    """Connects this machine's user to jobs on any machine."""

    hosting: Hosting
    queries: JobQueries
    mesh: Mesh

    def declare(self, wiring: Wiring) -> None:
        """Handle the two commands' requests."""
        wiring.methods(self.enter, self.forward)

    async def enter(self, call: Call) -> None:
        """Reply with the host's name, and then connect the command to the server or a "port"."""
        target = _Target.of(call)
        port = call.params.get("port", 0)
        async with self._entered(target, port) as carry:
            assert target.place is not None
            host = PeerId(target.place.host)
            user = await call.takeover(Place(host.hex(), self._name(host)))
            if port:
                # The command confirms the reply with one byte. Otherwise it could read the greeting
                # of a server that speaks first together with the reply, and lose it.
                with contextlib.suppress(*BROKEN):
                    await user.receive_some(1)
            await carry(user)

    async def forward(self, call: Call) -> None:
        """Forward the "ports", each a pair of a local one and the job's, until the job has ended.

        The event "listening" is sent for each. A note tells why connections fail, once in a row.
        """
        target = _Target.of(call)
        job = JobId(target.request.job)
        if await self._has_ended(job):
            id_ = short_id(job)
            raise ControlError("job-ended", f"job {id_} has ended", f"see: grid status {id_}")
        room = trio.Semaphore(CONNECTIONS_MAX)
        told = ""

        async def serve(user: trio.SocketStream, port: int) -> None:
            nonlocal told
            is_whole = False
            try:
                async with self._entered(target, port) as carry:
                    told = ""
                    is_whole = await carry(user)
            except ControlError as error:
                if error.code not in PASSING:
                    raise
                if told != error.message:
                    told = error.message
                    await call.note(told)
            finally:
                room.release()
                _close(user, is_whole=is_whole)

        async def listen(listener: trio.SocketListener, port: int) -> None:
            while True:
                await room.acquire()
                nursery.start_soon(serve, await listener.accept(), port)

        # The user must learn of a refusal now, and not from a browser that shows nothing.
        try:
            async with self._entered(target, 0):
                pass
        except ControlError as error:
            if error.code not in PASSING:
                raise
        with contextlib.ExitStack() as sockets:
            listeners = [
                (
                    trio.SocketListener(
                        sockets.enter_context(from_stdlib_socket(listen_on(local, port)))
                    ),
                    port,
                )
                for local, port in call.params["ports"]
            ]
            async with trio.open_nursery() as nursery:
                for listener, port in listeners:
                    nursery.start_soon(listen, listener, port)
                    await call.event("listening", Listening(listener.socket.getsockname()[1], port))
                while not await self._has_ended(job):  # noqa: ASYNC110
                    await trio.sleep(END_LOOK_S)
                nursery.cancel_scope.cancel()

    async def _has_ended(self, job: JobId) -> bool:
        with contextlib.suppress(ControlError):
            description = await self.queries.show(job)
            # A machine that is cut off may wrongly think that the job has failed.
            return description.state in FINAL and not description.failed_alone
        return False

    @contextlib.asynccontextmanager
    async def _entered(self, target: _Target, port: int) -> AsyncIterator[Carry]:
        """Connect to a port of the job, or with 0 to its shell server. Raises ControlError."""
        async with contextlib.AsyncExitStack() as stack:
            carry = None
            if target.place is not None:
                with contextlib.suppress(ControlError):
                    carry = await self._connect(target, target.place, port, stack)
            if carry is None:
                target.place = None
                place = target.place = await self._locate(target.request)
                carry = await self._connect(target, place, port, stack)
            yield carry

    async def _locate(self, request: Locate) -> Located:
        job = JobId(request.job)
        entry = self.hosting.access.jobs.announced(job)
        leader = entry.leader if entry else peer_from_hex((await self.queries.show(job)).leader)
        if leader == self.mesh.id:
            return self.hosting.locating.locate(leader, request)
        answer = None
        if leader:
            with self._reaching(leader):
                await self.mesh.connect(leader)
                answer = await asking.request(self.mesh, leader, request, ANSWER_S)
        if not isinstance(answer, Located):
            raise not_running(job, request.task)
        return answer

    async def _connect(
        self, target: _Target, place: Located, port: int, stack: contextlib.AsyncExitStack
    ) -> Carry:
        """Open a connection at `place`, which `stack` closes."""
        host = PeerId(place.host)
        request = Enter(target.request.job, place.task, port, target.installs)
        if host == self.mesh.id:
            user = self.hosting.access.membership.certificate
            return await stack.enter_async_context(self.hosting.entered(user, request))
        with self._reaching(host):
            await self.mesh.connect(host)
            stream = await self.mesh.open_stream(host, encode(request))
        stack.callback(stream.close)
        return partial(copy_both_ways, job=stream)

    @contextlib.contextmanager
    def _reaching(self, peer: PeerId) -> Iterator[None]:
        """Limit the time for talking to a peer, and turn each failure into a ControlError."""
        try:
            with trio.fail_after(ANSWER_S):
                yield
        except RemoteError as error:
            message, _, hint = error.text.partition("\n")
            raise ControlError(error.code, message, hint) from None
        except (TransportError, CodecError, trio.TooSlowError):
            text = f"{self._name(peer)} can't be reached"
            raise ControlError(UNREACHABLE, text, "see: grid status") from None

    def _name(self, peer: PeerId) -> str:
        return self.hosting.access.jobs.names([peer])


def _close(user: trio.SocketStream, *, is_whole: bool) -> None:
    """Close a forwarded connection. A broken one is reset, so that no part passes for the whole."""
    if not is_whole:
        with contextlib.suppress(OSError):
            user.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    user.socket.close()
