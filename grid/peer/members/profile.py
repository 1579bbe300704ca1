"""Describes this peer to other peers, and decodes their descriptions.

A peer has two descriptions. Its *hello* is sent when a connection opens, and has its address, name,
version and policy (whose jobs it runs). Its *info*
is sent in a DHT datagram on request, and is the peer's row in `grid status`. The info includes the
peer's slots, which are the units of its capacity: a task normally takes one.
"""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

import grid
from dht.address import format_address, hosts_served
from dht.core.membership import Membership, Role
from dht.core.messages import Count
from dht.core.statements import NAME_CHARS_MAX
from dht.network import Address
from grid.ipc.answers.machines import Machine, SlotUse
from grid.ipc.answers.status import Metrics
from grid.peer.home import JoinOptions, parse_advertised
from grid.peer.job_registry import JobRegistry
from grid.peer.policy.trust import TrustList
from grid.protocol import codec
from grid.protocol.job import FINAL
from grid.replication import placement
from grid.transport.dialling import ADDRESSES_OFFERED_MAX
from grid.transport.hello import HelloInfo
from grid.worker.slots import Slots

LEADS_LISTED_MAX: Final = 8
IDLE_CHARS_MAX: Final = 200
"""The maximum length of the text that says why this peer takes no work. A longer text is truncated,
so that the info fits into a datagram.
"""
Runs: TypeAlias = Literal["all", "trusted", "own"]
"""The setting that says whose jobs a peer runs: all members', trusted members', or its own."""


@dataclass
class Profile:
    """This peer's name, address and state."""

    options: JoinOptions
    membership: Membership
    slots: Slots
    jobs: JobRegistry
    started_s: float
    trust: TrustList
    listening: Address = ("", 0)
    """The address on which the peer listens. It is set once the socket is open."""
    hosts: Callable[[], list[str]] = field(default=list)
    """A function that returns this machine's own IP addresses, best first."""
    seen_hosts: Callable[[], list[str]] = field(default=list)
    """A function that returns the addresses from which members see this machine through a NAT.

    `network/listening.py` assigns it once it has the mesh, which is built on this profile.
    """
    leaving: bool = False
    is_draining: bool = False
    """True if this borrowed machine starts no more tasks, because it leaves soon."""
    idle_because: Callable[[], str] = field(default=lambda: "")
    """A function that returns the reason why this peer takes no work, or ""."""
    metrics: Metrics = field(default_factory=Metrics)

    @property
    def name(self) -> str:
        """The machine's name, as users see it."""
        return self.options.name or ""

    @property
    def tenure(self) -> placement.Tenure:
        """The terms on which this machine serves the grid."""
        # A borrowed machine must have left the grid by the time `until_s`.
        if self.options.until_s:
            return placement.Tenure.BORROWED
        is_workstation = self.options.when_idle or self.options.hours not in (None, "off")
        return placement.Tenure.WORKSTATION if is_workstation else placement.Tenure.STEADY

    @property
    def address(self) -> str:
        """The best address at which other peers may reach this one, as HOST:PORT."""
        return self.addresses()[0]

    def advertised(self) -> list[Address]:
        """Return the addresses that the user gave with `--advertise`.

        A bare port is usually forwarded by a router, so it gets the host that members see.
        """
        host = [*self.seen_hosts(), *self._own_hosts()][0]
        texts = self.options.advertised or ()
        return [parse_advertised(text, self.listening[1], host) for text in texts]

    def _own_hosts(self) -> list[str]:
        return hosts_served(self.listening[0], self.hosts)

    def addresses(self) -> tuple[str, ...]:
        """Return each HOST:PORT at which other peers may reach this one, best first.

        An address at which members see this machine comes second. It is the only useful one on a
        cloud VM, and must not be crowded out by those of the machine's other interfaces.
        """
        own_hosts = self._own_hosts()
        port = self.listening[1]
        detected = [
            format_address((host, port))
            for host in (own_hosts[0], *self.seen_hosts(), *own_hosts[1:])
        ]
        advertised = map(format_address, self.advertised())
        return tuple(dict.fromkeys([*advertised, *detected]))[:ADDRESSES_OFFERED_MAX]

    def hello(self) -> HelloInfo:
        """Return the description that is sent to another peer when a connection opens."""
        info = placement.hello_info(self.started_s, self.trust.policy, self.tenure)
        addresses = self.addresses()
        return HelloInfo(
            addresses[0],
            self.name,
            grid.__version__,
            info,
            addresses,
            relays=self.options.relay is not False,
        )

    def info(self) -> bytes:
        """Return this peer's row of `grid status`, encoded in less than 1 KiB."""
        leads = [run.job for run in self.jobs.runs() if run.life.state not in FINAL]
        return codec.encode(
            (
                self.name[:NAME_CHARS_MAX],
                bytes(self.membership.owner),
                # This is the total of slots, or 0 while the machine takes no work. Peers of every
                # release add up these numbers for `grid.slots()`.
                self.slots.working,
                self.slots.busy,
                tuple(leads[:LEADS_LISTED_MAX]),
                grid.__version__,
                "leaving" if self.leaving else "alive",
                user(),
                self.idle_because()[:IDLE_CHARS_MAX],
                self.trust.policy.sandbox,
                self.trust.policy.network,
                self.runs(),
            )
        )

    def runs(self) -> Runs:
        """Return whose jobs this peer runs."""
        if not self.membership.roles & Role.WORK:
            return "own"
        if self.trust.policy.sandbox or self.trust.policy.trusts_all:
            return "all"
        return "trusted" if self.trust.names else "own"


def read_info(info: bytes, peer: bytes = b"") -> Machine:
    """Decode a peer's `Profile.info` into its row of `grid status`. Raises CodecError."""
    name, owner, slots, busy, leads, version, state, account, idle, sandbox, network, runs = (
        codec.decode(
            info,
            tuple[
                str, bytes, Count, Count, tuple[bytes, ...], str, str, str, str, bool, bool, Runs
            ],
        )
    )
    return Machine(
        peer.hex(),
        name,
        owner=owner.hex(),
        owner_name=account,
        state=state,
        slots=SlotUse(slots, busy),
        leads=[job.hex() for job in leads],
        version=version,
        idle_because=idle,
        sandbox=sandbox,
        allows_network=network,
        runs=runs,
    )


def user() -> str:
    """Return "user@host" for the account that runs this peer, for display."""
    try:
        name = getpass.getuser()
    except (OSError, KeyError):
        name = str(os.getuid())
    return f"{name}@{socket.gethostname().split('.')[0]}"[:NAME_CHARS_MAX]
