"""Builds a small internet out of Linux network namespaces, with homes, routers and firewalls.

    with Lab(folder) as lab:
        vm = lab.machine("vm", lab.public()).start()
        laptop = lab.machine("laptop", lab.home()).start(vm.invite)

Each machine and each router has a namespace, and so has the *backbone*, which routes between the
public subnets. Like the real internet, it silently drops packets for private addresses. No
namespace has an interface that leads out of the lab.

The kernel does the address translation and the filtering, by rules of nftables. Peers get no
`--listen` or `--advertise`, so they have to find out for themselves where they are.

`tests.e2e.cables` is enough for tests that need only one LAN, and it works without nftables.
"""

from __future__ import annotations

import itertools
import json
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path

from tests.e2e.cables import ip
from tests.e2e.grids import Grid, Peer

ANSWERS = "ct state established,related accept; meta l4proto ipv6-icmp accept"
"""Rules that let in the answers to a host's own packets, and IPv6's neighbour discovery."""
NOTHING_IN = f"iif lo accept; {ANSWERS}; drop"
"""The input rules of a workstation's firewall."""
NO_UDP = "meta l4proto udp drop"

_numbers = itertools.count()


def obstacle() -> str:
    """Return why this machine can't build a lab, or "" if it can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if missing := [name for name in ("ip", "nft", "unshare") if shutil.which(name) is None]:
        return f"{' and '.join(missing)} not found: apt install iproute2 nftables"
    rules = "table inet t { chain c { type nat hook postrouting priority 100; masquerade; }; }"
    trial = subprocess.run(["unshare", "--net", "nft", rules], capture_output=True, text=True)
    return f"this kernel allows no NAT in namespaces: {trial.stderr}" if trial.returncode else ""


@dataclass
class Subnet:
    """A switch whose first address belongs to `router`. The prefixes lack a host's number."""

    router: Host
    bridge: str
    ipv4: str
    ipv6: str = ""
    numbers: Iterator[int] = field(default_factory=lambda: itertools.count(2))


class Host:
    """A namespace with at most one cable, whose interface is `eth0`.

    All methods raise CalledProcessError if the kernel refuses.
    """

    def __init__(self, cleanup: ExitStack) -> None:
        number = next(_numbers)
        self.namespace = f"grid-{os.getpid()}-lab{number}"
        self.wrapper = ["ip", "netns", "exec", self.namespace]
        self._port = f"port{number}"
        self._subnet: Subnet | None = None
        ip("netns", "add", self.namespace)
        cleanup.callback(ip, "netns", "del", self.namespace)
        self.ip("link set lo up")
        # Duplicate address detection would make each IPv6 address unusable for a second or two.
        self.set("ipv6/conf/default/accept_dad", 0)

    def run(self, *words: str, stdin: str = "") -> str:
        """Run a command in the namespace, and return its output."""
        command = [*self.wrapper, *words]
        return subprocess.run(
            command, input=stdin, check=True, stdout=subprocess.PIPE, text=True
        ).stdout

    def ip(self, *commands: str) -> None:
        """Run commands of the program `ip` in the namespace."""
        self.run("ip", "-batch", "-", stdin="\n".join(commands) + "\n")

    def set(self, name: str, value: int) -> None:
        """Change one of the namespace's settings below /proc/sys/net."""
        self.run("tee", f"/proc/sys/net/{name}", stdin=str(value))

    # ---- cables ----

    def switch(self, bridge: str, ipv4: str, ipv6: str = "") -> Subnet:
        """Create a subnet that has this host as its router."""
        self.ip(
            f"link add {bridge} up type bridge",
            f"addr add {ipv4}1/24 dev {bridge}",
            *([f"addr add {ipv6}1/64 dev {bridge}"] if ipv6 else []),
        )
        return Subnet(self, bridge, ipv4, ipv6)

    def plug(self, subnet: Subnet, versions: tuple[int, ...] = (4,)) -> None:
        """Move the cable to `subnet`, and take its next address of each IP version."""
        self.unplug()
        self._subnet, number = subnet, next(subnet.numbers)
        self.ip(f"link add eth0 up type veth peer {self._port} netns {subnet.router.namespace}")
        subnet.router.ip(f"link set {self._port} master {subnet.bridge} up")
        for version in versions:
            prefix, bits = (subnet.ipv4, 24) if version == 4 else (subnet.ipv6, 64)
            self.ip(
                f"addr add {prefix}{number}/{bits} dev eth0", f"route add default via {prefix}1"
            )

    def unplug(self) -> None:
        """Remove the cable, and with it the host's addresses. No other host gets a sign of it."""
        if self._subnet is not None:
            self.ip("link del eth0")
            self._subnet = None

    def limit(self, mbit: int) -> None:
        """Limit the cable to `mbit` Mbit/s in each direction."""
        assert self._subnet is not None
        for host, interface in ((self, "eth0"), (self._subnet.router, self._port)):
            bucket = f"tbf rate {mbit}mbit burst 128kb latency 60ms"
            host.run("tc", "qdisc", "add", "dev", interface, "root", *bucket.split())

    def received_bytes(self) -> int:
        """Return the number of bytes that have arrived over the cable."""
        return int(self.run("cat", "/sys/class/net/eth0/statistics/rx_bytes"))

    # ---- rules ----

    def filter(self, hook: str, rules: str, kind: str = "filter") -> None:
        """Replace the nftables rules at `hook`, such as "input". Semicolons separate rules."""
        chain = f"chain {hook} {{ type {kind} hook {hook} priority 0; {rules}\n}}"
        table = f"table inet {hook}"
        self.run("nft", "-f", "-", stdin=f"{table}\ndelete {table}\n{table} {{\n{chain}\n}}\n")

    def counted(self, hook: str) -> int:
        """Return the number of packets that have passed a `counter` in the rules at `hook`."""
        listed = json.loads(self.run("nft", "--json", "list", "table", "inet", hook))["nftables"]
        steps = [step for each in listed if "rule" in each for step in each["rule"]["expr"]]
        return sum(step["counter"]["packets"] for step in steps if "counter" in step)


class Machine(Host):
    """A host with a peer."""

    def __init__(self, cleanup: ExitStack, peer: Peer) -> None:
        super().__init__(cleanup)
        self.peer = peer
        peer.wrapper = self.wrapper

    def start(self, *words: str) -> Peer:
        """Run `grid join` with the default addresses, and wait until the peer is ready."""
        return self.peer.start(*words, listen="")


class Lab:
    """The namespaces of one test, and its peers, whose data goes into `folder`."""

    def __init__(self, folder: Path) -> None:
        self.grid = Grid(folder)
        self._cleanup = ExitStack()
        self._subnets = itertools.count(1)

    def __enter__(self) -> Lab:
        with ExitStack() as self._cleanup:
            self._backbone = self._router()
            self._backbone.ip("route add blackhole 0.0.0.0/0", "route add blackhole ::/0")
            self._cleanup = self._cleanup.pop_all()
        return self

    def __exit__(self, *error: object) -> None:
        with self._cleanup:
            self.grid.__exit__(None, None, None)

    def _router(self) -> Host:
        router = Host(self._cleanup)
        router.set("ipv4/ip_forward", 1)
        router.set("ipv6/conf/all/forwarding", 1)
        return router

    def public(self) -> Subnet:
        """Create a subnet that every host can reach, from the ranges that are kept for tests."""
        number = next(self._subnets)
        return self._backbone.switch(f"net{number}", f"198.18.{number}.", f"2001:db8:{number}::")

    def home(
        self, ipv4: str = "192.168.1.", *, random_ports: bool = False, behind: Subnet | None = None
    ) -> Subnet:
        """Create a private subnet behind a router that masquerades and lets only answers in.

        The router keeps a connection's source port if it can. With `random_ports`, it picks a new
        one for each connection, so that no simultaneous open can succeed. A home `behind` another
        one has a double NAT.
        """
        router = self._router()
        router.plug(behind or self.public())
        masquerade = "masquerade fully-random" if random_ports else "masquerade"
        router.filter("postrouting", f"oifname eth0 {masquerade}", kind="nat")
        for hook in ("input", "forward"):
            router.filter(hook, f"{ANSWERS}; iifname eth0 drop")
        return router.switch("lan", ipv4)

    def machine(self, name: str, subnet: Subnet, versions: tuple[int, ...] = (4,)) -> Machine:
        """Create a machine in `subnet`, with these IP versions. Its peer is not started."""
        machine = Machine(self._cleanup, self.grid.home(name))
        machine.plug(subnet, versions)
        return machine
