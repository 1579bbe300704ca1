"""Chooses the addresses that an invite carries.

An invite has room for only `ADDRESSES_MAX` addresses, and each makes its text longer. The inviter
can't know where the new machine is, so it lists one address for each network through which the
machine might come. The last place goes to another member. That member admits the new machine if the
inviter is offline or can't be dialled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv6Network
from typing import TYPE_CHECKING

from dht.address import UNSPECIFIED, Address, format_address, parse_address
from dht.core.invite import ADDRESSES_MAX
from dht.core.membership import Role
from dht.kademlia.protocol import is_loopback
from grid.transport.channel import Way
from grid.transport.dialling import likely_address

if TYPE_CHECKING:
    from dht.network import Network
    from dht.node import Node
    from grid.peer.members.profile import Profile
    from grid.transport.mesh import Mesh


def for_invite(profile: Profile, node: Node, mesh: Mesh, network: Network) -> tuple[str, ...]:
    """Return this peer's most useful addresses, followed by one of another member."""
    offered = [address for address in map(parse_address, profile.addresses()) if address]
    own_addresses = useful(offered, len(profile.advertised()), network.is_bridge)
    others = [each for each in _other_members(node, mesh, network) if each not in own_addresses]
    fallback = others[:1]
    return tuple(map(format_address, (*own_addresses[: ADDRESSES_MAX - len(fallback)], *fallback)))


def useful(
    offered: Sequence[Address], advertised: int, is_bridge: Callable[[str], bool]
) -> list[Address]:
    """Return those of a peer's addresses that add a way to reach it, best first.

    The first `advertised` addresses were given by the user, and keep their places, as does the
    machine's main address after them. Of the rest, those of container bridges are left out, and so
    are further IPv6 addresses in one subnet, which are mostly temporary. IPv4 comes first: a VPN's
    address must not be crowded out, and a home router lets no IPv6 connection in either.
    """
    by_subnet: dict[object, Address] = {}
    for host, port in offered[advertised:]:
        # The first address is the main one, which is kept even if it is on a bridge.
        if not (by_subnet and is_bridge(host)):
            by_subnet.setdefault(_subnet(host), (host, port))
    detected = list(by_subnet.values())
    # Only an IPv6 host has a colon, so the sort puts IPv4 first.
    return [
        *offered[:advertised],
        *detected[:1],
        *sorted(detected[1:], key=lambda each: ":" in each[0]),
    ]


def _subnet(host: str) -> object:
    """Return the /64 network of an IPv6 address. Any other host is returned unchanged."""
    try:
        return IPv6Network((host, 64), strict=False)
    except ValueError:
        return host


def _other_members(node: Node, mesh: Mesh, network: Network) -> list[Address]:
    """Return an address of each member that may admit, with the most likely to answer first.

    A member that we have dialled accepts connections. If it is outside our own subnets, it probably
    accepts them from anywhere.
    """
    # Each value is (certificate chain, address, whether we have dialled the member).
    members = {
        contact.id: (node.chain_of(contact.key), contact.address, False)
        for contact in node.contacts()
    }
    for channel in mesh.channels():
        if address := likely_address(channel):
            members[channel.peer] = channel.hello.chain, address, channel.path.way is Way.DIALLED
    # Loopback addresses come last. Otherwise the order is: dialled and outside our subnets, dialled
    # and inside, not dialled and inside, not dialled and outside.
    ranked = sorted(
        (is_loopback(address[0]), not dialled, network.is_near(address[0]) == dialled, address)
        for peer, (chain, address, dialled) in members.items()
        if peer != mesh.id and address[0] not in UNSPECIFIED
        if chain and chain[-1].roles & Role.INVITE
    )
    return [address for *_, address in ranked]
