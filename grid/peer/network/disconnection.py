"""Finds out why a machine that has joined a grid reaches none of its members.

Such a machine would otherwise look just like a healthy grid of one. The DHT keeps trying the known
addresses, but a datagram that is lost gives no reason. A TCP connection does, so this module
probes those addresses with `Mesh.knock`, which connects, runs the handshake and hangs up.

Such a probe is also how a revoked machine learns that it was revoked. The DHT ignores such a
machine, but a peer that refuses its connection sends it the signed revocation.

`mesh` has this peer's TCP connections. `node` is its DHT node, whose *contacts* are the members
that answer it. `links` diagnoses the members that are known to be running but can't be dialled.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.address import Address, format_address
from grid.peer.asking import for_each
from grid.transport.dialling import brief

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.network.links import Links
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

KNOCK_EVERY_S: Final = 15.0
KNOCK_S: Final = 1.0
KNOCKS_MAX: Final = 8
"""The number of addresses that are tried at once."""
NAMED_MAX: Final = 3
"""The number of addresses that a message names."""
FIRST_LINK_S: Final = 3.0
LOOK_S: Final = 0.01
"""A starting peer that has contacts looks for its first connection at intervals of `LOOK_S`, and
for at most `FIRST_LINK_S`.
"""


@dataclass
class Disconnection:
    """The reasons why this peer is alone, if it is."""

    mesh: Mesh
    node: Node
    links: Links
    rng: random.Random

    def __post_init__(self) -> None:
        self._errors: dict[Address, BaseException] = {}
        """The error at each address of the last round of probes, if all of them failed."""

    def declare(self, wiring: Wiring) -> None:
        """Probe the known addresses in the background."""
        wiring.task(self.run)

    def why(self) -> str:
        """Return why no member is reached, or "" if one is, or if this machine knows of none."""
        if self.mesh.connected():
            return ""
        # Only the first obstacle is reported.
        for obstacle, peers in self.links.obstacles().items():
            return f"can't reach {self.links.names(peers)}: {obstacle.why}"
        if self.node.contacts() or not self._errors:
            return ""
        failures = [
            f"{format_address(address)} ({brief(error)})"
            for address, error in sorted(self._errors.items())
        ]
        return f"no member answers at {', '.join(failures[:NAMED_MAX])}"

    def are_others_stopped(self) -> bool:
        """Return whether each known address leads to a machine on which no peer listens."""
        return all(isinstance(error, ConnectionRefusedError) for error in self._errors.values())

    async def why_at_start(self) -> str:
        """Return why a starting peer reaches no member, or "" if it reaches one.

        Its DHT has just tried the known addresses once. Members that have answered by UDP get
        `FIRST_LINK_S` to accept a TCP connection too.
        """
        await self.knock()
        mesh = self.mesh
        contacts = self.node.contacts()[:KNOCKS_MAX]
        if mesh.connected() or not contacts:
            return self.why()
        for contact in contacts:
            mesh.connect_soon(contact.id, [contact.address])
        with trio.move_on_after(FIRST_LINK_S):
            while not (mesh.connected() or mesh.incompatible()):  # noqa: ASYNC110
                await trio.sleep(LOOK_S)
            return ""
        names = self.links.names([contact.id for contact in contacts])
        return f"UDP works with {names}, but no TCP connection gets through so far"

    async def knock(self) -> None:
        """Probe some of the known addresses, unless this peer has found a member."""
        if self.node.contacts() or self.mesh.connected():
            self._errors = {}
            return
        addresses = list(dict.fromkeys(self.node.known))
        sample = self.rng.sample(addresses, min(len(addresses), KNOCKS_MAX))
        # An address keeps this error if its probe has not ended within `KNOCK_S`.
        errors: dict[Address, BaseException] = dict.fromkeys(sample, TimeoutError("no answer"))

        async def knock(address: Address) -> None:
            if await self.mesh.knock(address, lambda error: errors.update({address: error})):
                del errors[address]

        await for_each(knock, sample, KNOCK_S)
        self._errors = errors if len(errors) == len(sample) else {}

    async def run(self) -> None:
        """Probe periodically while this peer is alone, until cancelled."""
        while True:
            await trio.sleep(KNOCK_EVERY_S)
            await self.knock()
