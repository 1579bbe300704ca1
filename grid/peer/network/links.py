"""Tells which members can't be reached from here, neither directly nor through a relay, and why.

A member is *unreachable* if it is running, and yet a dial to it has failed. Both halves need
evidence. Most members of a large grid are not connected at any given time, and that means nothing.
A machine that is switched off can't be dialled either, but it is *gone*. Any of these shows that a
member is running:

- It answers in the DHT after the dial has failed.
- A neighbour is connected to it (see `grid.transport.paths.routes`).
- Other members keep reporting it (see `dht.kademlia.indirect_reports`). This takes longest, but
  works even if no neighbour is connected to it.

An unconnected member is *doubtful* if a dial to it has failed, or if it is neither a contact in the
DHT nor connected to a known relay. A background task dials only the doubtful members. `unreachable`
and `obstacles` read its stored results, so they cause no traffic and never wait. This module
affects only what users read, and never what the peer decides.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.callbacks import NameOf
from dht.core.identity import PeerId
from dht.node import Contact, Node, Unanswered
from dht.ticks import next_tick
from grid.ipc.answers.jobs import Reason
from grid.ipc.phrases import series
from grid.peer.asking import for_each
from grid.transport.errors import PeerUnreachable
from grid.transport.limits import CONNECT_S

if TYPE_CHECKING:
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

CHECK_S: Final = 1.0
TESTS_MAX: Final = 8
"""The number of members that the background task tests at once."""
TEST_AGAIN_S: Final = 30.0
"""The time after which a member is tested again, since a firewall may have been opened."""
ASK_S: Final = 2.0
"""The time that a member which can't be dialled gets to answer in the DHT."""
NAMED_MAX: Final = 5
"""The number of machines that one message names. The others are counted."""
ERROR_CHARS_MAX: Final = 200
OPEN_PORT: Final = "open the peer's TCP port on one of the two machines, as grid doctor says there"


class Obstacle(NamedTuple):
    """The reason why this machine can't reach another one, and what would help."""

    why: str
    remedy: str


@dataclass
class _Failure:
    """A failed dial, and the signs of life that the member gave in the same test."""

    error: str
    has_answered: bool = False
    reported_by: PeerId | None = None


@dataclass
class Links:
    """This peer's verdicts on its links to the other members."""

    mesh: Mesh
    node: Node
    name: NameOf
    """A function that returns a member's name, even if it has never been connected."""
    tell: Callable[[str], None]

    def __post_init__(self) -> None:
        # Each member's failure in its latest test, and the time at which `run` last began a test.
        self._failures: dict[PeerId, _Failure] = {}
        self._tested_s: dict[PeerId, float] = {}

    def declare(self, wiring: Wiring) -> None:
        """Test the links in the background."""
        wiring.task(self.run)

    # ---- verdicts ----

    def unreachable(self) -> dict[PeerId, str]:
        """Return the members that are running but can't be reached, each with the reason."""
        return {
            peer: obstacle.why for obstacle, peers in self.obstacles().items() for peer in peers
        }

    def obstacles(self) -> dict[Obstacle, list[PeerId]]:
        """Return the members that are running but can't be reached, grouped by the reason."""
        peers_by_obstacle: dict[Obstacle, list[PeerId]] = {}
        if not self._failures:
            return peers_by_obstacle
        # This maps each member to those of our neighbours that are connected to it.
        via_neighbours = self.mesh.paths.routes.beyond()
        contacts = self._contacts()
        for peer, failure in self._failures.items():
            answers_in_dht = failure.has_answered and peer in contacts
            neighbours = via_neighbours.get(peer, [])
            is_running = answers_in_dht or neighbours or failure.reported_by
            # A failure counts if the member is still unconnected (has no path), but shows life.
            if self.mesh.path(peer) is None and is_running:
                obstacle = self._obstacle(peer, answers_in_dht, neighbours)
                peers_by_obstacle.setdefault(obstacle, []).append(peer)
        return peers_by_obstacle

    def _obstacle(self, peer: PeerId, answers: bool, neighbours: Sequence[PeerId]) -> Obstacle:
        """Return the reason why `peer` is unreachable.

        `answers` is true if it answers in the DHT. `neighbours` are those of our neighbours that
        are connected to it.

        The first of these causes that applies is reported:

        1. A neighbour offers to relay, and yet the dial has failed.
        2. A neighbour is connected to `peer`, but has relaying switched off.
        3. No member could relay.
        """
        if relays := self.mesh.paths.relays_to(peer):
            relay = self.name(relays[0])
            why = f"no connection gets through, not even with {relay} as a relay"
            return Obstacle(why, f"grid doctor on {relay}")
        # An answer in the DHT shows that UDP works, unless it came through the tunnel over TCP.
        symptom = (
            "UDP gets through, but TCP does not"
            if answers and not self.node.is_tunnelled(peer)
            else "neither machine can dial the other"
        )
        if neighbours:
            name = self.name(neighbours[0])
            remedy = f"on {name}, type: grid set --relay. Or {OPEN_PORT}"
            return Obstacle(f"{symptom}, and {name} does not relay", remedy)
        return Obstacle(
            f"{symptom}, and no member can relay between them",
            f"{OPEN_PORT}. Or add a machine that both can dial",
        )

    def error(self, peer: PeerId) -> str:
        """Return the errors of the last failed dial to `peer`, by address, or ""."""
        return failure.error if (failure := self._failures.get(peer)) else ""

    # ---- for commands ----

    def names(self, peers: Sequence[PeerId]) -> str:
        """Return the names of one or more members as a phrase, such as "desk, lap and 7 more"."""
        # Looking up a name may search the roster, so the peers that are only counted get none.
        names = sorted(map(self.name, peers[:NAMED_MAX]))
        return series(names + [""] * (len(peers) - NAMED_MAX), NAMED_MAX)

    def explain(self) -> list[Reason]:
        """Return the lines of `grid explain` for a job that this peer leads."""
        here = self.name(self.mesh.id)
        return [
            Reason(
                "unreachable",
                f"{self.names(peers)} can't be reached from {here}, and so can't work on the "
                f"job: {obstacle.why}. On {here}, see: grid doctor",
            )
            for obstacle, peers in self.obstacles().items()
        ]

    # ---- testing ----

    def _contacts(self) -> dict[PeerId, Contact]:
        return {each.id: each for each in self.node.contacts()}

    def unconnected(self) -> list[PeerId]:
        """Return the members that seem to run but aren't connected. The doubtful come first."""
        doubts = self._doubts()
        return sorted(doubts, key=lambda peer: not doubts[peer])

    def _doubts(self) -> dict[PeerId, bool]:
        """Return the unconnected members that seem to run. The value is true for doubtful ones.

        A member seems to run if it is a contact in the DHT, if a neighbour is connected to it, or
        if another member has reported it lately. It is doubtful if a dial to it has failed, in our
        test (`_failures`) or elsewhere in this peer (`mesh.failure`), or if no way to it is known.
        """
        mesh = self.mesh
        contacts = self._contacts()
        now_s = trio.current_time()
        seen_by_others = [
            peer
            for peer, report in self.node.indirect_reports().items()
            if now_s < report.at_s + 2 * TEST_AGAIN_S
        ]
        return {
            peer: peer in self._failures
            or bool(mesh.failure(peer))
            or not (peer in contacts or mesh.paths.relays_to(peer))
            for peer in (*contacts, *mesh.paths.routes.beyond(), *seen_by_others)
            if peer != mesh.id and mesh.path(peer) is None and not self.node.has_left(peer)
        }

    async def run(self) -> None:
        """Keep testing the doubtful members, and tell the user of those that are cut off."""
        already_told: dict[PeerId, str] = {}
        async with trio.open_nursery() as nursery:
            while True:
                await next_tick(CHECK_S)
                for peer in self._due()[: TESTS_MAX - len(nursery.child_tasks)]:
                    self._tested_s[peer] = trio.current_time()
                    nursery.start_soon(self._test, peer)
                for obstacle, peers in self.obstacles().items():
                    if new_peers := [peer for peer in peers if peer not in already_told]:
                        self.tell(
                            f"can't reach {self.names(new_peers)}: {obstacle.why}. See: grid doctor"
                        )
                already_told = self.unreachable()

    def _due(self) -> list[PeerId]:
        """Return the doubtful members that are due for a test, and forget outdated results."""
        doubts = self._doubts()
        now_s = trio.current_time()
        self._failures = {
            peer: failure for peer, failure in self._failures.items() if peer in doubts
        }
        self._tested_s = {
            peer: at_s
            for peer, at_s in self._tested_s.items()
            if peer in doubts and now_s < at_s + TEST_AGAIN_S
        }
        return [
            peer for peer, doubtful in doubts.items() if doubtful and peer not in self._tested_s
        ]

    async def test(self, peers: Iterable[PeerId]) -> None:
        """Dial `peers` now, for a caller that can wait several seconds for fresh verdicts."""
        await for_each(self._test, [peer for peer in peers if peer != self.mesh.id])

    async def _test(self, peer: PeerId) -> None:
        """Dial `peer`. If that fails, record the error and any evidence that it is running."""
        began_s = trio.current_time()
        failure = None
        try:
            await self.mesh.connect(peer)
        except PeerUnreachable as error:
            # A member with an incompatible release is reachable. It has a message of its own.
            if peer not in self.mesh.incompatible():
                failure = _Failure(error.why[:ERROR_CHARS_MAX])
        if failure is None:
            self._failures.pop(peer, None)
            return
        # Record a first failure at once. An earlier one stays until the new evidence is complete,
        # or the member would seem reachable during the wait below, and then be reported again.
        self._failures.setdefault(peer, failure)
        if (contact := self._contacts().get(peer)) is not None:
            with suppress(OSError, Unanswered):
                await self.node.ask_info(contact, ASK_S)
                failure.has_answered = True
        # A failing dial looks the member up in the DHT, which renews the reports about it. The dial
        # may be older than this test, since callers share one.
        elif (
            report := self.node.indirect_reports().get(peer)
        ) and report.at_s >= began_s - CONNECT_S:
            failure.reported_by = report.by
        self._failures[peer] = failure
