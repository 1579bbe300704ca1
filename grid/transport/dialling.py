"""Opens encrypted connections to other peers for `grid.transport.mesh`.

A peer is identified by its id and can have several addresses, which change over time. `AddressBook`
remembers the recent ones. `Dialler` tries them in turn, each with a timeout, and then looks the
peer up in the DHT.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Iterable, Sequence

import trio
from trio.abc import HalfCloseableStream

from dht.address import UNSPECIFIED, format_address, parse_address
from dht.core.identity import PeerId
from dht.network import Address, Network
from grid.transport.channel import SecureChannel, initiate
from grid.transport.errors import HandshakeError, PeerUnreachable, Refused, VersionMismatch
from grid.transport.hello import Credentials, Hello
from grid.transport.limits import ADDRESSES_KNOWN_MAX, CONNECT_S

log = logging.getLogger(__name__)

ADDRESSES_PER_PEER_MAX = 4
"""The maximum number of addresses remembered for one peer. Each dead address can delay a dial by
`CONNECT_S`.
"""
LOCATE_S = 5.0
"""The timeout for looking up a peer's address in the DHT."""

Locate = Callable[[PeerId], Awaitable[Sequence[Address]]]


async def open_stream(network: Network, address: Address) -> HalfCloseableStream:
    """Open a TCP connection within `CONNECT_S`. Raises OSError, even for a malformed address."""
    try:
        with trio.fail_after(CONNECT_S):
            return await network.open_stream(address)
    except trio.TooSlowError:
        raise TimeoutError(f"no answer within {CONNECT_S:g} s") from None
    except (ValueError, OverflowError, TypeError) as error:  # The host name is malformed.
        raise OSError(f"the address is invalid: {error}") from error


class AddressBook:
    """The recent addresses of other peers.

    The book never forgets a peer for which the function `held` returns true. It also remembers up
    to `ADDRESSES_KNOWN_MAX` other peers, and prefers the most recently updated ones.
    """

    def __init__(self, held: Callable[[PeerId], bool] = lambda peer: False) -> None:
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
            spare = [peer for peer in self._known if not self._held(peer)]
            for peer in spare[: max(0, len(spare) - ADDRESSES_KNOWN_MAX)]:
                del self._known[peer]

    def learn_from(self, hello: Hello, remote: Address, *, dialled: bool) -> None:
        """Remember the addresses that a handshake with the peer at `remote` has revealed.

        These addresses are:

        - `remote` itself, if we dialled it.
        - The address that the peer advertises in `hello`.
        - The host of `remote`, combined with the advertised port.
        """
        found = [remote] if dialled else []
        named = parse_address(hello.address)
        if named is not None:
            if named[0] not in UNSPECIFIED:
                found.append(named)
            found.append((remote[0], named[1]))
        self.learn(hello.id, found)


class Dialler:
    """Opens secure channels to peers."""

    def __init__(
        self, network: Network, credentials: Credentials, locate: Locate, book: AddressBook
    ) -> None:
        self._network = network
        self._credentials = credentials
        self._locate = locate
        self._book = book

    async def open(
        self,
        address: Address,
        purpose: str,
        expected: PeerId | None = None,
        authenticated: Callable[[Hello], None] = lambda hello: None,
    ) -> SecureChannel:
        """Connect to one address and run the handshake. Raises OSError or HandshakeError."""
        stream = await open_stream(self._network, address)
        channel, _ = await initiate(
            stream, self._credentials, purpose, expected=expected, authenticated=authenticated
        )
        self._book.learn_from(channel.hello, address, dialled=True)
        return channel

    async def reach(
        self,
        peer: PeerId,
        purpose: str,
        addresses: Iterable[Address] = (),
        authenticated: Callable[[Hello], None] = lambda hello: None,
    ) -> SecureChannel:
        """Connect to `peer`, trying `addresses`, then its remembered addresses, then a lookup.

        Raises Refused if the peer declines, and PeerUnreachable if no address works.
        """
        tried: dict[Address, str] = {}
        protocol = None
        for located in (False, True):
            for address in (
                await self._located(peer) if located else [*addresses, *self._book.get(peer)]
            ):
                if address in tried:
                    continue
                try:
                    return await self.open(address, purpose, peer, authenticated)
                except Refused:
                    raise
                except (OSError, HandshakeError) as error:
                    tried[address] = f"{format_address(address)}: {brief(error)}"
                    protocol = error.theirs if isinstance(error, VersionMismatch) else protocol
        # The full message is "peer ID can't be reached: REASONS".
        raise PeerUnreachable(
            peer, "; ".join(tried.values()) or "no address is known for it", protocol
        )

    async def _located(self, peer: PeerId) -> list[Address]:
        try:
            with trio.move_on_after(LOCATE_S):
                return list(await self._locate(peer))
        except Exception:
            log.exception("looking for the address of peer %s failed", peer.hex()[:10])
        return []


def brief(error: BaseException) -> str:
    """Return a short description of `error`.

    trio raises a generic error when all connection attempts fail. In that case, describe the first
    attempt's error.
    """
    cause = error.__cause__
    if isinstance(error, OSError) and error.strerror is None and cause is not None:
        return brief(cause.exceptions[0] if isinstance(cause, BaseExceptionGroup) else cause)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__
