"""Token buckets by name: how much of this peer's time a source may take. `now_s` is monotonic."""

from __future__ import annotations

import ipaddress
from collections import OrderedDict
from collections.abc import Hashable
from functools import lru_cache

BUCKETS_MAX = 4_096
"""Of one kind, 200 B each. One that is forgotten is full again, so a limit for all belongs beside
them.
"""


class Buckets:
    """Each holds up to `burst` tokens and gains `per_s` a second."""

    def __init__(self, per_s: float, burst: int) -> None:
        self._token_s = 1 / per_s
        self._burst_s = (burst - 1) / per_s
        self._full_at_s: OrderedDict[Hashable, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._full_at_s)

    def wait_s(self, name: Hashable, now_s: float) -> float:
        """Return how long it takes until this bucket has a token; 0 if it has one."""
        return max(0.0, self._full_at_s.get(name, now_s) - now_s - self._burst_s)

    def take(self, name: Hashable, now_s: float, tokens: int = 1) -> None:
        """Take tokens, on credit if there are none. A negative number gives them back."""
        self._full_at_s[name] = (
            max(self._full_at_s.pop(name, now_s), now_s) + tokens * self._token_s
        )
        if len(self._full_at_s) > BUCKETS_MAX:
            self._full_at_s.popitem(last=False)

    def allows(self, name: Hashable, now_s: float) -> bool:
        """Take a token if there is one."""
        if self.wait_s(name, now_s):
            return False
        self.take(name, now_s)
        return True


@lru_cache(maxsize=BUCKETS_MAX)
def source_of(host: str) -> str:
    """Return what counts as one sender: an IPv4 address, or the /64 that an IPv6 machine has to
    itself.
    """
    if ":" not in host:
        return host
    address = ipaddress.IPv6Address(host)
    return str(address.ipv4_mapped or address.packed[:8].hex())
