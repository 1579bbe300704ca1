"""Exchanges certificates with a peer before any request. This exchange is an introduction.

A DHT node answers only members of its grid, so each side must first verify the other's certificate
chain. `dht.kademlia.protocol` starts an introduction when either side does not know the other.

- If the other peer has not yet answered at its address, we begin with one small datagram, the
  probe. Without the probe, a member could report a false address and make this peer send large
  datagrams to a third party.
- A chain is sent root first, a few certificates in each datagram, so that the receiver can verify
  each certificate on arrival.
- Concurrent tasks that need the same peer share one introduction.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

from dht.core.callbacks import Clock
from dht.core.codec import CodecError, decode, encode
from dht.core.datagram import Kind
from dht.core.membership import Certificate, Chain, Membership, MembershipError
from dht.core.messages import CERTIFICATES_MAX, Hello, Welcome
from dht.core.trust import Trust
from dht.kademlia.contact import Contact
from dht.kademlia.rpc import Rpc, Unanswered
from dht.kademlia.storage import Storage


@dataclass
class _Introduction:
    over: trio.Event = field(default_factory=trio.Event)
    failed: bool = False


@dataclass(eq=False)
class Introductions:
    """Finds members' chains, and fetches the missing ones. `clock` returns the Unix time."""

    membership: Membership
    trust: Trust
    rpc: Rpc
    storage: Storage
    clock: Clock

    def __post_init__(self) -> None:
        self._going_on: dict[bytes, _Introduction] = {}

    def is_member(self, key: bytes) -> bool:
        """Return whether this peer has learned a certificate of `key` that is still valid."""
        return self.trust.member(key, self.clock()) is not None

    def chain_of(self, key: bytes) -> Chain | None:
        """Return the valid certificate chain of `key`, or None if there is none.

        The key may belong to a peer, or to the issuer of a DHT record that this node stores.
        """
        now_s = self.clock()
        chain = self.trust.chain(key, now_s)
        if chain is None and (chain := self.storage.chain_of(key)) is not None:
            try:
                self.membership.check(chain, now_s)
            except MembershipError:
                return None
        return chain

    async def introduce(self, contact: Contact) -> None:
        """Exchange certificates with a contact.

        Raises `Unanswered` unless each side accepts the other as a member.
        """
        while (concurrent := self._going_on.get(contact.id)) is not None:
            await concurrent.over.wait()
            if concurrent.failed:
                raise Unanswered("a concurrent introduction to the same peer has just failed")
            if self.is_member(contact.key):
                return
        introduction = self._going_on[contact.id] = _Introduction()
        try:
            if not self.rpc.has_token(contact):
                # Confirm the address with a small datagram before sending certificates to it.
                await self.rpc.confirm(contact)
            await self.push(contact, self.membership.chain)
            await self.pull(contact, contact.key)
        except Unanswered:
            introduction.failed = True
            raise
        finally:
            del self._going_on[contact.id]
            introduction.over.set()

    async def push(self, contact: Contact, chain: Sequence[Certificate]) -> None:
        """Send `chain` to a contact.

        Raises `Unanswered` unless the contact accepts this peer as a member.
        """
        for start in range(0, len(chain), CERTIFICATES_MAX):
            hello = Hello(tuple(chain[start : start + CERTIFICATES_MAX]), contact.key)
            packet = await self.rpc.ask(contact, Kind.HELLO, encode(hello))
            if packet.kind == Kind.ANSWER and start == 0:
                self._learn(packet.body)
        if packet.kind != Kind.ANSWER:
            raise Unanswered("the remote peer does not accept this peer as a member")

    def _learn(self, body: bytes) -> int:
        """Store the certificates in a `Welcome` and return the full length of their chain.

        Raises `Unanswered` if the message or a certificate is invalid.
        """
        try:
            welcome = decode(body, Welcome)
            self.trust.learn(welcome.certificates, self.clock())
        except (CodecError, MembershipError) as error:
            self.rpc.counters["bad_certificate"] += 1
            raise Unanswered(f"the peer did not prove that it is a member: {error}") from None
        return welcome.length

    async def pull(self, contact: Contact, key: bytes) -> None:
        """Fetch the chain of `key` from a contact, unless the chain is already known.

        Raises `Unanswered` if the contact doesn't supply a valid chain.
        """
        offset = 0
        while not self.is_member(key):
            packet = await self.rpc.ask(contact, Kind.HELLO, encode(Hello((), key, offset)))
            if packet.kind != Kind.ANSWER:
                raise Unanswered("the remote peer does not accept this peer as a member")
            offset += CERTIFICATES_MAX
            if self._learn(packet.body) <= offset and not self.is_member(key):
                raise Unanswered("the peer sent no valid certificate chain for the requested key")
