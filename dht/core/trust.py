"""A cache of other members' verified certificate chains, indexed by public key.

A chain proves that a key belongs to a member. It leads from the grid's root key, through the
member's successive inviters, to that key. A DHT datagram is too small to carry its sender's
chain. Peers therefore exchange certificates once, and the DHT then looks up the sender of each
datagram in this cache.

- A chain is stored only after it has been verified from the root. Certificates can arrive a few at
  a time, and each is verified once.
- Expiry and revocation are checked for the whole chain on every use.
- The cache is bounded and evicts the least recently used chain, so other peers cannot fill this
  peer's memory with certificates.
"""

from __future__ import annotations

from collections.abc import Iterable

from dht.core.bounded import BoundedTable
from dht.core.membership import (
    CHAIN_LENGTH_MAX,
    Certificate,
    Chain,
    Membership,
    MembershipError,
    verify_link,
)

KEYS_MAX = 4_096
"""The number of chains that the cache holds. Each takes about 200 B, as chains share prefixes."""
FORMER_MAX = 256
"""The maximum number of chains that are kept for revoked or expired keys. Such a key may have
signed the certificate of a member that is still valid. The key's chain is needed to verify that
certificate. These chains are kept in a separate cache, because their keys must not count as
members.
"""


class Trust:
    """The cache of verified chains. This peer's own chain is always available."""

    def __init__(self, membership: Membership, keys_max: int = KEYS_MAX) -> None:
        self._membership = membership
        self._chains = BoundedTable[bytes, Chain](keys_max)
        self._former = BoundedTable[bytes, Chain](FORMER_MAX)

    def __contains__(self, key: bytes) -> bool:
        """Return whether `key` was a member when it was last checked."""
        return key in self._chains

    def chain(self, key: bytes, now_s: float) -> Chain | None:
        """Return the chain of `key` if it is known and valid at the Unix time `now_s`, or None."""
        if key == self._membership.identity.public:
            return self._membership.chain
        chain = self._chains.get(key)
        if chain is None:
            return None
        if not self._membership.amendments.holds(chain, now_s):
            del self._chains[key]
            return None
        self._chains.move_to_end(key)
        return chain

    def member(self, key: bytes, now_s: float) -> Certificate | None:
        """Return the certificate of `key`, or None if `key` is not known to be a member."""
        chain = self.chain(key, now_s)
        return None if chain is None else chain[-1]

    def learn(self, certificates: Iterable[Certificate], now_s: float) -> None:
        """Verify and store `certificates`, which must be ordered root first.

        Each must be signed by the root or by a key whose chain is already known. Raises
        `MembershipError` at the first invalid certificate, and keeps the ones before it.
        """
        for certificate in certificates:
            cached_chain = self.chain(certificate.key, now_s)
            if cached_chain is not None and cached_chain[-1] == certificate:
                continue
            prefix: Chain = ()
            if certificate.issuer != self._membership.grid:
                issuer_chain = self.chain(certificate.issuer, now_s) or self._former.get(
                    certificate.issuer
                )
                if issuer_chain is None:
                    raise MembershipError("a certificate in the chain is missing")
                prefix = issuer_chain
            if len(prefix) >= CHAIN_LENGTH_MAX:
                raise MembershipError(f"the chain has more than {CHAIN_LENGTH_MAX} certificates")
            parent = prefix[-1] if prefix else None
            verify_link(self._membership.grid, parent, certificate)
            self._keep((*prefix, certificate), now_s)

    def _keep(self, chain: Chain, now_s: float) -> None:
        key = chain[-1].key
        amendments = self._membership.amendments
        cached_chain = self.chain(key, now_s)
        if cached_chain is not None and self._rank(cached_chain) >= self._rank(chain):
            return
        (self._chains if amendments.holds(chain, now_s) else self._former).renew(key, chain)

    def _rank(self, chain: Chain) -> tuple[int, float, int]:
        """Return a sort key for choosing between two chains for one member. The chain with the
        greater sort key is kept.

        Any inviter can sign a certificate that gives another member's key fewer roles. That
        certificate must not displace the real one, so roles are compared first.
        """
        return chain[-1].roles, self._membership.amendments.expiry_s(chain), -len(chain)
