"""Token buckets that limit how often a sender may make requests. `now_s` is monotonic time."""

from __future__ import annotations

import ipaddress
from collections.abc import Hashable
from functools import lru_cache

from dht.core.bounded import BoundedTable

BUCKETS_MAX = 4_096
"""The maximum number of buckets in one `Buckets` object. Each takes about 200 bytes.

Beyond this number, the least recently used bucket is forgotten, and its sender starts again with a
full bucket. Callers therefore also need an overall limit that covers all senders together.
"""


class Buckets:
    """A set of token buckets, by name. Each holds up to `burst` tokens and gains `per_s` a second.

    Instead of a token count, each bucket stores the time at which it will be full again.
    """

    def __init__(self, per_s: float, burst: int) -> None:
        self._token_s = 1 / per_s
        # A bucket has a token left if it will be full again within this time.
        self._burst_s = (burst - 1) / per_s
        self._full_at_s = BoundedTable[Hashable, float](BUCKETS_MAX)

    def __len__(self) -> int:
        return len(self._full_at_s)

    def wait_s(self, name: Hashable, now_s: float) -> float:
        """Return the seconds until the bucket `name` has a token, or 0 if it has one already."""
        return max(0.0, self._full_at_s.get(name, now_s) - now_s - self._burst_s)

    def take(self, name: Hashable, now_s: float, tokens: int = 1) -> None:
        """Remove `tokens` from a bucket, even if it goes into debt. A negative number adds some."""
        self._full_at_s[name] = (
            max(self._full_at_s.pop(name, now_s), now_s) + tokens * self._token_s
        )

    def allows(self, name: Hashable, now_s: float) -> bool:
        """Take a token and return True, or return False if the bucket is empty."""
        if self.wait_s(name, now_s):
            return False
        self.take(name, now_s)
        return True


@lru_cache(maxsize=BUCKETS_MAX)
def source_of(host: str) -> str:
    """Return the name under which `host` is rate-limited.

    The name is the IPv4 address, or the /64 prefix of an IPv6 address, because a single IPv6
    machine can use every address in its prefix.
    """
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:  # A host that this peer has dialled is spelled as another member chose.
        return host
    return str(address.ipv4_mapped or address.packed[:8].hex())
