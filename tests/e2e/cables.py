"""Networks for tests: namespaces of their own, joined by a bridge in one more. Nothing outside them
is touched.

A cut in one direction is a wrong, permanent link address in one peer's neighbour table: it loses,
silently, what that peer sends to the other, and nothing that comes back.
"""

from __future__ import annotations

import contextlib
import os
import subprocess

from tests.e2e.grids import Peer

NOBODY = "02:00:00:00:ff:ff"
"""A link address that no interface has."""


def ip(*words: str) -> None:
    """Run `ip`. Raises CalledProcessError."""
    subprocess.run(["ip", *words], check=True, capture_output=True, text=True)


class Cables:
    """A namespace for each of so many peers, all on one bridge."""

    def __init__(self, count: int) -> None:
        self._names = [f"grid-{os.getpid()}-{i}" for i in range(count)]
        self._hub = f"grid-{os.getpid()}-hub"
        self._network = "10.143.7"

    def lay(self) -> None:
        """Make them. Raises CalledProcessError."""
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
        """Give all peers' machines new addresses, as a router does that has forgotten them."""
        self._network = network
        for i, name in enumerate(self._names):
            ip("-n", name, "addr", "flush", "dev", "eth0")
            ip("-n", name, "addr", "add", f"{self.address(i)}/24", "dev", "eth0")
            if not multicast:
                ip("-n", name, "route", "add", "unreachable", "224.0.0.0/4")

    def remove(self) -> None:
        """Take away what was made."""
        for name in (*self._names, self._hub):
            with contextlib.suppress(subprocess.CalledProcessError):
                ip("netns", "del", name)

    def address(self, i: int) -> str:
        """Of one peer."""
        return f"{self._network}.{i + 1}"

    def plug(self, peer: Peer, i: int, *words: str, listen: str = "") -> Peer:
        """Start a peer in its namespace."""
        peer.wrapper = ["ip", "netns", "exec", self._names[i]]
        return peer.start(*words, listen=listen or f"{self.address(i)}:0")

    def cut(self, source: int, target: int) -> None:
        """What the one sends to the other is lost from now on."""
        neighbour = (self.address(target), "dev", "eth0", "lladdr", NOBODY, "nud", "permanent")
        ip("-n", self._names[source], "neigh", "replace", *neighbour)

    def mend(self, source: int, target: int) -> None:
        """And arrives again."""
        ip("-n", self._names[source], "neigh", "del", self.address(target), "dev", "eth0")
