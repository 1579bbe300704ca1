"""Members of a grid on a simulated internet with NATs, for tests in virtual time."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import trio

from dht.address import Address, format_address
from dht.core.identity import PeerId
from dht.node import Node
from grid.peer.network import locations
from grid.peer.network.relays import Relays
from grid.peer.network.tunnel import MeshTunnel
from grid.transport.channel import Way
from grid.transport.hello import HelloInfo
from simulations.doubles.network import MemoryNetwork
from tests.transport.support import NOW_S, Grid, Peer, World

PORT = 4743
LATENCY_S = 0.01
STEP_S = 0.05
"""The interval at which `until` checks its condition."""


async def until(condition: Callable[[], object], within_s: float = 30) -> None:
    """Wait until `condition` holds. The deadline is in virtual time, and so is exact."""
    with trio.fail_after(within_s):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(STEP_S)


class Machine(Peer):
    """A mesh that describes itself as the peer does. It connects only when a test says so."""

    def __init__(
        self,
        internet: Internet,
        name: str,
        number: int,
        *,
        relays: bool = True,
        **options: Any,
    ) -> None:
        self.membership = internet.grid.member(number)
        self.clock = lambda: NOW_S + trio.current_time()
        self.rng = random.Random(internet.rng.random())
        seeded = {"clock": self.clock, "rng": self.rng, "entropy": self.rng.randbytes}
        super().__init__(internet.world, self.membership, name, **seeded, **options)
        self.host = internet.network.host(name)
        self.address = ("::", PORT)
        self.relays = relays

    def _describe(self) -> HelloInfo:
        hosts = dict.fromkeys([*self.host.own_hosts(), *self.mesh.paths.seen_hosts()])
        addresses = tuple(format_address((host, PORT)) for host in hosts)
        return HelloInfo(
            addresses[0],
            self.name,
            addresses=addresses,
            relays=self.relays,
        )

    @property
    def at(self) -> Address:
        """The machine's address on its own network."""
        return self.host.address, PORT

    def way_to(self, other: Machine) -> Way | None:
        path = self.mesh.path(other.id)
        return path.way if path is not None else None

    def relay_to(self, other: Machine) -> PeerId | None:
        path = self.mesh.path(other.id)
        return path.relay if path is not None else None

    async def keep(self, *others: Machine) -> None:
        """Connect to `others` for good, and wait until they have told their neighbours."""
        for other in others:
            self.mesh.keep(other.id, [other.at])
            await self.mesh.connect(other.id)
        await trio.sleep(0.5)

    async def kill(self, *, silent: bool) -> None:
        """End the process. With `silent`, nobody is told, as in a power cut."""
        self.host.world.kill(self.name, silent=silent)
        await self.stop()


class Daemon(Machine):
    """A machine that also runs the DHT, chooses its relays and publishes its location."""

    bootstrap: tuple[Address, ...] = ()
    node: Node
    chooser: Relays

    async def _locate(self, peer: PeerId) -> list[Address]:
        self.located += 1
        return await locations.locate(self.node, self.mesh, peer)

    async def _run(self, task_status: trio.TaskStatus[Address]) -> None:
        self.node = node = Node(
            membership=self.membership,
            network=self.host,
            address=self.address,
            rng=self.rng,
            clock=self.clock,
            info=self.name.encode,
            tunnel=MeshTunnel(self.mesh),
        )
        self.mesh.on_route = node.meet
        self.mesh.paths.datagrams.receive = node.receive_tunnelled
        self.chooser = Relays(self.host, self.mesh, node)
        with self._scope:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.mesh.run, self.address)
                await nursery.start(partial(node.run, bootstrap=self.bootstrap))
                nursery.start_soon(self.chooser.run)
                nursery.start_soon(locations.publish, node, self.mesh, self.chooser)
                task_status.started(self.address)
        self._stopped.set()

    def sees(self, *others: Daemon) -> bool:
        """Return whether the DHT has all of `others` as contacts."""
        return {other.id for other in others} <= {each.id for each in self.node.contacts()}


class Internet:
    """A simulated network and the machines on it. A name stands for the same key on a restart."""

    def __init__(self, nursery: trio.Nursery, seed: int, link: dict[str, float]) -> None:
        self.nursery = nursery
        self.rng = random.Random(seed)
        self.grid = Grid()
        self.world = World(memory=True)
        self.network = MemoryNetwork(random.Random(seed), None, **{"latency_s": LATENCY_S, **link})
        self.world.memory = self.network
        self._seed = seed
        self._numbers: dict[str, int] = {}

    def _number(self, name: str) -> int:
        self.network.revive(name)
        return self._numbers.setdefault(name, 10_000 * self._seed + len(self._numbers) + 1)

    def home(self, name: str, *, keeps_ports: bool = False) -> str:
        """Put the host `name` behind a router of its own, and return the name."""
        self.network.add_site(f"{name}-router", [name], keeps_ports=keeps_ports)
        return name

    async def machine(self, name: str, **options: Any) -> Machine:
        machine = Machine(self, name, self._number(name), **options)
        await machine.start(self.nursery)
        return machine

    async def daemon(self, name: str, *known: Daemon, **options: Any) -> Daemon:
        """Start a daemon that knows the addresses of `known`."""
        daemon = Daemon(self, name, self._number(name), **options)
        daemon.bootstrap = tuple(each.at for each in known)
        await daemon.start(self.nursery)
        return daemon

    async def homes(self, names: str, *relays: Machine, keeps_ports: bool = False) -> list[Machine]:
        """Start a machine for each letter, in a home of its own and connected to `relays`."""
        machines = [await self.machine(self.home(n, keeps_ports=keeps_ports)) for n in names]
        for machine in machines:
            await machine.keep(*relays)
        return machines


@asynccontextmanager
async def internet(seed: int = 0, **link: float) -> AsyncIterator[Internet]:
    """Run a network for the block, and then check that its machines leave no connection open."""
    async with trio.open_nursery() as nursery:
        net = Internet(nursery, seed, link)
        yield net
        nursery.cancel_scope.cancel()
    assert [name for name in net._numbers if net.network.host(name).streams] == []
