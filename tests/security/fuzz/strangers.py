"""Sends generated datagrams and handshakes to a real peer's port.

The senders include strangers (non-members) who know the ids of the grid and of the peer.
"""

from __future__ import annotations

import random
import socket
import time
from contextlib import ExitStack, suppress
from typing import Any

import trio
from msgspec.structs import replace

from dht.core import datagram
from dht.core import messages as bodies
from dht.core.datagram import Kind, Packet
from dht.core.identity import Identity
from dht.core.records import make_record
from dht.core.statements import make_claim
from dht.network import Address
from grid.protocol import codec
from grid.transport.channel import initiate
from grid.transport.errors import HandshakeError
from grid.transport.hello import BLOBS, JOIN, PEER, Credentials
from tests.security.fuzz.inputs import Inputs, mutated
from tests.security.fuzz.member import Member

BATCH = 50
"""The number of datagrams that are sent in a row. A pause follows, so that the kernel drops
none.
"""


def _body(rng: random.Random, inputs: Inputs, kind: Kind, grid: bytes, key: Identity) -> bytes:
    if kind is Kind.STORE and rng.random() < 0.7:
        expires_s = int(time.time()) + rng.choice((-1, 600, 600, 1 << 30))
        record = make_record(
            grid,
            key,
            rng.randbytes(20),
            rng.choice(("grant", "spent", "x")),
            1,
            expires_s,
            bytes(900),
        )
        return codec.encode(bodies.Store(record))
    if kind is Kind.PING:  # a host's name would be looked up
        return codec.encode(bodies.Ping(("127.0.0.1", rng.choice((0, 1, 1 << 16)))))
    body = inputs.encoded(getattr(bodies, kind.name.title(), Any))
    return (mutated(rng, body) if rng.random() < 0.3 else body)[: datagram.BODY_BYTES_MAX]


async def datagrams(
    member: Member, address: Address, rng: random.Random, inputs: Inputs, count: int
) -> None:
    """Send `count` datagrams, half from strangers and half from `member`.

    The peer may give a real answer only to requests from `member` that carry the token which proves
    the sender's address.
    """
    grid, own = member.node.membership.grid, member.node.membership.identity
    with ExitStack() as stack:
        senders = []
        for number in range(64):
            sock = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            sock.bind((f"127.0.1.{number + 1}", 0))
            senders.append(
                (sock, Identity(rng.randbytes(32)) if number else own, [datagram.NO_TOKEN])
            )
        asked: dict[bytes, tuple[int, bool]] = {}
        for batch in range(-(-count // BATCH)):
            sock, key, token = rng.choice(senders[1 : 2 + batch // 8]) if batch % 2 else senders[0]
            for _ in range(BATCH):
                kind = rng.choice(
                    [kind for kind in Kind if kind is not Kind.BYE or rng.random() < 0.1]
                )
                to = datagram.ANYBODY if kind is Kind.PROBE else member.victim
                proof = token[0] if rng.random() < 0.9 else datagram.NO_TOKEN
                packet = Packet(
                    kind, rng.randbytes(8), to, proof, _body(rng, inputs, kind, grid, key)
                )
                data = datagram.seal(grid, key, packet)
                data = mutated(rng, data) if rng.random() < 0.2 else data
                asked[packet.id] = len(data), key is own and proof != datagram.NO_TOKEN
                sock.sendto(data, address)
            await member.ask("jobs")
            await trio.sleep(BATCH / 2_000)  # or most would be dropped unread as a flood
            with suppress(BlockingIOError):
                while data := sock.recv(1 << 16, socket.MSG_DONTWAIT):
                    answer = datagram.parse(data).packet
                    if answer.kind >= Kind.ANSWER or key is not own:
                        token[0], (length, is_entitled) = answer.token, asked[answer.id]
                        assert is_entitled or (
                            answer.kind != Kind.ANSWER and len(data) <= length
                        ), answer


class Counted:
    """A stream that counts its bytes. Given a random generator, it also corrupts the first
    bytes.
    """

    def __init__(self, stream: Any, rng: random.Random | None = None) -> None:
        self._stream, self._rng = stream, rng
        self.sent = self.received = 0
        self.aclose = stream.aclose

    async def send_all(self, data: bytes) -> None:
        data = mutated(self._rng, data) if self._rng else data
        self.sent += len(data)
        await self._stream.send_all(data)
        if self._rng:
            await self._stream.send_eof()

    async def receive_some(self, most: int) -> bytes:
        data = await self._stream.receive_some(most)
        self.received += len(data)
        assert self.received <= self.sent, "a stranger got more than it sent"
        return data


async def handshakes(
    member: Member, address: Address, rng: random.Random, inputs: Inputs, count: int
) -> None:
    """Attempt handshakes with missing, genuine or forged certificates, and with made-up invites.

    Some attempts also corrupt the hello message or the first bytes of the connection.
    """
    membership = member.node.membership
    for _ in range(count):
        key = Identity(rng.randbytes(32))
        chain = rng.choice(
            (
                (),
                membership.chain,
                (*membership.chain[:-1], replace(membership.chain[-1], key=key.public)),
            )
        )
        credentials = Credentials(
            membership.grid, key, lambda chain=chain: chain, lambda theirs: theirs[-1]
        )
        credentials.claim = make_claim(key, "", chain)
        hello = credentials.hello(
            rng.choice((PEER, BLOBS, JOIN, "")), key if rng.random() < 0.2 else None
        )
        hello = mutated(rng, hello) if rng.random() < 0.6 else hello
        credentials.hello = lambda *_, hello=hello: hello
        stream = await trio.open_tcp_stream(*address, local_address=f"127.0.2.{rng.randint(1, 64)}")
        with suppress(HandshakeError):
            await initiate(
                Counted(stream, random.Random(hello) if rng.random() < 0.4 else None),
                credentials,
                PEER,
            )
            raise AssertionError(f"a stranger got in with {hello!r}")
