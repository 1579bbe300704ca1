"""Accepts incoming connections for `grid.transport.mesh`, and decides whether to keep each one.

The mesh manages this peer's connections to other peers. `Reception` runs the handshake and then
checks the caller. A member's connection is handed to the mesh. A machine with a valid invite gets a
certificate, and any other caller is refused. The caller is sent the decision as a `Verdict`.

- Unfinished handshakes are limited in number and duration, and new ones are rate-limited (see
  `grid.transport.pacing`).
- A caller with a short code is served by `grid.transport.codes`, and counts as an unfinished
  handshake for as long as it stays.
- Nothing that a caller says about itself is trusted before the handshake has proven it.
- Each failure is counted by its kind and affects only its own connection.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from trio.abc import HalfCloseableStream

from dht.address import format_address
from dht.core.identity import PeerId
from dht.core.rates import source_of
from dht.network import Listener, local_address
from dht.supervision import Supervisor
from grid.protocol import codec
from grid.transport.channel import Path, SecureChannel, Way, respond
from grid.transport.codes.offers import Offers
from grid.transport.errors import (
    BrokenOff,
    ChannelClosed,
    HandshakeError,
    Incompatible,
    NoHandshake,
    NotAMember,
    PeerUnreachable,
    Refused,
    RemoteError,
)
from grid.transport.hello import BLOBS, JOIN, KNOCK, PEER, TICKET, Code, Credentials, Hello, Verdict
from grid.transport.limits import ADMIT_S, HALF_OPEN_MAX, HANDSHAKE_S, JOINS_MAX
from grid.transport.pacing import Pacing
from grid.transport.service import Service

log = logging.getLogger(__name__)

ACCEPT_PAUSE_S: Final = 0.1
"""The pause after `accept` has failed, for example because no file descriptor was free."""
ADMIT_MARGIN_S: Final = 1.0
"""The check of an invite times out this much earlier than the joining machine does. The joining
machine is then still waiting, and can be sent the reason for the failure.
"""


class Reception:
    """The accepting side of one mesh."""

    def __init__(
        self,
        credentials: Credentials,
        service: Service,
        accept: Callable[[SecureChannel, float], Awaitable[Verdict]],
        addresses_for_joiner: Callable[[], Sequence[str]],
        counters: Counter[str],
        incompatible: Callable[[PeerId, str], None],
    ) -> None:
        """Set the callbacks into the mesh.

        `accept` decides on a member's connection, given the time at which it arrived.
        `addresses_for_joiner` returns the members' addresses for a joining machine. `incompatible`
        is called with the id and the version of a member that is refused for its release.
        """
        self._incompatible = incompatible
        self._accept = accept
        self._addresses_for_joiner = addresses_for_joiner
        self._counters = counters
        self._credentials = credentials
        self._service = service
        self._half_open: dict[trio.CancelScope, str] = {}
        """The source (IP address or IPv6 prefix) of each unfinished handshake, oldest first."""
        self._pacing = Pacing(counters)
        self._running_joins = 0
        self.codes = Offers()

    async def run(self, listener: Listener) -> None:
        """Accept connections until cancelled."""
        async with trio.open_nursery() as nursery:
            connections = Supervisor(nursery)
            while True:
                try:
                    stream, remote = await listener.accept()
                except OSError as error:
                    log.warning(
                        "can't accept connections for now: %s. The peer keeps trying", error
                    )
                    await trio.sleep(ACCEPT_PAUSE_S)
                    continue
                # The peer is shutting down, or a test has simulated a crash of its machine.
                except trio.ClosedResourceError:
                    log.warning(
                        "no longer listening: the socket was closed. "
                        "Unless the peer is stopping, restart it: grid set --restart"
                    )
                    return
                path = Path(Way.ACCEPTED, remote, local_address(stream)[0])
                connections.start_soon(self.welcome, stream, path)

    async def welcome(self, stream: HalfCloseableStream, path: Path) -> None:
        """Serve as the responder on `stream`, which need not have come from the listening socket.

        Return once the connection has been handed to the mesh or closed.
        """
        remote = path.address
        self._counters["accepted"] += 1
        began = trio.current_time()
        try:
            channel = await self._handshake(stream, path)
            if channel is not None:
                try:
                    await self._decide(channel, began)
                except BaseException:  # A relayed or punched stream's task may be cancelled.
                    await channel.aclose()
                    raise
        except (HandshakeError, ChannelClosed, PeerUnreachable) as error:
            self._counters[type(error).__name__] += 1
            log.debug("connection from %s: %s", format_address(remote), error)

    async def admit(self, stream: HalfCloseableStream, path: Path) -> Hello:
        """Serve a joining machine that this peer has dialled, and return its hello.

        Raises Refused if it is not admitted, and another HandshakeError if the connection fails.
        The stream is closed in any case.
        """
        channel = await respond(stream, self._credentials, path=path)
        try:
            if channel.hello.purpose != JOIN or not channel.hello.invite:
                raise Refused(Code.REFUSED, "it has presented no invite")
            verdict = await self._admit(channel)
        except ChannelClosed as error:
            raise BrokenOff("the other end closed the connection before the answer") from error
        finally:
            await channel.aclose()
        if verdict.code != Code.OK:
            raise Refused(verdict.code, verdict.text)
        return channel.hello

    async def _handshake(self, stream: HalfCloseableStream, path: Path) -> SecureChannel | None:
        """Return the channel, or None if the caller came with a short code or its handshake was
        aborted to make room for a newer one.
        """
        source = source_of(path.address[0])
        if len(self._half_open) >= HALF_OPEN_MAX:
            cut_greediest(self._half_open)
            self._counters["half_open_cut"] += 1
        scope = trio.CancelScope()
        self._half_open[scope] = source
        # `turn` waits until the rate limit lets this source go on. A caller with a short code is
        # passed to `serve_code`, after which `respond` raises NoHandshake.
        turn = partial(self._pacing.turn, source)
        serve_code = partial(self.codes.serve, host=path.address[0], turn=turn)
        try:
            with scope, suppress(NoHandshake):
                return await respond(stream, self._credentials, turn, path, serve_code)
        finally:
            self._half_open.pop(scope, None)
        return None

    async def _decide(self, channel: SecureChannel, began: float) -> None:
        """Admit a joining machine, hand a member's connection to the mesh, or refuse the caller."""
        purpose = channel.hello.purpose
        if purpose == JOIN and channel.hello.invite:
            await self._admit(channel)
            return
        try:
            self._credentials.check_member(channel.hello)
        except NotAMember as error:
            chain = channel.hello.chain
            # The signed membership statements about a chain, such as its revocation, go only to the
            # machine whose key the chain certifies.
            evidence = (
                self._credentials.statements_for(chain)
                if chain and chain[-1].key == channel.hello.public
                else b""
            )
            await self._send_and_close(
                channel, Verdict(Code.REFUSED, str(error), statements=evidence)
            )
            raise
        # The caller is a member, so its handshake doesn't count against its source's rate limit.
        self._pacing.refund(source_of(channel.path.address[0]))
        try:
            self._credentials.check_release(channel.hello)
        except Incompatible as error:
            self._incompatible(channel.peer, error.version)
            # Older releases show this text in `grid doctor`. The verdict has no statements, so the
            # caller can't take it for a revocation.
            text = (
                f"its peergrid {self._credentials.describe().version} is incompatible with this "
                f"machine's {error.version}: upgrade the older one, and type: grid set --restart"
            )
            await self._send_and_close(channel, Verdict(Code.INCOMPATIBLE, text))
            raise
        # A knock wants only the handshake, for example to learn who listens at this address.
        if purpose == KNOCK:
            await self._send_and_close(channel, Verdict(Code.OK))
            return
        verdict = Verdict(Code.REFUSED, "the peer does not support this connection's purpose")
        # These connections carry messages, carry blobs, or were arranged over another connection.
        if purpose in (PEER, BLOBS, TICKET):
            verdict = await self._accept(channel, began)
        if verdict.code != Code.OK:
            await self._send_and_close(channel, verdict)
            self._counters[f"verdict_{verdict.code}"] += 1

    async def _admit(self, channel: SecureChannel) -> Verdict:
        """Send a joining machine its certificate or the reason for refusing it, and return that."""
        if self._running_joins >= JOINS_MAX:
            self._counters["joins_refused"] += 1
            full = Verdict(Code.FULL, "too many machines are joining through this peer: try again")
            await self._send_and_close(channel, full)
            return full
        self._running_joins += 1
        try:
            with trio.move_on_after(ADMIT_S - ADMIT_MARGIN_S) as scope:
                verdict = await self._check_invite(channel)
            if scope.cancelled_caught:
                verdict = Verdict(
                    Code.FULL, "the peer could not check this invite in time: try again"
                )
            self._counters["joins" if verdict.code == Code.OK else "joins_refused"] += 1
            await self._send_and_close(channel, verdict)
            return verdict
        finally:
            self._running_joins -= 1

    async def _check_invite(self, channel: SecureChannel) -> Verdict:
        hello = channel.hello
        try:
            chain = await self._service.handler.admit(hello.invite, hello.public, hello)
        except RemoteError as error:
            return Verdict(error.code, error.text)
        except Exception as error:
            self._service.fault(channel.peer, error)
            return Verdict(
                Code.REFUSED,
                f"the peer failed on this invite with an internal error: {type(error).__name__}. "
                "The log of that peer has the details",
            )
        return Verdict(
            Code.OK,
            "",
            chain,
            tuple(self._addresses_for_joiner()),
            self._credentials.statements_for(chain),
        )

    async def _send_and_close(self, channel: SecureChannel, verdict: Verdict) -> None:
        """Send the verdict and close the connection."""
        try:
            with trio.move_on_after(HANDSHAKE_S):
                await channel.send(codec.encode(verdict))
        finally:
            await channel.aclose()


def cut_greediest(callers: dict[trio.CancelScope, str]) -> None:
    """Cancel and remove the oldest connection of the source that has the most.

    `callers` maps the scope of each connection to its source, oldest first.
    """
    ((greediest, _),) = Counter(callers.values()).most_common(1)
    oldest = next(scope for scope, source in callers.items() if source == greediest)
    del callers[oldest]
    oldest.cancel()
