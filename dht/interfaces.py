"""Lists the IP addresses of this machine's network interfaces.

No program can tell which of its addresses another machine can reach. A peer therefore offers all of
them, and the other side tries them side by side. The order matters only where there is room for a
few, as in an invite.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_address
from typing import Final

import ifaddr

BRIDGES: Final = ("docker", "br-", "virbr", "lxcbr", "lxdbr", "podman", "cni", "veth", "vmnet")
"""The prefixes of the names of interfaces that usually lead only to this machine's own containers
and virtual machines. Their addresses come last.
"""
ROUTE_PROBES: Final = ((socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8:ffff::1"))
"""An address beyond any local network, for each IP version. Both are reserved for documentation
(RFC 5737 and RFC 3849), so they belong to no real host.
"""


def own_hosts() -> list[str]:
    """Return this machine's addresses, except loopback and link-local ones.

    The addresses of the default routes come first. Within each rank, IPv4 comes before IPv6.
    """
    default = _default_hosts()
    ranked = sorted(
        (str(each.ip) not in default, name.startswith(BRIDGES), each.version, str(each.ip))
        for name, each in _interfaces()
        if not (each.ip.is_loopback or each.ip.is_link_local)
    )
    return list(dict.fromkeys(host for *_, host in ranked))


def is_bridge(host: str) -> bool:
    """Return whether `host` is this machine's address on an interface in `BRIDGES`."""
    return any(str(each.ip) == host and name.startswith(BRIDGES) for name, each in _interfaces())


def is_near(host: str) -> bool:
    """Return whether `host` is an IP address in one of this machine's own subnets."""
    try:
        address = ip_address(host)
    except ValueError:
        return host == "localhost"
    return address.is_loopback or any(address in each.network for _, each in _interfaces())


def _interfaces() -> list[tuple[str, IPv4Interface | IPv6Interface]]:
    return [
        (
            adapter.nice_name,
            IPv4Interface((ip.ip, ip.network_prefix))
            if isinstance(ip.ip, str)
            else IPv6Interface((ip.ip[0], ip.network_prefix)),
        )
        for adapter in ifaddr.get_adapters()
        for ip in adapter.ips
    ]


def _default_hosts() -> list[str]:
    """Return the source address of the default route of each IP version that has one."""
    hosts = []
    for family, beyond in ROUTE_PROBES:
        with suppress(OSError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            # Connecting a UDP socket sends nothing, but makes the kernel choose the interface.
            probe.connect((beyond, 9))
            hosts.append(probe.getsockname()[0])
    return hosts
