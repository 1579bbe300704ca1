"""The NAT routers of the simulated network, which behave like Linux's masquerading.

A *site* is a private network behind one router, such as a home or a lab. A packet that leaves the
site gets the router's address and one of its ports. A packet from outside is let in only if it goes
to such a port, and comes from exactly the address and port to which that port has sent. Everything
else is dropped without a word, and so is a packet that the site sends to its own public address.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, Literal, NamedTuple, TypeVar

import trio

from dht.network import Address

FLOW_S = 30.0
"""The time for which a router or firewall remembers an idle flow, as Linux does for UDP."""
FIRST_FREE_PORT = 40_000
LAST_FREE_PORT = 60_999

Protocol = Literal["tcp", "udp"]
K = TypeVar("K")
V = TypeVar("V")


class Flow(NamedTuple):
    """The packets between one local port and one remote endpoint."""

    protocol: Protocol
    port: int
    remote: Address


class FlowTable(Generic[K, V]):
    """A table that forgets an entry `FLOW_S` after it was last put."""

    def __init__(self) -> None:
        self._entries: OrderedDict[K, tuple[float, V]] = OrderedDict()

    def put(self, key: K, value: V) -> None:
        now_s = trio.current_time()
        self._entries[key] = (now_s + FLOW_S, value)
        self._entries.move_to_end(key)
        while next(iter(self._entries.values()))[0] < now_s:
            self._entries.popitem(last=False)

    def get(self, key: K) -> V | None:
        entry = self._entries.get(key)
        return entry[1] if entry is not None and entry[0] >= trio.current_time() else None


class Ports:
    """A source of ephemeral port numbers."""

    def __init__(self) -> None:
        self._last = FIRST_FREE_PORT

    def take(self) -> int:
        self._last = self._last + 1 if self._last < LAST_FREE_PORT else FIRST_FREE_PORT
        return self._last


class Site:
    """A private network and its router. The site's name is the router's public address.

    With `keeps_ports`, a flow leaves from the port that its host chose, unless another host uses
    that port for the same destination. A simultaneous open then works. Otherwise each flow gets a
    new port, which no third machine can predict.
    """

    def __init__(self, name: str, keeps_ports: bool) -> None:
        self.name = name
        self.keeps_ports = keeps_ports
        self.forwarded: dict[int, tuple[str, int]] = {}
        """The host's name and port for each public port that is open to everyone."""
        self.ports = Ports()
        """The hosts of a site share these ports. Real hosts pick theirs at random, and so collide
        just as rarely.
        """
        self._public_ports: FlowTable[tuple[str, Flow], int] = FlowTable()
        self._owners: FlowTable[Flow, tuple[str, int]] = FlowTable()

    def leave(self, host: str, flow: Flow) -> Address:
        """Record that a packet of `host` leaves the site, and return its public source address."""
        port = self._public_ports.get((host, flow))
        if port is None:
            port = flow.port if self.keeps_ports else self.ports.take()
            while self._owners.get(flow._replace(port=port)) is not None:
                port = self.ports.take()
        self._public_ports.put((host, flow), port)
        self._owners.put(flow._replace(port=port), (host, flow.port))
        return self.name, port

    def enter(self, flow: Flow) -> tuple[str, int] | None:
        """Return the host's name and port for a packet from outside, or None if it is dropped."""
        return self._owners.get(flow) or self.forwarded.get(flow.port)
