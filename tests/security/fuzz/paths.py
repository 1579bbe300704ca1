"""Sends a real peer random messages about relays and direct paths, and random `Location` records.

These inputs name addresses that the peer then connects to. `PathInputs` therefore lets through only
the fuzzer's own listening address, and hosts that can't exist.
"""

from __future__ import annotations

import random
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec
import trio
from msgspec import inspect

from dht.address import Address, format_address
from dht.core.datagram import Packet, seal
from dht.core.records import VALUE_BYTES_MAX
from grid.peer.network import locations
from grid.protocol import codec
from grid.transport.channel import initiate
from grid.transport.errors import PeerUnreachable, RemoteError, TransportError
from grid.transport.frames import DIAL_ME, MOVE, PATH_NOTE, PATH_REQUEST, Frame
from grid.transport.hello import BLOBS, TICKET
from grid.transport.link import Link
from grid.transport.paths import messages
from tests import PATIENCE_S
from tests.security.fuzz.inputs import ESCAPES, Inputs, mutated
from tests.security.fuzz.member import Member

IMPOSSIBLE_HOSTS = ("no such host", ESCAPES, "[ü]", " " * 64)
TICKETS = [bytes([number]) * messages.TICKET_BYTES for number in range(8)]
_FAILURES = (OSError, TransportError, trio.BrokenResourceError)


class PathInputs(Inputs):
    """Generates messages that aim the peer at nobody but `member`."""

    def __init__(self, rng: random.Random, member: Member, *known: bytes) -> None:
        key = member.node.membership.identity
        self.own: Address = member.node.address
        known = (*known, *TICKETS, member.victim, key.id, key.public)
        super().__init__(rng, key, known, named={"port": [self.own[1]]})

    def endpoint(self) -> Address:
        return self._rng.choice((self.own, (self._rng.choice(IMPOSSIBLE_HOSTS), 1)))

    def _of(self, type_: Any) -> Any:
        is_endpoint = type_ == inspect.type_info(messages.Endpoint)
        return self.endpoint() if is_endpoint else super()._of(type_)

    def harmless(self, kind: Any) -> bytes:
        """Return a message of this type, which may be damaged."""
        while True:
            data = self.encoded(kind)
            data = mutated(self._rng, data) if self._rng.random() < 0.2 else data
            if not any(self._names_others(data, each) for each in (kind, messages.Request)):
                return data

    def _names_others(self, data: bytes, kind: Any) -> bool:
        def names_others(value: Any) -> bool:
            match value:
                case messages.DialBack(port):
                    return port != self.own[1]
                case (str(host), int()):
                    return value != self.own and host not in IMPOSSIBLE_HOSTS
                case msgspec.Struct():
                    return names_others(msgspec.structs.astuple(value))
            return isinstance(value, tuple) and any(map(names_others, value))

        try:
            return names_others(codec.decode(data, kind))
        except codec.CodecError:
            return False


async def traffic(
    member: Member, other: Member, address: Address, rng: random.Random, count: int
) -> None:
    """Use the peer at `address` as a relay to `other`, and reach it through `other`."""
    mesh, victim, membership = member.mesh, member.victim, member.node.membership
    inputs = PathInputs(rng, member, other.mesh.id, other.node.membership.identity.public)
    described = mesh.credentials.describe()
    mesh.credentials.describe = lambda: replace(
        described, addresses=(format_address(inputs.endpoint()), ESCAPES, "[::1]", ":0")
    )

    async def follow(*_: object) -> object:
        return msgspec.Raw(inputs.harmless(messages.GoingDirect) or b"\xc0")

    # The fuzzer makes no real attempts to move, which would use all of the machine's addresses.
    for each in (mesh, other.mesh):
        each.paths._direct.lead = lambda link: link.ended.wait()
        each.paths._direct.follow = follow

    async def request(link: Link) -> None:
        link.outbox.force(
            Frame(PATH_REQUEST, rng.getrandbits(32), inputs.harmless(messages.Request))
        )

    async def note(link: Link) -> None:
        link.outbox.force(Frame(PATH_NOTE, 0, inputs.harmless(messages.Note)))

    async def datagram(link: Link) -> None:
        packet = Packet(rng.randrange(12), rng.randbytes(8), victim, bytes(8), b"")
        data = seal(membership.grid, membership.identity, packet)
        data = mutated(rng, data) if rng.random() < 0.5 else data
        target = rng.choice((victim, other.mesh.id))
        link.outbox.force(Frame(PATH_NOTE, 0, codec.encode(messages.Datagram(target, data))))

    async def leg(link: Link) -> None:
        ticket = rng.choice(TICKETS)
        with suppress(RemoteError):
            opening = messages.OpenCircuit(ticket, other.mesh.id)
            await link.request(codec.encode(opening), PATH_REQUEST)
        channel = await mesh._dialler.open(address, TICKET, ticket=ticket)
        async with channel.unwrap() as stream:
            await stream.send_all(rng.randbytes(rng.choice((1, 100, 300_000))))

    async def relayed(link: Link) -> None:
        await mesh.connect(other.mesh.id, [other.node.address])
        stream, path = await mesh.paths.open_through(other.mesh.id, victim)
        channel, _ = await initiate(stream, mesh.credentials, BLOBS, path=path)
        mesh._connections.adopt_for_blobs(mesh._remotes.of(victim), channel)
        link = mesh._remotes.of(victim).blobs
        await link.request(inputs.harmless(messages.GoDirect), PATH_REQUEST)
        link.outbox.force(Frame(MOVE, 0, b""))

    steps = {request: 50, note: 25, datagram: 20, leg: 3, relayed: 2}
    for step in rng.choices(list(steps), list(steps.values()), k=count):
        with trio.fail_after(PATIENCE_S), suppress(*_FAILURES):
            await mesh.connect(victim)
            link = await mesh._reach(victim, b"")
            with suppress(*_FAILURES):
                await step(link)
            # The input may end the link, so the next step waits for an answer or for that end.
            try:
                await link.request(b"", PATH_REQUEST)
            except PeerUnreachable:
                await link.ended.wait()


async def records(member: Member, rng: random.Random, count: int) -> None:
    """Publish locations, and make the peer look each up by failing its dials to `member`."""
    mesh, inputs = member.mesh, PathInputs(rng, member)
    mesh._reception.welcome = lambda stream, path: stream.aclose()
    link = await mesh._reach(member.victim, b"")
    for _ in range(count):
        while len(value := inputs.harmless(locations.Location)) > VALUE_BYTES_MAX:
            pass
        await member.node.publish(locations.KIND, mesh.id, value, 600)
        try:
            await link.request(b"", DIAL_ME)
        except RemoteError as error:
            if error.code == "busy":
                await trio.sleep(1)
