"""Requests and answers over signed UDP datagrams, with retransmission.

`Rpc` serves a DHT node's socket. It matches answers to this peer's requests, and passes other
peers' requests to the handler in `dht.kademlia.protocol`.

- No input can stop the receive loop. A datagram that is malformed, addressed to another peer or
  wrongly signed is counted and dropped.
- Rate limits apply before a request's signature is verified (see `dht.kademlia.throttle`).
- Source addresses can be forged. An attacker could use that to direct large answers at a victim. A
  sender must therefore prove its address by echoing an address token that was sent there (see
  `dht.core.tokens`). Until then, an answer is never larger than the request.
- A request is sent up to three times with the same message id. A cancelled request leaves no state.
- A request that gets no answer by UDP is repeated over TCP as well, through the *tunnel* (see
  `dht.kademlia.tunnel`). An answer goes back the way that its request came.
- Timeouts follow the measured round-trip times, including those of late answers, so overload does
  not cause ever more retransmissions.
- The number of outgoing requests is bounded. Incoming requests can't pile up either, because the
  handler is synchronous and starts no task.
- A repeated request is answered again, because the first answer may have been lost. An attacker
  could have recorded and resent the request, so it does not prove that its sender is alive.

The first request from A to B takes two round trips:

1. A sends the request without a token. B answers `RETRY`, with a token for A's address.
2. A repeats the request with the token. B's handler answers `ANSWER`, or `WHO` if it needs A's
   certificates first.

These three are the only kinds of answer, and `kind >= Kind.ANSWER` tests for them. A `PROBE` asks
who is at an address. It always gets `RETRY`, which is enough because that shows the signer's key.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from dht.address import format_address
from dht.core.bounded import BoundedTable
from dht.core.codec import CodecError
from dht.core.datagram import (
    ANYBODY,
    ID_LENGTH,
    NO_TOKEN,
    Envelope,
    Kind,
    OtherVersion,
    Packet,
    check_signature,
    seal,
)
from dht.core.datagram import parse as parse_datagram
from dht.core.identity import BadSignature, PeerId, peer_id
from dht.core.membership import Membership
from dht.core.tokens import Tokens
from dht.core.trust import Trust
from dht.kademlia.contact import Contact, PeerStates
from dht.kademlia.throttle import Throttle
from dht.kademlia.tunnel import TUNNEL, Tunnel, Tunnelled
from dht.network import Address, DatagramSocket
from dht.supervision import log_fault

WAITS_S = (0.15, 0.2, 0.35)
"""The minimum timeout after each transmission. A request fails after 0.7 s at the earliest."""
RTTS_PER_WAIT = 2.0
"""The first timeout is at least this many round-trip times. If that is longer than `WAITS_S[0]`,
all timeouts in `WAITS_S` are multiplied by the same factor.
"""
RTT_S_MAX = 2.0
"""Round-trip samples are capped, so that delayed answers cannot inflate timeouts without limit."""
LATE_S = 0.1
"""If a timeout fires this many seconds late, this process was busy or suspended. The answer may
already be in the socket's buffer, so the wait is repeated once.
"""
RETRIES_MAX = 2
"""The maximum number of times that one request is repeated with a new address token. The receiver
asks for each repetition. A well-behaved receiver stays within this limit.
"""
REQUESTS_MAX = 512
"""The maximum number of outgoing requests in flight. Further callers wait."""
GIVEN_UP_MAX = 256
"""The maximum number of failed requests to remember. A late answer to a remembered request still
gives a round-trip sample.
"""
SEEN_MAX = 8_192
"""The maximum number of message ids that are remembered to detect replayed requests. Only recent
ids are needed. An old request is rejected anyway, because its address token expires within two
minutes (twice `dht.core.tokens.SLOT_S`).
"""


class Unanswered(Exception):
    """The peer did not answer, or its answer was not a valid answer from a member of this grid."""


class Dropped(Exception):
    """The datagram is discarded. The argument names the counter that is incremented."""


@dataclass
class _Pending:
    """An outgoing request that waits for its answer."""

    key: bytes | None  # The public key that must sign the answer, or None if any may.
    answered: trio.Event = field(default_factory=trio.Event)
    answer: tuple[Contact, Packet] | None = None
    tunnelled: bool = False  # True if the answer came through the tunnel.
    sent_s: float = 0.0  # The time of the first transmission since the last answer.
    sendings: int = 0  # The number of transmissions since the last answer.


Handler = Callable[[Contact, Kind, Packet], tuple[Kind, bytes] | None]
"""A function that answers a request. The request's signature and address are already verified. The
function returns the answer's kind and body, or None to send no answer.
"""


@dataclass(eq=False)
class Rpc:
    """Sends and receives the requests of one peer over `socket`."""

    _membership: Membership
    _socket: DatagramSocket
    tunnel: Tunnel
    _rng: random.Random
    _handler: Handler
    _trust: Trust
    """The keys that were members when they were last checked. They only select a rate limit."""

    def __post_init__(self) -> None:
        self._tokens = Tokens(self._rng)
        # The open requests, and those that have recently failed, by message id.
        self._pending: dict[bytes, _Pending] = {}
        self._failed_requests = BoundedTable[bytes, _Pending](GIVEN_UP_MAX)
        # The (sender's key, message id) of recent incoming requests.
        self._seen = BoundedTable[tuple[bytes, bytes], None](SEEN_MAX)
        self._slots = trio.Semaphore(REQUESTS_MAX)
        self._throttle = Throttle()
        self.states = PeerStates()
        """The state of each recent peer. `heard_at` is the source of its last verified datagram,
        and `tunnelled` is true if its last answer came through the tunnel. `token` is the address
        token that it gave us from `token_address`, and `tunnel_token` the one for the tunnel.
        """
        self.counters: Counter[str] = Counter()

    async def serve(self) -> None:
        """Receive until cancelled."""
        while True:
            data, address = await self._socket.receive_from()
            if (answer := self.receive(data, address)) is not None:
                await self._send(answer, address)

    def receive(
        self, data: bytes, address: Address, tunnelled: Tunnelled | None = None
    ) -> bytes | None:
        """Handle one datagram, and return the datagram to send back, if any.

        A datagram from the tunnel has the address `TUNNEL`, and `tunnelled` describes its origin.
        """
        self.counters["received"] += 1
        try:
            return self._receive(data, address, tunnelled)
        except Dropped as dropped:
            self.counters[str(dropped)] += 1
        # A bug in handling one datagram must not disconnect this peer from the grid.
        except Exception as error:
            self.counters["failed"] += 1
            log_fault(f"a datagram from {address[0]}", error)
        return None

    async def _send(self, datagram: bytes, address: Address) -> None:
        self.counters["sent"] += 1
        await self._socket.send_to(datagram, address)

    def _receive(self, data: bytes, address: Address, tunnelled: Tunnelled | None) -> bytes | None:
        """Do the work of `receive`. Raises `Dropped`. The cheap checks precede the signature's."""
        try:
            envelope = parse_datagram(data)
            kind = Kind(envelope.packet.kind)
        except OtherVersion:
            raise Dropped("other_version") from None
        except (CodecError, ValueError):
            raise Dropped("malformed") from None
        me = self._membership.identity
        if envelope.key == me.public:
            raise Dropped("own")
        if envelope.packet.to != (ANYBODY if kind is Kind.PROBE else me.id):
            raise Dropped("misdirected")
        if tunnelled is not None and tunnelled.sender != peer_id(envelope.key):
            raise Dropped("wrong_key")
        if kind >= Kind.ANSWER:
            self._receive_answer(envelope, address)
            return None
        token = envelope.packet.token
        now_s = trio.current_time()
        has_token = token != NO_TOKEN and self._tokens.check(token, envelope.key, address, now_s)
        # Strangers are limited by source address, which a tunnelled datagram lacks. The id of its
        # carrier, the member that handed it to us, stands in for the host.
        throttled_address = address if tunnelled is None else (tunnelled.carrier.hex(), 0)
        if not self._is_within_rate_limit(envelope.key, throttled_address, has_token, now_s):
            raise Dropped("throttled")
        try:
            check_signature(self._membership.grid, envelope)
        except BadSignature:
            raise Dropped("bad_signature") from None
        sender_address = address if tunnelled is None else self._address_of(tunnelled)
        answer = self._answer(kind, envelope, sender_address, has_token)
        if answer is None:
            return None
        answer_kind, body = answer
        requester = Contact(envelope.key, address)
        datagram = self._signed(answer_kind, envelope.packet.id, requester, body, address)
        # `RETRY` and `WHO` go to unproven addresses and to non-members, so they must not amplify
        # traffic.
        if answer_kind is not Kind.ANSWER and len(datagram) > len(data):
            raise Dropped("short_request")
        return datagram

    def _address_of(self, tunnelled: Tunnelled) -> Address:
        """Return the address to record for the sender of a tunnelled request. An address that
        answers by UDP is better than the transport's guess.
        """
        state = self.states.get(tunnelled.sender)
        if state is None or state.tunnelled or state.heard_at is None:
            return tunnelled.address
        return state.heard_at

    def _is_within_rate_limit(
        self, key: bytes, address: Address, has_token: bool, now_s: float
    ) -> bool:
        """Count a request against its sender's rate limit, and return whether it is allowed.

        The signature is not verified yet, so anybody could have put a member's key into the
        request. The member's large allowance therefore applies only at its known address. From
        elsewhere, the key has the small allowance of a "newcomer". A request that exceeds its
        allowance, or has an unknown key, counts as a stranger's.
        """
        if key in self._trust:
            state = self.states.get(peer_id(key))
            # Port 0 marks the tunnel. It has no source address to compare, so the token decides.
            is_tunnelled = address[1] == TUNNEL[1]
            is_at_known_address = has_token if is_tunnelled else state and state.heard_at == address
            throttle = self._throttle
            allows = throttle.allows_member if is_at_known_address else throttle.allows_newcomer
            if allows(key, has_token, now_s):
                return True
        return self._throttle.allows_stranger(address, has_token, now_s)

    def _answer(
        self, kind: Kind, envelope: Envelope, address: Address, has_token: bool
    ) -> tuple[Kind, bytes] | None:
        if kind is Kind.PROBE:
            return Kind.RETRY, b""
        if not has_token:
            self.counters["no_token"] += 1
            # The sender of a `BYE` is shutting down, and would not repeat it.
            return None if kind is Kind.BYE else (Kind.RETRY, b"")
        try:
            return self._handler(Contact(envelope.key, address), kind, envelope.packet)
        except CodecError:
            raise Dropped("malformed") from None

    def is_repeated(self, sender: Contact, packet: Packet) -> bool:
        """Record a member's request, and return whether the same request has arrived before."""
        name = (sender.key, packet.id)
        if name in self._seen:
            self.counters["repeated"] += 1
            return True
        self._seen[name] = None
        return False

    def _receive_answer(self, envelope: Envelope, address: Address) -> None:
        """Hand an answer to the request that waits for it. Raises `Dropped`.

        A late answer, whose request has already failed, only gives a round-trip sample.
        """
        id_ = envelope.packet.id
        sender = Contact(envelope.key, address)
        pending = self._pending.get(id_)
        is_late = False
        if pending is None:
            pending = self._failed_requests.get(id_)
            is_late = True
        if pending is None or pending.answer is not None:
            raise Dropped("unasked")
        if pending.key is not None and pending.key != envelope.key:
            raise Dropped("wrong_key")
        try:
            check_signature(self._membership.grid, envelope)
        except BadSignature:
            # If the request has already timed out, stop watching for a late answer to it. Otherwise
            # an eavesdropper that knows its id could make this peer verify forged answers
            # indefinitely.
            self._failed_requests.pop(id_, None)
            raise Dropped("bad_signature") from None
        pending.answer, pending.tunnelled = (sender, envelope.packet), address == TUNNEL
        pending.answered.set()
        if is_late:
            del self._failed_requests[id_]
            self.counters["late"] += 1
            self._sample(sender, pending)

    def _signed(
        self, kind: Kind, id_: bytes, to: Contact | None, body: bytes, address: Address
    ) -> bytes:
        """Return a signed datagram for `to`.

        An answer carries a fresh address token. A request echoes the token that `to` gave us on the
        same path, if there is one.
        """
        if to is None or kind is Kind.PROBE:
            receiver = ANYBODY
            token = NO_TOKEN
        elif kind >= Kind.ANSWER:
            receiver = to.id
            token = self._tokens.give(to.key, address, trio.current_time())
        elif address == TUNNEL:
            receiver = to.id
            token = self.states.of(to.id).tunnel_token
        else:
            state = self.states.of(to.id)
            receiver = to.id
            token = state.token if state.token_address == address else NO_TOKEN
        packet = Packet(int(kind), id_, receiver, token, body)
        return seal(self._membership.grid, self._membership.identity, packet)

    def has_token(self, contact: Contact) -> bool:
        """Return whether the contact has given this peer an address token, even an expired one."""
        state = self.states.get(contact.id)
        return state is not None and (state.tunnelled or state.token_address == contact.address)

    def is_tunnelled(self, peer: PeerId) -> bool:
        """Return whether the last answer from `peer` came through the tunnel."""
        state = self.states.get(peer)
        return state is not None and state.tunnelled

    async def probe(self, address: Address) -> Contact:
        """Return the peer at `address`, without checking its membership. Raises `Unanswered`.

        The contact has the IP address from which the answer came, even if `address` has a host
        name.
        """
        contact, packet = await self._exchange(None, address, Kind.PROBE, b"")
        self._keep_token(contact, packet)
        return contact

    async def identify(self, address: Address) -> Contact:
        """Return the peer at `address`, by UDP or else through the tunnel. Raises `Unanswered`."""
        try:
            return await self.probe(address)
        except Unanswered:
            if (key := await self.tunnel.greet(address)) is None:
                raise
            return Contact(key, address)

    async def confirm(self, contact: Contact) -> None:
        """Check with one small datagram that `contact` is there. Raises `Unanswered`."""
        await self._exchange(contact, contact.address, Kind.PROBE, b"")

    async def ask(self, contact: Contact, kind: Kind, body: bytes) -> Packet:
        """Send a request and return the answer. Raises `Unanswered`.

        The answer's kind is `ANSWER`, or `WHO` if the contact doesn't know this peer as a member.
        """
        _, packet = await self._exchange(contact, contact.address, kind, body)
        return packet

    async def tell(self, contact: Contact, kind: Kind) -> None:
        """Send a datagram once, without waiting for an answer."""
        id_ = self._rng.randbytes(ID_LENGTH)
        # The tunnel picks its route by the number of the attempt, which is 0 here.
        if self.is_tunnelled(contact.id):
            self.tunnel.send(contact.id, self._signed(kind, id_, contact, b"", TUNNEL), 0)
        await self._send(self._signed(kind, id_, contact, b"", contact.address), contact.address)

    def _keep_token(self, contact: Contact, packet: Packet, tunnelled: bool = False) -> None:
        state = self.states.of(contact.id)
        state.tunnelled = tunnelled
        if tunnelled:
            state.tunnel_token = packet.token
        else:
            state.token, state.token_address = packet.token, contact.address

    async def _exchange(
        self, contact: Contact | None, address: Address, kind: Kind, body: bytes
    ) -> tuple[Contact, Packet]:
        async with self._slots:
            id_ = self._rng.randbytes(ID_LENGTH)
            pending = self._pending[id_] = _Pending(None if contact is None else contact.key)
            try:
                return await self._send_until_answered(pending, id_, contact, address, kind, body)
            finally:
                del self._pending[id_]

    async def _send_until_answered(
        self,
        pending: _Pending,
        id_: bytes,
        contact: Contact | None,
        address: Address,
        kind: Kind,
        body: bytes,
    ) -> tuple[Contact, Packet]:
        """Transmit a request until it is answered, and return the sender and the answer.

        The first transmission uses UDP, and also the tunnel if the contact last answered that way.
        After a timeout, both are used. A `RETRY` answer brings a new address token, with which the
        request is repeated at once. `contact` is None for a probe of an unknown address, which uses
        only UDP. Raises `Unanswered` when the timeouts or `RETRIES_MAX` are used up.
        """
        retries = timeouts = 0
        # True once the tunnel had a route to the contact for one of the transmissions.
        had_route = False
        by_udp = True
        by_tunnel = contact is not None and self.is_tunnelled(contact.id)
        # The timeouts that are left. Only silence uses one up, and a `RETRY` does not.
        waits_s = list(self.waits_s(contact))
        while waits_s:
            pending.sendings += 1
            if pending.sendings == 1:
                pending.sent_s = trio.current_time()
            if by_udp:
                await self._send(self._signed(kind, id_, contact, body, address), address)
            # The tunnel uses the count of timeouts to take another route at each attempt.
            if by_tunnel and contact is not None:
                self.tunnel.send(
                    contact.id, self._signed(kind, id_, contact, body, TUNNEL), timeouts
                )
                had_route = had_route or self.tunnel.reaches(contact.id)
            await _answer_within(pending, waits_s[0])
            if pending.answer is None:
                wait_s = waits_s.pop(0)
                # A route that has appeared during the last wait gets one transmission too. The
                # contact would otherwise count as gone at the moment when it became reachable.
                if not (waits_s or had_route) and contact and self.tunnel.reaches(contact.id):
                    waits_s = [wait_s]
                    had_route = True
                timeouts += 1
                by_udp = True
                by_tunnel = True
                continue
            sender, packet = pending.answer
            if contact is not None:
                self._keep_token(contact, packet, pending.tunnelled)
                self._sample(contact, pending)
            if packet.kind != Kind.RETRY or kind is Kind.PROBE:
                return sender, packet
            retries += 1
            if retries > RETRIES_MAX:
                break
            # The new token is valid only on the way that it came.
            by_udp = not pending.tunnelled
            by_tunnel = pending.tunnelled
            pending.answer, pending.answered, pending.sendings = None, trio.Event(), 0
        # Give up, but watch for a late answer, and have the tunnel seek a route for later requests.
        self._failed_requests[id_] = pending
        if contact is not None:
            self.tunnel.open(contact.id, address)
        raise Unanswered(f"no answer from {format_address(address)}")

    def _sample(self, contact: Contact, pending: _Pending) -> None:
        rtt_s = min(trio.current_time() - pending.sent_s, RTT_S_MAX)
        # After a retransmission we can't tell which datagram was answered, so this is an upper
        # bound.
        self.states.sample(contact.id, rtt_s, is_exact=pending.sendings == 1)

    def waits_s(self, contact: Contact | None) -> tuple[float, ...]:
        """Return the timeout after each transmission of a request to `contact`."""
        rtt_s = self.states.usual_rtt_s if contact is None else self.states.rtt_s(contact.id)
        factor = max(1.0, RTTS_PER_WAIT * rtt_s / WAITS_S[0])
        return tuple(factor * wait_s for wait_s in WAITS_S)


async def _answer_within(pending: _Pending, wait_s: float) -> None:
    until_s = trio.current_time() + wait_s
    with trio.move_on_at(until_s):
        await pending.answered.wait()
    if pending.answer is None and trio.current_time() > until_s + LATE_S:
        with trio.move_on_after(wait_s):
            await pending.answered.wait()
