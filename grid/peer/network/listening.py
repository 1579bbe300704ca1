"""Opens the peer's port, and starts the mesh (TCP) and the DHT (UDP) on it.

A port counts as free only if both of them can bind it. The ports are tried by really starting the
two, because a separate test could pass for two peers that start at the same moment.

If the user has not named a port, the peer prefers the one from its last run, where the other
members will look for it first.
"""

from __future__ import annotations

import errno
import functools
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Final, cast

import trio

from dht import invites
from dht.address import DEFAULT_PORT, Address, format_address
from grid.peer.home import ConfigError, Home, JoinOptions, parse_address
from grid.peer.network import locations
from grid.peer.network.tunnel import MeshTunnel
from grid.protocol.errors import cause_of
from grid.transport.mesh import Mesh, MeshHandler

if TYPE_CHECKING:
    from dht.core.identity import PeerId
    from dht.network import Network
    from dht.node import Node
    from grid.peer.machine import Machine
    from grid.peer.members.profile import Profile

NEXT_PORTS_MAX: Final = 100
"""The number of ports that are tried from the default one upwards. It allows for a peer for each
user of a shared machine.
"""


async def listen(
    nursery: trio.Nursery,
    home: Home,
    profile: Profile,
    handler: MeshHandler,
    bootstrap: list[Address],
    network: Network,
    machine: Machine,
    rng: random.Random,
) -> tuple[Mesh, Node]:
    """Start the mesh and the DHT in `nursery`. Raises ConfigError if no port can be opened."""
    # The mesh looks peers up in the DHT, and the DHT tunnels through the mesh. `node` is therefore
    # assigned later, in `serve`, which runs once for each port that is tried.
    node: Node

    async def locate(peer: PeerId) -> list[Address]:
        return await locations.locate(node, mesh, peer)

    mesh = Mesh(
        membership=profile.membership,
        network=network,
        handler=handler,
        locate=locate,
        describe=profile.hello,
        clock=machine.wall_s,
        rng=rng,
        entropy=machine.entropy,
        relay_bytes_per_s=profile.options.relay_bytes_per_s or math.inf,
    )
    profile.seen_hosts = mesh.paths.seen_hosts

    async def serve(address: Address, task_status: trio.TaskStatus[Address]) -> None:
        nonlocal node
        # If the DHT can't bind its socket, this nursery closes the mesh's socket again.
        async with trio.open_nursery() as servers:
            profile.listening = await servers.start(mesh.run, address)
            node = machine.node(
                membership=profile.membership,
                network=network,
                address=profile.listening,
                advertise=next(iter(profile.advertised()), None),
                rng=rng,
                clock=machine.wall_s,
                state_path=home.contacts,
                info=profile.info,
                tunnel=MeshTunnel(mesh),
            )
            mesh.on_route = node.meet
            mesh.paths.datagrams.receive = node.receive_tunnelled
            invites.register(node)
            await servers.start(functools.partial(node.run, bootstrap=bootstrap))
            task_status.started(profile.listening)

    await open_port(home, profile.options, functools.partial(nursery.start, serve))
    return mesh, node


async def open_port(
    home: Home,
    options: JoinOptions,
    bind: Callable[[Address], Awaitable[Address]],
    *,
    remember: bool = True,
) -> Address:
    """Call `bind` with each address that `options` allow until it succeeds, and return its result.

    `bind` returns the address that it has bound, or raises OSError. With `remember`, a port that
    was chosen here is saved for the next start. Raises ConfigError if no address works.
    """
    host, wanted_port = parse_address(options.listen or "")
    ports = (
        [*range(wanted_port, wanted_port + NEXT_PORTS_MAX)]
        if options.listen_is_default
        else [wanted_port]
    )
    may_choose = options.listen_is_default or wanted_port == 0
    if may_choose and home.last_port:
        ports.insert(0, home.last_port)
    for port in ports:
        try:
            address = await bind((host, port))
        except* OSError as errors:
            error = cast(OSError, cause_of(errors))
        else:
            if may_choose and remember:
                home.remember_port(address[1])
            return address
    tried_text = format_address((host, wanted_port))
    if options.listen_is_default and error.errno == errno.EADDRINUSE:
        tried_text = f"any port from {wanted_port} to {ports[-1]}"
    raise ConfigError(
        "port-taken",
        f"can't serve at {tried_text}: {error.strerror or error}",
        "choose another port with --listen HOST:PORT (port 0 picks any free port)",
    )


async def free_address(home: Home, options: JoinOptions, network: Network) -> Address:
    """Return the address that a peer would listen on if it started now. Raises ConfigError."""

    async def bind(address: Address) -> Address:
        async with aclosing(await network.listen_stream(address)) as listener:
            (await network.open_datagram(listener.address)).close()
            return listener.address

    return await open_port(home, options, bind, remember=False)


def port_note(options: JoinOptions, port: int) -> str:
    """Return a sentence for the user if a peer on `port` has avoided the default port, or ""."""
    if not options.listen_is_default or port == DEFAULT_PORT:
        return ""
    return (
        f"This peer uses port {port}, because {DEFAULT_PORT} was taken. "
        "To choose another: grid set --listen :PORT"
    )
