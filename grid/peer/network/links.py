"""Tells how each member is reached from here: directly, through a relay, or not at all.

A member is *unreachable* if it is running, and yet a dial to it has failed. Both halves need
evidence. Most members of a large grid are not connected at any given time, and that means nothing.
A machine that is switched off can't be dialled either, but it is *gone*. The evidence that a member
runs is that it answers in the DHT after the dial has failed, or that a neighbour is connected to
it.

A background task tests only the members that give cause for doubt, so asking for a verdict costs no
traffic and no time. This module affects only what users read, and never what the peer decides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

import trio

from dht.core.identity import PeerId
from dht.node import Contact, Unanswered
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from dht.node import Node
    from grid.transport.mesh import Mesh

CHECK_S: Final = 1.0
TESTS_MAX: Final = 8
"""The number of members that are tested at once."""
TEST_AGAIN_S: Final = 30.0
"""The time after which a member is tested again, since a firewall may have been opened."""
ASK_S: Final = 2.0
"""The time that a member which can't be dialled gets to answer in the DHT."""


class Reach(NamedTuple):
    """The way in which one member is reached. `way` is None if nobody has needed to find out."""

    way: Literal["direct", "relayed", "unreachable"] | None
    relay: PeerId | None = None
    why: str = ""
    """The reason why the member is unreachable, as a clause in which "it" is the member."""


class Links:
    """This peer's verdicts on its links to the other members."""

    def __init__(self, mesh: Mesh, node: Node) -> None:
        self.name: Callable[[PeerId], str] = lambda peer: peer.hex()[:8]
        """A function that returns a member's name, even if it has never been connected."""
        self._mesh = mesh
        self._node = node
        self._failed: dict[PeerId, bool] = {}
        """The members whose last test failed. The value is true if one answered in the DHT."""
        self._tested_s: dict[PeerId, float] = {}

    def of(self, peer: PeerId) -> Reach:
        """Return the way in which `peer` is reached."""
        if (path := self._mesh.path(peer)) is not None:
            return Reach("direct" if path.relay is None else "relayed", path.relay)
        why = self.unreachable().get(peer) if peer in self._failed else None
        return Reach("unreachable", why=why) if why else Reach(None)

    def unreachable(self) -> dict[PeerId, str]:
        """Return the members that are running but can't be reached, each with the reason."""
        if not self._failed:
            return {}
        beyond, contacts = self._mesh.paths.routes.beyond(), self._contacts()
        return {
            peer: self._why(peer, beyond.get(peer, []))
            for peer, has_answered in self._failed.items()
            if self._mesh.path(peer) is None
            and (peer in beyond or (has_answered and peer in contacts))
        }

    def _why(self, peer: PeerId, common: list[PeerId]) -> str:
        if relays := self._mesh.paths.relays_to(peer):
            return f"it takes no connection from here, not even through {self.name(relays[0])}"
        if common:
            return (
                f"neither machine can dial the other, and {self.name(common[0])}, which reaches "
                "both, does not relay"
            )
        return "neither machine can dial the other, and no member that relays reaches both"

    def _contacts(self) -> dict[PeerId, Contact]:
        return {each.id: each for each in self._node.contacts() if each.id != self._mesh.id}

    async def run(self) -> None:
        """Keep testing the doubtful members, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(CHECK_S)
                for peer in self._due()[: TESTS_MAX - len(nursery.child_tasks)]:
                    self._tested_s[peer] = trio.current_time()
                    nursery.start_soon(self._test, peer)

    def _due(self) -> list[PeerId]:
        """Return the doubtful members that are due for a test, and forget outdated results."""
        mesh, now_s = self._mesh, trio.current_time()
        contacts = self._contacts()
        apart = {
            peer: None
            for peer in (*contacts, *mesh.paths.routes.beyond())
            if peer != mesh.id and mesh.path(peer) is None
        }
        self._failed = {peer: each for peer, each in self._failed.items() if peer in apart}
        self._tested_s = {
            peer: at_s
            for peer, at_s in self._tested_s.items()
            if peer in apart and now_s < at_s + TEST_AGAIN_S
        }
        return [
            peer
            for peer in apart
            if peer not in self._tested_s
            and (
                peer in self._failed
                or mesh.failure(peer)
                or not (peer in contacts or mesh.paths.relays_to(peer))
            )
        ]

    async def test(self, peers: Iterable[PeerId]) -> None:
        """Dial `peers` now, for a caller that can wait several seconds for fresh verdicts."""
        async with trio.open_nursery() as nursery:
            for peer in peers:
                if peer != self._mesh.id:
                    nursery.start_soon(self._test, peer)

    async def _test(self, peer: PeerId) -> None:
        with suppress(TransportError):
            await self._mesh.connect(peer)
        # A member with another protocol version is reachable. It has a message of its own.
        if self._mesh.path(peer) is not None or peer in self._mesh.incompatible():
            self._failed.pop(peer, None)
            return
        has_answered = False
        if (contact := self._contacts().get(peer)) is not None:
            with suppress(OSError, Unanswered):
                await self._node.ask_info(contact, ASK_S)
                has_answered = True
        self._failed[peer] = has_answered
