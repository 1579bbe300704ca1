"""The checks of `grid doctor` that concern the network.

A machine can't see from the inside whether it can be dialled, so it asks a few members to dial it
back. A *near* member, in one of this machine's own subnets, tests this machine's firewall. A *far*
member also tests the router, or the cloud provider's firewall.

A check fails only if machines can't work together. A closed port, a NAT or blocked UDP is a note,
because relays and the DHT's tunnel make up for it. All tests run at once, and take a few round
trips, or `CONNECT_S` where a firewall drops packets.

A `Check` is one line of the output, whose `ok` is True, False for a failure, or None for a note.
`mesh` has this peer's TCP connections, and `node` is its DHT node, which uses UDP. The tunnel
carries the DHT's datagrams over TCP where UDP is blocked.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.address import format_address, parse_address
from dht.core.identity import PeerId
from dht.node import Contact, Node, Unanswered
from grid.ipc.answers.machines import Check
from grid.ipc.phrases import format_limit
from grid.platform import firewall
from grid.transport.errors import TransportError
from grid.transport.limits import CONNECT_S

if TYPE_CHECKING:
    from dht.network import Network
    from grid.peer.members.profile import Profile
    from grid.peer.network.disconnection import Disconnection
    from grid.peer.network.links import Links
    from grid.peer.network.relays import Relays
    from grid.transport.mesh import Mesh
    from grid.transport.paths.messages import DialledBack

DIAGNOSTICS_S: Final = CONNECT_S + 3.0
"""The time limit of all tests together."""
WITNESSES_MAX: Final = 2
"""The number of near members, and of far members, that are asked to dial back."""
TESTED_MAX: Final = 16
"""The number of unconnected members that are dialled. Doubtful members come first."""
REJOIN: Final = (
    "start the other machines' peers. If they are running, give the current address of one: "
    "grid set --via HOST[:PORT]"
)


@dataclass
class Diagnostics:
    """Tests this peer's connectivity on request."""

    network: Network
    mesh: Mesh
    node: Node
    links: Links
    disconnection: Disconnection
    relays: Relays
    profile: Profile

    async def run(self, incompatible: Iterable[PeerId]) -> list[Check]:
        """Return the lines of `grid doctor`.

        Members with an incompatible release, which `incompatible` lists, can't be connected to.
        That is not a problem of the network, so they fail no check here.
        """
        near, far = self._dial_back_peers()
        answers: dict[PeerId, DialledBack] = {}
        with trio.move_on_after(DIAGNOSTICS_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.links.test, self.links.unconnected()[:TESTED_MAX])
                # If no member is in reach, this probes the known addresses, for `_reach` to say
                # why.
                nursery.start_soon(self.disconnection.knock)
                for peer in near:
                    nursery.start_soon(self._dial_back, peer, self._port, answers)
                for peer in far:
                    nursery.start_soon(self._dial_back, peer, self._public_port, answers)
                for contact in self.node.contacts():
                    if contact.id in (*near, *far):
                        nursery.start_soon(self._ping, contact)
        checks = [self._reach({*incompatible, *self.mesh.incompatible()}), *self._unreachable()]
        firewall_command = ""
        if any(answer.error for answer in answers.values()) or self._without_udp():
            firewall_command = await trio.to_thread.run_sync(firewall.command_to_open, self._port)
        for group, is_near in ((near, True), (far, False)):
            if group_answers := {peer: answers[peer] for peer in group if peer in answers}:
                checks.append(self._inbound_check(group_answers, is_near, firewall_command))
        if self.mesh.connected() and not answers:
            checks.append(Check("inbound", None, "not tested, because no member could dial back"))
        return [*checks, *self._udp(firewall_command), *self._nat_checks(), *self._relays()]

    # ---- testing ----

    @property
    def _port(self) -> int:
        return self.profile.listening[1]

    @property
    def _public_port(self) -> int:
        """The port that this peer advertises, which a router may forward to another one."""
        advertised = parse_address(self.profile.address)
        return advertised[1] if advertised else self._port

    def _dial_back_peers(self) -> tuple[list[PeerId], list[PeerId]]:
        """Return a few near and a few far members that can be asked to dial back."""
        near: list[PeerId] = []
        far: list[PeerId] = []
        for peer, link in self.mesh.paths.routes.links.items():
            # A path is repeatable if it was simply dialled, without a relay or hole punching.
            if (path := link.channel.path).repeatable:
                (near if self.network.is_near(path.address[0]) else far).append(peer)
        return near[:WITNESSES_MAX], far[:WITNESSES_MAX]

    async def _dial_back(self, peer: PeerId, port: int, answers: dict[PeerId, DialledBack]) -> None:
        with suppress(TransportError):
            answers[peer] = await self.mesh.paths.dial_back(peer, port)

    async def _ping(self, contact: Contact) -> None:
        """Make the DHT find out afresh whether `contact` answers by UDP."""
        with suppress(OSError, Unanswered):
            await self.node.ask_info(contact)

    # ---- reporting ----

    def _reach(self, incompatible: set[PeerId]) -> Check:
        """Return the line that counts the known, connected and unreachable members."""
        connected = self.mesh.connected()
        unreachable = self.links.unreachable()
        contacts = [contact.id for contact in self.node.contacts()]
        members = {*contacts, *connected, *unreachable} - {self.mesh.id}
        if not members and (why := self.disconnection.why()):
            # A machine that refuses the connection can be reached, and its peer is just stopped.
            ok = None if self.disconnection.are_others_stopped() else False
            return Check("reach", ok, f"no other member found: {why}", REJOIN)
        if not members:
            return Check("reach", None, "no other member found", REJOIN)
        text = f"other machines: {len(members)} known, {len(connected)} connected"
        if unreachable:
            return Check("reach", ok=False, text=f"{text}, {len(unreachable)} unreachable")
        # It is only a note if every other member has an incompatible version.
        return Check("reach", bool(connected) if members - incompatible else None, text)

    def _unreachable(self) -> Iterator[Check]:
        for obstacle, peers in self.links.obstacles().items():
            text = f"can't reach {self.links.names(peers)}: {obstacle.why}"
            if error := self.links.error(peers[0]):
                text += f" ({error})"
            yield Check("link", ok=False, text=text, hint=obstacle.remedy)

    def _inbound_check(
        self, answers: dict[PeerId, DialledBack], is_near: bool, command: str
    ) -> Check:
        """Return the line that says whether the near or the far members can dial this machine.

        `command` is the shell command that opens the port in this machine's firewall, or "".
        """
        where = "on this network" if is_near else "from outside"
        passed = [peer for peer, answer in answers.items() if not answer.error]
        peer = next(iter(passed or answers))
        address = format_address(answers[peer].endpoint)
        if passed:
            text = f"TCP {where}: {self.links.names(passed)} can dial this machine at {address}"
            return Check("inbound", ok=True, text=text)
        text = (
            f"TCP {where}: {self.links.names(list(answers))} can't dial this machine at {address} "
            f"({answers[peer].error}), so it depends on the members that it can dial"
        )
        if is_near:
            return Check("inbound", None, text, self._firewall_hint(command))
        host, port = answers[peer].endpoint
        path = self.mesh.path(peer)
        hint = f"allow TCP and UDP port {port} in the firewall of the network or cloud provider"
        # If the member sees another address than our socket has, there is a NAT in between.
        if path is not None and path.local_host != host:
            local_address = format_address((path.local_host, self._port))
            hint = (
                f"on the router, forward TCP and UDP port {port} to {local_address}. "
                "On a cloud VM, allow that port in the provider's firewall"
            )
        return Check("inbound", None, text, f"{hint}. Here: {command}" if command else hint)

    def _firewall_hint(self, command: str) -> str:
        return command or f"allow TCP and UDP port {self._port} in the firewalls on the way"

    def _directly_connected(self) -> list[PeerId]:
        """Return the contacts with a plainly dialled connection. UDP could take the same way."""
        paths = {contact.id: self.mesh.path(contact.id) for contact in self.node.contacts()}
        return [peer for peer, path in paths.items() if path is not None and path.repeatable]

    def _without_udp(self) -> list[PeerId]:
        return [peer for peer in self._directly_connected() if self.node.is_tunnelled(peer)]

    def _udp(self, command: str) -> Iterator[Check]:
        blocked = self._without_udp()
        if working := [peer for peer in self._directly_connected() if peer not in blocked]:
            text = f"UDP works with {self.links.names(working)}"
            if self.links.unreachable():
                text += " (this check leaves out the unreachable machines)"
            yield Check("udp", ok=True, text=text)
        if blocked:
            text = f"UDP does not work with {self.links.names(blocked)}, so TCP is used instead"
            hint = "grid doctor there" if working else self._firewall_hint(command)
            yield Check("udp", None, text, hint)

    def _nat_checks(self) -> Iterator[Check]:
        if hosts := self.mesh.paths.seen_hosts():
            text = f"this machine is behind a NAT: members see it at {' and '.join(hosts)}"
            yield Check("nat", ok=True, text=text)

    def _relays(self) -> Iterator[Check]:
        names = self.links.names
        connected = self.mesh.connected()
        if chosen := [peer for peer in self.relays.chosen if peer in connected]:
            text = f"members that can't dial this machine reach it through {names(chosen)}"
            yield Check("relay", ok=True, text=text)
        peers_by_relay: dict[PeerId, list[PeerId]] = {}
        for peer in connected:
            if (path := self.mesh.path(peer)) is not None and path.relay is not None:
                peers_by_relay.setdefault(path.relay, []).append(peer)
        for relay, peers in peers_by_relay.items():
            yield Check(
                "relay", ok=True, text=f"{names([relay])} relays the traffic with {names(peers)}"
            )
        if relay_clients := self.mesh.paths.relay.members():
            yield Check("relay", ok=True, text=f"this machine relays for {names(relay_clients)}")
        if self.profile.options.relay is False:
            yield Check("relay", None, "this machine relays for nobody, because of --no-relay")
        elif rate := self.profile.options.relay_bytes_per_s:
            text = f"this machine relays at most {format_limit(rate)}/s, because of --relay-rate"
            yield Check("relay", ok=True, text=text)
