"""Opens encrypted connections to other peers for `grid.transport.mesh`.

A peer is identified by its id and can have several addresses, which change over time. `AddressBook`
remembers the recent ones. Most of them lead nowhere from here: they may be private to another
network, or behind a firewall that drops packets without a word. `Dialler` therefore races them with
staggered starts, as "Happy Eyeballs" (RFC 8305) does. Relays join the race a little later, and so
do the addresses that a lookup in the DHT finds.

The race is won by the first attempt in which the right peer proves its identity, and not by the
first TCP connection. An address such as 192.168.1.7 may well answer and belong to another machine.
The other attempts are cancelled before this side identifies itself on them, so the peer never sees
two connections from one race.

A *relay* is a member that forwards the connection. A *hello* is the description of itself that a
peer sends in the handshake.
"""

from __future__ import annotations

import errno
import logging
import os
import socket
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Protocol

import trio
from trio.abc import HalfCloseableStream

from dht.address import UNSPECIFIED, format_address, parse_address
from dht.core.callbacks import PeerPredicate
from dht.core.identity import PeerId, short_id
from dht.network import Address, Network, local_address
from grid.transport.channel import Path, SecureChannel, Way, initiate
from grid.transport.errors import (
    HandshakeError,
    Incompatible,
    PeerUnreachable,
    Refused,
    TransportError,
)
from grid.transport.hello import Credentials, Hello, OnHello
from grid.transport.limits import ADDRESSES_KNOWN_MAX, CONNECT_S

log = logging.getLogger(__name__)

ADDRESSES_OFFERED_MAX = 8
"""The maximum number of addresses that are taken from one hello."""
ADDRESSES_PER_PEER_MAX = 12
"""The maximum number of addresses remembered for one peer."""
ATTEMPTS_MAX = 32
"""The maximum number of addresses and relays that one dial tries."""
STAGGER_S = 0.1
"""The pause between the starts of two attempts, unless the first fails sooner. RFC 8305 recommends
no less than this.
"""
RELAY_AFTER_S = 0.5
"""The head start of direct attempts over a relay, and of each relay over the next."""
RELAY_AFTER_BUSY_S = 2.0
"""The head start of a direct attempt whose TCP connection is open. Its peer is probably just busy,
and a second handshake through a relay would add to the load.
"""
LOCATE_AFTER_S = 1.0
"""The head start of the known addresses over a lookup in the DHT."""
LOCATE_S = 5.0
"""The timeout for looking up a peer's address in the DHT."""

Locate = Callable[[PeerId], Awaitable[Sequence[Address]]]
Connect = Callable[[], Awaitable[tuple[HalfCloseableStream, Path]]]


class Relays(Protocol):
    """The relays that a dial may use (see `grid.transport.paths`)."""

    def relays_to(self, peer: PeerId) -> list[PeerId]:
        """Return the members that offer to relay to `peer`, best first."""

    async def open_through(self, relay: PeerId, peer: PeerId) -> tuple[HalfCloseableStream, Path]:
        """Return a stream to `peer` through `relay`. Raises OSError or TransportError."""


async def open_stream(
    network: Network, address: Address, source_port: int | None = None
) -> HalfCloseableStream:
    """Open a TCP connection within `CONNECT_S`. Raises OSError, even for a malformed address.

    `source_port` is passed to `Network.open_stream_from`.
    """
    try:
        with trio.fail_after(CONNECT_S):
            if source_port is not None:
                return await network.open_stream_from(source_port, address)
            return await network.open_stream(address)
    except trio.TooSlowError:
        raise TimeoutError(f"no answer within {CONNECT_S:g} s") from None
    except (ValueError, OverflowError, TypeError) as error:  # The host name is malformed.
        raise OSError(f"the address is invalid: {error}") from error


async def connect_to(network: Network, address: Address) -> tuple[HalfCloseableStream, Path]:
    """Open a plain TCP connection, and return it with its route (a `Path`). Raises OSError."""
    stream = await open_stream(network, address)
    return stream, Path(Way.DIALLED, address, local_address(stream)[0])


class AddressBook:
    """The recent addresses of other peers.

    The book never forgets a peer for which the function `held` returns true. It also remembers up
    to `ADDRESSES_KNOWN_MAX` other peers, and prefers the most recently updated ones.
    """

    def __init__(self, held: PeerPredicate = lambda peer: False) -> None:
        self._known: OrderedDict[PeerId, list[Address]] = OrderedDict()
        self._held = held

    def __len__(self) -> int:
        return len(self._known)

    def get(self, peer: PeerId) -> list[Address]:
        return list(self._known.get(peer, ()))

    def learn(self, peer: PeerId, addresses: Iterable[Address]) -> None:
        """Add `addresses` to the front of the peer's list of addresses. Pass the best address
        first.
        """
        merged = list(dict.fromkeys([*addresses, *self._known.get(peer, ())]))
        self._known[peer] = merged[:ADDRESSES_PER_PEER_MAX]
        self._known.move_to_end(peer)
        self.tidy()

    def tidy(self) -> None:
        """Forget the oldest peers that `held` doesn't protect, until at most `ADDRESSES_KNOWN_MAX`
        such peers remain.
        """
        if len(self._known) > ADDRESSES_KNOWN_MAX:
            forgettable = [peer for peer in self._known if not self._held(peer)]
            for peer in forgettable[: max(0, len(forgettable) - ADDRESSES_KNOWN_MAX)]:
                del self._known[peer]

    def learn_from(self, channel: SecureChannel) -> None:
        """Remember the address at which `channel` shows its peer to be, and all that it offers."""
        hello = channel.hello
        offered = map(parse_address, (hello.address, *hello.addresses[:ADDRESSES_OFFERED_MAX]))
        addresses = [likely_address(channel), *offered]
        self.learn(hello.id, [each for each in addresses if each and each[0] not in UNSPECIFIED])


def likely_address(channel: SecureChannel) -> Address | None:
    """Return the best guess of the address at which the peer of `channel` listens.

    If the peer connected to us, the guess is the host that we see, with the port that it names.
    """
    path = channel.path
    advertised = parse_address(channel.hello.address)
    if path.way is Way.DIALLED:
        return path.address
    if advertised is None or path.way is Way.RELAYED:
        return advertised
    return path.address[0], advertised[1]


class Race:
    """Concurrent attempts to connect to one peer, of which at most one completes its handshake.

    `authenticated` is the caller's hook. It gets the peer's hello once the peer has proven its
    identity, and may raise to abort that attempt.
    """

    def __init__(self, nursery: trio.Nursery, authenticated: OnHello) -> None:
        self.channel: SecureChannel | None = None
        self.errors: dict[str, Exception] = {}
        """The failure of each attempt, by a label for users."""
        self.decided = False
        """True once the peer has proven its identity in one attempt."""
        self.handshakes = 0
        """The number of attempts that have a stream, and are running the handshake on it."""
        self.running: list[trio.CancelScope] = []
        """The scopes of the unfinished attempts, and of an unfinished lookup in the DHT."""
        self._nursery = nursery
        self._authenticated = authenticated
        self._ended = trio.Event()

    def start(self, work: Callable[[trio.CancelScope], Awaitable[None]]) -> None:
        """Run `work` in a scope that is cancelled if another attempt wins."""
        scope = trio.CancelScope()
        self.running.append(scope)
        self._nursery.start_soon(self._run, work, scope)

    async def _run(
        self, work: Callable[[trio.CancelScope], Awaitable[None]], scope: trio.CancelScope
    ) -> None:
        with scope:
            await work(scope)
        self.running.remove(scope)
        self._ended.set()

    async def attempt(
        self,
        label: str,
        connect: Connect,
        handshake: Callable[..., Awaitable[tuple[SecureChannel, object]]],
        scope: trio.CancelScope,
    ) -> None:
        """Open a stream with `connect`, run `handshake` on it, and record the outcome."""

        # The handshake calls this after the peer has proven its identity, and before we reveal
        # ours.
        def win(hello: Hello) -> None:
            if self.decided:
                raise HandshakeError("another connection to the peer was faster")
            self._authenticated(hello)
            self.decided = True
            for other in self.running:
                if other is not scope:
                    other.cancel()

        try:
            stream, path = await connect()
            self.handshakes += 1
            try:
                self.channel, _ = await handshake(stream, path=path, authenticated=win)
            finally:
                self.handshakes -= 1
        except (OSError, TransportError) as error:
            self.errors[label] = error

    async def pause(self) -> None:
        """Wait for `STAGGER_S`, or until an attempt ends."""
        with trio.move_on_after(STAGGER_S):
            await self._ended.wait()
        self._ended = trio.Event()


@asynccontextmanager
async def _racing(authenticated: OnHello) -> AsyncIterator[Race]:
    """Run a race. If it is cancelled just as an attempt wins, close the winner's connection."""
    try:
        async with trio.open_nursery() as nursery:
            race = Race(nursery, authenticated)
            yield race
    except BaseException:
        if race.channel is not None:
            await race.channel.aclose()
        raise


@dataclass(eq=False)
class Dialler:
    """Opens secure channels to peers."""

    _network: Network
    _credentials: Credentials
    _locate: Locate
    _book: AddressBook

    async def open(
        self,
        address: Address,
        purpose: str,
        expected: PeerId | None = None,
        authenticated: OnHello = lambda hello: None,
        ticket: bytes = b"",
    ) -> SecureChannel:
        """Connect to one address and run the handshake. Raises OSError or HandshakeError."""
        stream, path = await connect_to(self._network, address)
        channel, _ = await initiate(
            stream,
            self._credentials,
            purpose,
            expected=expected,
            authenticated=authenticated,
            path=path,
            ticket=ticket,
        )
        self._book.learn_from(channel)
        return channel

    async def reach(
        self,
        peer: PeerId,
        purpose: str,
        addresses: Iterable[Address] = (),
        authenticated: OnHello = lambda hello: None,
        *,
        relays: Relays | None = None,
        ticket: bytes = b"",
    ) -> SecureChannel:
        """Connect to `peer` by racing `addresses`, its remembered addresses and `relays`.

        Attempts start `STAGGER_S` apart, in this order of preference:

        1. Each address that has not been tried.
        2. Each relay, once the earlier attempts have had their head start or have all failed.
        3. One lookup in the DHT, after `LOCATE_AFTER_S` or when all else has failed. The addresses
           that it finds go to step 1.

        `purpose` tells the peer what the connection is for, such as "peer" or "blobs". For
        `authenticated`, see `Race`. `ticket` is a token from the peer, by which it recognises a
        connection that it expects. The peer has then just told us its addresses, so no lookup is
        made.

        Raises Refused if the peer declines, and PeerUnreachable if no attempt works.
        """
        handshake = partial(
            initiate, credentials=self._credentials, purpose=purpose, expected=peer, ticket=ticket
        )
        candidates = list(addresses)
        # This holds addresses and the ids of relays.
        tried: set[object] = {*self._own_addresses()}
        began_s = head_start_began_s = trio.current_time()
        may_look_up = not ticket

        async def look_up(scope: trio.CancelScope) -> None:
            candidates.extend(await self._located(peer))

        def next_attempt() -> tuple[str, Connect] | None:
            """Return the label and the opener of the next attempt, or None if none is due."""
            nonlocal head_start_began_s
            for address in (*candidates, *self._book.get(peer)):
                if address not in tried:
                    tried.add(address)
                    return format_address(address), partial(connect_to, self._network, address)
            head_start_s = RELAY_AFTER_BUSY_S if race.handshakes else RELAY_AFTER_S
            if relays and (
                not race.running or trio.current_time() >= head_start_began_s + head_start_s
            ):
                for relay in relays.relays_to(peer):
                    if relay not in tried:
                        tried.add(relay)
                        head_start_began_s = trio.current_time()
                        label = f"through {short_id(relay)}"
                        return label, partial(relays.open_through, relay, peer)
            return None

        async with _racing(authenticated) as race:
            # Each round starts the next address or relay, or else the one lookup in the DHT. The
            # race is lost when nothing is left to start and nothing is running.
            while not race.decided:
                if len(race.errors) + len(race.running) < ATTEMPTS_MAX and (
                    attempt := next_attempt()
                ):
                    race.start(partial(race.attempt, *attempt, handshake))
                elif may_look_up and (
                    not race.running or trio.current_time() >= began_s + LOCATE_AFTER_S
                ):
                    may_look_up = False
                    race.start(look_up)
                elif not race.running:
                    break
                await race.pause()
        if race.channel is None:
            raise _failure(peer, race.errors)
        self._book.learn_from(race.channel)
        return race.channel

    def _own_addresses(self) -> list[Address]:
        """Return the addresses that lead back to us even if a peer has them too, as with Docker.

        Of the addresses in our hello, only those on our own interfaces count. The others are where
        members claim to see us, and a member could hide any peer by claiming to see us at its
        address.
        """
        own_hosts = self._network.own_hosts()
        own_addresses = map(parse_address, self._credentials.describe().addresses)
        return [each for each in own_addresses if each and each[0] in own_hosts]

    async def _located(self, peer: PeerId) -> list[Address]:
        try:
            with trio.move_on_after(LOCATE_S):
                return list(await self._locate(peer))
        except Exception:
            log.exception(
                "looking for the address of peer %s failed. "
                "If this repeats, report it as a bug of peergrid",
                short_id(peer, 10),
            )
        return []


def _failure(peer: PeerId, errors: dict[str, Exception]) -> TransportError:
    """Return the exception for a race that nothing won."""
    version = None
    for error in errors.values():
        if isinstance(error, Refused):
            return error
        if isinstance(error, Incompatible):
            version = error.version
    why = "; ".join(f"{label}: {brief(error)}" for label, error in errors.items())
    return PeerUnreachable(peer, why or "no address is known for it", version)


def first_attempt(error: BaseException) -> BaseException:
    """Unwrap the generic error that trio raises when all connection attempts have failed."""
    cause = error.__cause__
    if isinstance(error, OSError) and error.strerror is None and cause is not None:
        return first_attempt(
            cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause
        )
    return error


def brief(error: BaseException) -> str:
    """Return a short description of `error`, or of its first connection attempt."""
    error = first_attempt(error)
    if isinstance(error, OSError) and error.strerror:
        # trio's own text repeats the address. Errors of name resolution have other numbers.
        is_system = error.errno in errno.errorcode and not isinstance(error, socket.gaierror)
        return (os.strerror(error.errno or 0) if is_system else error.strerror).lower()
    return str(error) or type(error).__name__
