"""Which requests get their signature checked. That and a signed answer are most of a datagram's
cost.

Rules this file keeps:

- nothing is verified yet, so a sender is what it can show for the price of a hash: an address
  token;
- members and strangers draw on different buckets: no flood of strangers takes a member's share,
  even if it comes from the member's own machine;
- whoever only names a member's key gets a small share for that key, and then that of a stranger.
"""

from __future__ import annotations

from dht.core.rates import Buckets, source_of
from dht.network import Address

MEMBER = (1_000.0, 4_000)
"""Requests a second, and at once, of a member at its address: a lookup asks it one to 65 times."""
NEWCOMER = (10.0, 50)
"""In the name of one member from any other address: two get it into the table."""
SOCKET = (20.0, 100)
"""Of strangers, from one port: an introduction takes two to eight."""
SOURCE = (200.0, 1_000)
"""From one machine, or a lab behind one address that starts all at once."""
STRANGERS = (500.0, 2_000)
"""From all who have proven their address, and as many from all who haven't: 7 % of a core each."""


class Throttle:
    """The buckets of one socket. `now_s` is monotonic."""

    def __init__(self) -> None:
        self._members = Buckets(*MEMBER)
        self._newcomers = Buckets(*NEWCOMER)
        self._sockets = Buckets(*SOCKET)
        self._sources = Buckets(*SOURCE)
        self._strangers = Buckets(*STRANGERS)

    def allows_member(self, key: bytes, has_token: bool, now_s: float) -> bool:
        """Count a request from where this member was last heard. Without a token it may be
        spoofed.
        """
        return (
            self._members.allows(key, now_s)
            if has_token
            else self._newcomers.allows((key, "known"), now_s)
        )

    def allows_newcomer(self, key: bytes, has_token: bool, now_s: float) -> bool:
        """Count a request with a member's key from another address."""
        return self._newcomers.allows((key, has_token), now_s)

    def allows_stranger(self, address: Address, has_token: bool, now_s: float) -> bool:
        """Count any other request. One that is refused takes no token, so one port can't empty the
        rest.
        """
        source = source_of(address[0]), has_token
        shares = ((self._sockets, address), (self._sources, source), (self._strangers, has_token))
        for buckets, name in shares:
            if buckets.wait_s(name, now_s):
                return False
        for buckets, name in shares:
            buckets.take(name, now_s)
        return True
