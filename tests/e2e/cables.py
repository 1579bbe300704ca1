"""Builds isolated networks for tests, out of Linux network namespaces.

Each peer gets its own namespace, and a bridge in a further namespace connects them. Nothing outside
these namespaces is changed.

To cut a connection in one direction, the sender's neighbour (ARP) table gets a permanent entry with
a wrong MAC address for the target. Packets to the target are then silently lost, while packets from
the target still arrive.
"""

from __future__ import annotations

import contextlib
import os
import subprocess

from tests.e2e.grids import Peer

NOBODY = "02:00:00:00:ff:ff"
"""A MAC address that no interface has."""


def ip(*words: str) -> None:
    """Run `ip`. Raises CalledProcessError."""
    subprocess.run(["ip", *words], check=True, capture_output=True, text=True)


class Cables:
    """A network with one namespace for each of `count` peers, all on one bridge."""

    def __init__(self, count: int) -> None:
        self._names = [f"grid-{os.getpid()}-{i}" for i in range(count)]
        self._hub = f"grid-{os.getpid()}-hub"
        self._network = "10.143.7"

    def lay(self) -> None:
        """Create the namespaces and the bridge. Raises CalledProcessError."""
        ip("netns", "add", self._hub)
        ip("-n", self._hub, "link", "add", "hub", "type", "bridge")
        ip("-n", self._hub, "link", "set", "hub", "up")
        for i, name in enumerate(self._names):
            ip("netns", "add", name)
            ip(
                "-n",
                name,
                "link",
                "add",
                "eth0",
                "type",
                "veth",
                "peer",
                "name",
                f"port{i}",
                "netns",
                self._hub,
            )
            ip("-n", self._hub, "link", "set", f"port{i}", "master", "hub", "up")
            for interface in ("lo", "eth0"):
                ip("-n", name, "link", "set", interface, "up")
        self.number(self._network)

    def number(self, network: str, *, multicast: bool = True) -> None:
        """Give every namespace a new address in `network`, as a router might after a reset."""
        self._network = network
        for i, name in enumerate(self._names):
            ip("-n", name, "addr", "flush", "dev", "eth0")
            ip("-n", name, "addr", "add", f"{self.address(i)}/24", "dev", "eth0")
            if not multicast:
                ip("-n", name, "route", "add", "unreachable", "224.0.0.0/4")

    def remove(self) -> None:
        """Delete the namespaces."""
        for name in (*self._names, self._hub):
            with contextlib.suppress(subprocess.CalledProcessError):
                ip("netns", "del", name)

    def address(self, i: int) -> str:
        """Return the IP address of peer number `i`."""
        return f"{self._network}.{i + 1}"

    def plug(self, peer: Peer, i: int, *words: str, listen: str = "") -> Peer:
        """Start a peer in its namespace."""
        peer.wrapper = ["ip", "netns", "exec", self._names[i]]
        return peer.start(*words, listen=listen or f"{self.address(i)}:0")

    def cut(self, source: int, target: int) -> None:
        """Drop all packets that peer `source` sends to peer `target`."""
        neighbour = (self.address(target), "dev", "eth0", "lladdr", NOBODY, "nud", "permanent")
        ip("-n", self._names[source], "neigh", "replace", *neighbour)

    def reconnect(self, source: int, target: int) -> None:
        """Undo `cut`, so that packets from `source` reach `target` again."""
        ip("-n", self._names[source], "neigh", "del", self.address(target), "dev", "eth0")
