"""Rate limits for incoming DHT requests. `dht.kademlia.rpc` applies them before it verifies a
request.

Verifying a signature and signing the answer are most of a request's cost, so the limits must apply
first. At that point, the sender's key is unverified. The only cheap evidence is an address token,
which shows that the sender receives datagrams at its source address (see `dht.core.tokens`).

- Members and strangers (senders with unknown keys) have separate allowances. A flood from strangers
  therefore cannot use up a member's allowance, even if it comes from the member's machine.
- A request may have a member's key, but lack a token or come from a new address. Each key has a
  small allowance for such requests. Beyond that allowance, a request counts as a stranger's
  request.

Each limit below is a pair: (requests per second, burst size).
"""

from __future__ import annotations

from dht.core.rates import Buckets, source_of
from dht.network import Address

MEMBER = (1_000.0, 4_000)
"""The limit for a member at its known address. During one lookup, a member sends this peer one
request, and up to 64 more (`dht.kademlia.crawling.PAGES_MAX`) to fetch further records.
"""
NEWCOMER = (10.0, 50)
"""The limit, per member, for requests that carry the member's key but lack a token or come from a
new address. A member needs only two such requests to confirm a new address.
"""
SOCKET = (20.0, 100)
"""The limit for strangers at one host and port. An exchange of certificates takes 2 to 8
requests.
"""
SOURCE = (200.0, 1_000)
"""The limit for strangers at one IP address. It is high because a whole lab may share that address
and start its machines at once.
"""
STRANGERS = (500.0, 2_000)
"""The combined limit for all strangers that have a token. Strangers without a token share a
separate limit of the same size. Serving either group at its limit takes about 7 % of a core.
"""


class Throttle:
    """The rate limits of one socket. Each method counts a request and returns whether it is
    allowed.

    `now_s` is monotonic time.
    """

    def __init__(self) -> None:
        self._members = Buckets(*MEMBER)
        self._newcomers = Buckets(*NEWCOMER)
        self._sockets = Buckets(*SOCKET)
        self._sources = Buckets(*SOURCE)
        self._strangers = Buckets(*STRANGERS)

    def allows_member(self, key: bytes, has_token: bool, now_s: float) -> bool:
        """Count a request from a member's known address.

        Without a token, the address may be forged, so the small `NEWCOMER` limit applies.
        """
        return (
            self._members.allows(key, now_s)
            if has_token
            else self._newcomers.allows((key, "known"), now_s)
        )

    def allows_newcomer(self, key: bytes, has_token: bool, now_s: float) -> bool:
        """Count a request that has a member's key but does not come from the member's known
        address.
        """
        return self._newcomers.allows((key, has_token), now_s)

    def allows_stranger(self, address: Address, has_token: bool, now_s: float) -> bool:
        """Count a request against three limits: `SOCKET`, `SOURCE` and `STRANGERS`.

        A refused request counts against none of them. A sender that exceeds `SOCKET` therefore
        cannot use up `SOURCE` or `STRANGERS`, which other senders share.
        """
        source = source_of(address[0]), has_token
        shares = ((self._sockets, address), (self._sources, source), (self._strangers, has_token))
        for buckets, name in shares:
            if buckets.wait_s(name, now_s):
                return False
        for buckets, name in shares:
            buckets.take(name, now_s)
        return True
