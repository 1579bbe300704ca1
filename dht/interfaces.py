"""Lists the IP addresses of this machine's network interfaces.

No program can tell which of its addresses another machine can reach. A peer therefore offers all of
them, and the other side tries them side by side. The order matters only where there is room for a
few, as in an invite.

Reading the interfaces takes several milliseconds on a machine with containers, and every handshake
needs the addresses. One reading is therefore reused for `FRESH_S`, unless a default route changes.
"""

from __future__ import annotations

import functools
import socket
import time
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address
from typing import Final, TypeAlias

import ifaddr

Interface: TypeAlias = IPv4Interface | IPv6Interface
"""An address together with its subnet."""

FRESH_S: Final = 8.0
"""The longest time for which a change of the interfaces can go unnoticed."""
ROUTES_FRESH_S: Final = 0.5
"""The same for the default routes, which are cheap to read and change when a laptop moves."""
BRIDGES: Final = ("docker", "br-", "virbr", "lxcbr", "lxdbr", "podman", "cni", "veth", "vmnet")
"""The prefixes of the names of interfaces that usually lead only to this machine's own containers
and virtual machines. Their addresses come last.
"""
ROUTE_PROBES: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8:ffff::1"))
"""An address beyond any local network, for each IP version. Both are reserved for documentation
(RFC 5737 and RFC 3849), so they belong to no real host.
"""


def own_interfaces() -> tuple[Interface, ...]:
    """Return this machine's addresses with their subnets, best first.

    The addresses of the default routes come first. Within each rank, IPv4 comes before IPv6.
    """
    return tuple(_interfaces())


def own_hosts() -> list[str]:
    """Return this machine's addresses, best first, except loopback and link-local ones."""
    addresses = dict.fromkeys(each.ip for each in own_interfaces())
    return [str(each) for each in addresses if not (each.is_loopback or each.is_link_local)]


def is_bridge(host: str) -> bool:
    """Return whether `host` is this machine's address on an interface in `BRIDGES`."""
    return any(bridge and str(each.ip) == host for each, bridge in _interfaces().items())


def is_near(host: str) -> bool:
    """Return whether `host` is an IP address in one of this machine's own subnets."""
    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or any(address in each.network for each in own_interfaces())


def _interfaces() -> Mapping[Interface, bool]:
    """Map each address, best first, to whether it belongs to one of the `BRIDGES`."""
    now_s = time.monotonic()
    return _read(now_s // FRESH_S, _default_hosts(now_s // ROUTES_FRESH_S))


@functools.lru_cache(maxsize=1)
def _read(period: float, default: tuple[str, ...]) -> Mapping[Interface, bool]:
    """Read the interfaces, unless the previous call had the same arguments.

    `period` numbers the current time slot, and serves only to expire the cache.
    """
    on_bridge: dict[Interface, bool] = {}
    for adapter in ifaddr.get_adapters():
        for ip in adapter.ips:
            each = (
                IPv4Interface((ip.ip, ip.network_prefix))
                if isinstance(ip.ip, str)
                else IPv6Interface((ip.ip[0], ip.network_prefix))
            )
            if each.version == 4 or each.is_link_local or can_bind_ipv6(str(each.ip)):
                on_bridge[each] = adapter.nice_name.startswith(BRIDGES)

    def rank(each: Interface) -> tuple[bool, bool, int, str]:
        return str(each.ip) not in default, on_bridge[each], each.version, str(each.ip)

    return {each: on_bridge[each] for each in sorted(on_bridge, key=rank)}


def can_bind_ipv6(host: str) -> bool:
    """Return whether a socket can be bound to an IPv6 address.

    It can't if the system lacks IPv6. The kernel also lists addresses that can't be used, because
    it is still checking for a duplicate on the network, or has found one.
    """
    with suppress(OSError), socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
        probe.bind((host, 0))
        return True
    return False


@functools.lru_cache(maxsize=1)
def _default_hosts(period: float) -> tuple[str, ...]:
    """Return the source address of the default route of each IP version that has one."""
    hosts = []
    for family, remote_host in ROUTE_PROBES:
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket sends nothing, but makes the kernel choose the interface.
            probe.connect((remote_host, 9))
            hosts.append(probe.getsockname()[0])
    return tuple(hosts)
