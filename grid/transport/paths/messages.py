"""The messages about relays and direct paths. Only peers with the feature "paths" get them.

A *circuit* connects two members through a third, the relay. It consists of one TCP connection, or
*leg*, between the relay and each of them. A *ticket* is a random value that matches a new
connection with the request that has arranged it (see `tickets.py`).

A `Request` travels in a `PATH_REQUEST` frame and is answered. A `Note` travels in a `PATH_NOTE`
frame and is not. New fields must be added at the end, with a default.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeAlias

import msgspec

from dht.address import Address, format_address, parse_address
from dht.core.datagram import DATAGRAM_BYTES_MAX
from dht.core.messages import HOST_CHARS_MAX, Host, Port
from grid.protocol.codec import Bytes20, Bytes32, Struct
from grid.transport.limits import LISTED_MAX

TICKET_BYTES: Final = 16
ENDPOINTS_MAX: Final = 4
"""The maximum number of addresses at which one side tries a simultaneous open."""

Ticket: TypeAlias = Annotated[bytes, msgspec.Meta(min_length=TICKET_BYTES, max_length=TICKET_BYTES)]
Endpoint: TypeAlias = tuple[Host, Port]
Endpoints: TypeAlias = Annotated[tuple[Endpoint, ...], msgspec.Meta(max_length=ENDPOINTS_MAX)]
DatagramBytes: TypeAlias = Annotated[bytes, msgspec.Meta(max_length=DATAGRAM_BYTES_MAX)]


def is_endpoint(address: Address) -> bool:
    """Return whether `address` fits into an `Endpoint`, and has a host that could be a real one.

    Addresses come from other members. A peer checks them before it uses them, and before it passes
    them on: one that is too long would make this peer's own message malformed.
    """
    fits = 0 < len(address[0]) <= HOST_CHARS_MAX
    return fits and parse_address(format_address(address)) == address


class OpenCircuit(Struct, tag=1, frozen=True):
    """Asks a relay for a circuit to the member `target`. The answer is empty."""

    ticket: Ticket
    target: Bytes20


class IncomingCircuit(Struct, tag=2, frozen=True):
    """A relay asks the target of a circuit to open its leg. The answer is empty."""

    ticket: Ticket


class GoDirect(Struct, tag=3, frozen=True):
    """Proposes to move this relayed link to a direct path. The answer is `GoingDirect`.

    The sender will connect from `endpoints` in the simultaneous open.
    """

    ticket: Ticket
    endpoints: Endpoints


class GoingDirect(Struct, frozen=True):
    """The answer to `GoDirect`. `spent_s` is the time that it took to prepare this answer."""

    endpoints: Endpoints
    spent_s: Annotated[float, msgspec.Meta(ge=0, le=60)]


class DialBack(Struct, tag=4, frozen=True):
    """Asks the receiver to dial the sender at `port`. The answer is `DialledBack`.

    The request names no host, so that it can't aim the receiver at another machine.
    """

    port: Port


class DialledBack(Struct, frozen=True):
    """The address that was dialled, and the reason for the failure, or "" on success."""

    endpoint: Endpoint
    error: Annotated[str, msgspec.Meta(max_length=200)]


class Neighbours(Struct, tag=5, frozen=True):
    """A change in the set of members to which the sender is connected directly.

    `added` has each member's public key and likely address, and `removed` has ids. If `whole` is
    true, `added` replaces everything that the sender has said before.
    """

    whole: bool
    added: Annotated[tuple[tuple[Bytes32, Endpoint], ...], msgspec.Meta(max_length=LISTED_MAX)]
    removed: Annotated[tuple[Bytes20, ...], msgspec.Meta(max_length=LISTED_MAX)]


class Datagram(Struct, tag=6, frozen=True):
    """A datagram of the DHT for the member `target`, which may be the receiver itself."""

    target: Bytes20
    data: DatagramBytes


class RelayedDatagram(Struct, tag=7, frozen=True):
    """A datagram that the member `origin` has asked the sender to pass on to the receiver."""

    origin: Bytes20
    data: DatagramBytes


Request: TypeAlias = OpenCircuit | IncomingCircuit | GoDirect | DialBack
Note: TypeAlias = Neighbours | Datagram | RelayedDatagram
