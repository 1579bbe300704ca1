"""Defines contacts, and the data that the DHT keeps about each peer.

A contact is another peer's public key and address. Its id is always computed from the key, so a
peer cannot claim another id.

A `PeerState` includes a round-trip time estimate. `dht.kademlia.rpc` derives its timeouts from
these estimates. `PeerStates` keeps a limited number of states, and evicts the least recently used
one when it is full.
"""

from __future__ import annotations

from dataclasses import dataclass

from kademlia.node import Node as KademliaNode

from dht.address import format_address
from dht.core.bounded import BoundedTable
from dht.core.datagram import NO_TOKEN
from dht.core.identity import PeerId, peer_id, short_id
from dht.network import Address

PEERS_REMEMBERED_MAX = 4_096
"""The maximum number of peers whose state is kept. Each takes about 300 bytes."""
RTT_GAIN = 0.25
"""The weight of a new sample in the moving average `PeerState.beyond_usual_s`."""
USUAL_RTT_S = 0.05
"""The initial estimate of the average round-trip time."""
USUAL_RTT_GAIN = 0.2
"""The weight of a new sample in the average round-trip time over all peers."""
FALL_FACTOR = 3
"""A sample that is below the average has its weight multiplied by this factor.

Estimates therefore fall faster than they rise. That is safe, because a timeout that is too short
only causes one needless retransmission.
"""


class Contact(KademliaNode):  # type: ignore[misc]
    """A peer's public key and address. Two contacts are equal if their keys and addresses are."""

    id: PeerId
    long_id: int

    def __init__(self, key: bytes, address: Address) -> None:
        super().__init__(peer_id(key), address[0], address[1])
        self.key = key

    @property
    def address(self) -> Address:
        return self.ip, self.port

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Contact) and (self.key, self.address) == (other.key, other.address)

    def __hash__(self) -> int:
        return hash(self.key)

    def __repr__(self) -> str:
        return f"Contact({short_id(self.id)} at {format_address(self.address)})"


class Target(KademliaNode):  # type: ignore[misc]
    """The id that a lookup searches for."""


@dataclass
class PeerState:
    """The state that is kept for one peer. Times are monotonic seconds."""

    token: bytes = NO_TOKEN
    """The token that the peer sent us from its address `token_address`. Our requests include the
    token. This proves that we can receive datagrams at our source address.
    """
    token_address: Address | None = None
    tunnel_token: bytes = NO_TOKEN
    """The token for requests that go through the tunnel (see `dht.kademlia.tunnel`)."""
    tunnelled: bool = False
    """True if the peer's last answer came through the tunnel."""
    beyond_usual_s: float = 0.0
    """A moving average of this peer's round-trip time minus `PeerStates.usual_rtt_s`."""
    heard_s: float = float("-inf")
    """The time at which the peer last proved to be alive."""
    misses: int = 0
    """The number of requests that it has left unanswered since then."""
    missed_s: float = float("-inf")
    """The time of the last miss."""
    heard_at: Address | None = None
    """The source address of the peer's last verified datagram."""
    advertised: Address | None = None
    """The address that the peer asked us to use, set only after the peer has answered there."""


class PeerStates(BoundedTable[bytes, PeerState]):
    """The `PeerState` of each recently used peer, by id."""

    def __init__(self) -> None:
        super().__init__(PEERS_REMEMBERED_MAX)
        self.usual_rtt_s = USUAL_RTT_S
        """The average round-trip time over all peers, which is also the estimate for a new peer."""

    def of(self, id_: bytes) -> PeerState:
        """Return a peer's state, creating it if necessary, and mark it as recently used."""
        return self.renew(id_, self.get(id_) or PeerState())

    def sample(self, id_: bytes, rtt_s: float, *, is_exact: bool) -> None:
        """Record a round-trip time to a peer.

        `is_exact` is false if the request was retransmitted. In that case, `rtt_s` is only an upper
        bound. The estimate for this one peer uses only exact samples (Karn's algorithm).

        The overall average uses all samples. On an overloaded machine, every request may time out
        and be retransmitted, so that no sample is exact. Without the inexact samples, the timeout
        could never grow, and retransmissions would keep adding to the overload.
        """
        if is_exact:
            state = self.of(id_)
            state.beyond_usual_s = _smoothed(
                state.beyond_usual_s, rtt_s - self.usual_rtt_s, RTT_GAIN
            )
        self.usual_rtt_s = _smoothed(self.usual_rtt_s, rtt_s, USUAL_RTT_GAIN)

    def rtt_s(self, id_: bytes) -> float:
        """Return the expected round-trip time to a peer.

        It is the overall average, which reflects this machine's load, plus the peer's own offset.
        """
        state = self.get(id_)
        return max(0.0, self.usual_rtt_s + (0.0 if state is None else state.beyond_usual_s))


def _smoothed(average: float, sample: float, gain: float) -> float:
    return average + (gain if sample > average else FALL_FACTOR * gain) * (sample - average)
