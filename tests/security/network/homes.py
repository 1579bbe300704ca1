"""Three homes and a relay on the in-memory network, for the tests of what a hostile member can do.

Alice, Bob and Mallory are behind routers that allow no direct path, so everything between them goes
through the relay. Mallory runs the product's own mesh, through which the tests send their input.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from logging.handlers import BufferingHandler

import trio
from trio.abc import HalfCloseableStream

from dht.core.membership import Membership
from dht.network import Address, Listener
from grid.protocol import codec
from grid.transport.channel import SecureChannel, Way
from grid.transport.frames import PATH_NOTE, PATH_REQUEST, Frame
from grid.transport.hello import TICKET, HelloInfo
from grid.transport.link import Link
from grid.transport.paths.messages import TICKET_BYTES, Note, OpenCircuit, Request
from tests.transport.support import Grid, Peer, World, hang_up

BYSTANDER: Address = ("bystander", 80)
"""A server that is no member. It closes each connection, and `Homes.bothered` counts them."""


def ticket(number: int) -> bytes:
    return number.to_bytes(TICKET_BYTES)


class Machine(Peer):
    """A peer with the feature "paths". It offers the addresses in `offers` besides its own."""

    def __init__(self, world: World, membership: Membership, name: str) -> None:
        super().__init__(world, membership, name)
        self.membership = membership
        self.offers: tuple[str, ...] = ()
        self.relays = name == "relay"

    def _describe(self) -> HelloInfo:
        address = super()._describe().address
        offered = (address, *self.offers)
        return HelloInfo(address, addresses=offered, relays=self.relays)

    async def link_to(self, other: Peer) -> Link:
        return await self.mesh._reach(other.id, b"")

    async def ask(self, other: Peer, request: Request | bytes) -> bytes:
        data = request if isinstance(request, bytes) else codec.encode(request)
        return await (await self.link_to(other)).request(data, PATH_REQUEST)

    async def tell(self, other: Peer, note: Note | bytes) -> None:
        data = note if isinstance(note, bytes) else codec.encode(note)
        await (await self.link_to(other)).outbox.put(Frame(PATH_NOTE, 0, data))

    async def redeem(self, other: Peer, agreed: bytes) -> SecureChannel:
        return await self.mesh._dialler.open(other.address, TICKET, ticket=agreed)

    async def circuit(self, relay: Peer, target: Peer, number: int) -> HalfCloseableStream:
        """Open a circuit, and run no handshake through it."""
        await self.ask(relay, OpenCircuit(ticket(number), target.id))
        return (await self.redeem(relay, ticket(number))).unwrap()


class Homes:
    """The machines. Mallory's id is the lowest of the three, so she leads attempts to move."""

    def __init__(self) -> None:
        self.world, self.grid = World(memory=True), Grid()
        assert self.world.memory is not None
        self.network = self.world.memory
        members = sorted(map(self.grid.member, range(1, 5)), key=lambda each: each.identity.id)
        self.machines = [
            Machine(self.world, member, name)
            for member, name in zip(members, ("mallory", "alice", "bob", "relay"), strict=True)
        ]
        self.mallory, self.alice, self.bob, self.relay = self.machines
        self.bothered = 0

    async def stand_by(self, listener: Listener) -> None:
        while True:
            stream, _ = await listener.accept()
            self.bothered += 1
            await stream.aclose()

    def streams(self, machine: Peer) -> int:
        """Return the number of connections that are open on a machine."""
        return len(self.network.host(machine.name).streams)

    async def check_others_are_served(self) -> None:
        """Check that Alice gets a new circuit to Bob, and an answer through it."""
        await hang_up(self.alice.mesh, self.bob.id)
        assert await self.alice.mesh.request(self.bob.id, b"hello", 2) == b"hello"
        assert self.alice.mesh.path(self.bob.id).way is Way.RELAYED


@asynccontextmanager
async def homes() -> AsyncIterator[Homes]:
    """Run the machines. At the end, check that none has logged an internal error, and that Alice
    and Bob are still served.
    """
    made, errors = Homes(), BufferingHandler(1_000)
    errors.setLevel(logging.ERROR)
    logging.getLogger().addHandler(errors)
    try:
        async with trio.open_nursery() as nursery:
            listener = await made.network.host(BYSTANDER[0]).listen_stream(BYSTANDER)
            nursery.start_soon(made.stand_by, listener)
            await made.relay.start(nursery)
            for machine in (made.mallory, made.alice, made.bob):
                made.network.add_site(f"{machine.name}-home", [machine.name], keeps_ports=False)
                await machine.start(nursery)
                machine.mesh.keep(made.relay.id, [made.relay.address])
            await trio.sleep(1)
            yield made
            await made.check_others_are_served()
            nursery.cancel_scope.cancel()
    finally:
        logging.getLogger().removeHandler(errors)
    assert [(record.getMessage(), record.exc_info) for record in errors.buffer] == []
