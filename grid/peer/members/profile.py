"""What this peer tells others of itself, and how what they tell is read."""

from __future__ import annotations

import getpass
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, Literal, TypeAlias

import trio

import grid
from dht.core.identity import PeerId
from dht.core.membership import Membership, Role
from dht.core.messages import Count
from dht.network import Address
from dht.node import Node, Unanswered
from grid.peer.home import JoinOptions, format_address
from grid.peer.job_registry import JobRegistry
from grid.peer.policy.trust import TrustList
from grid.protocol import codec, features
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL
from grid.replication import placement
from grid.transport.hello import HelloInfo
from grid.worker.slots import Slots

NAME_CHARS_MAX: Final = 64
LEADS_TOLD_MAX: Final = 8
IDLE_CHARS_MAX: Final = 200
"""A longer reason for being idle is cut: `info` has to fit into a datagram."""
SLOTS_S: Final = 1.0
"""For all peers to say how many slots they have: a script waits for it."""
Runs: TypeAlias = Literal["all", "trusted", "own"]
"""Whose jobs a peer runs."""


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
    """Where it serves; set when it does."""
    leaving: bool = False
    idle_because: Callable[[], str] = field(default=lambda: "")

    @property
    def name(self) -> str:
        """What people call this machine."""
        return self.options.name or ""

    @property
    def address(self) -> str:
        """Where other peers can reach this one."""
        return self.options.advertise or format_address(_dialable(self.listening))

    def hello(self) -> HelloInfo:
        """Return what a peer is told when a connection to it begins."""
        info = placement.hello_info(self.started_s, self.trust.policy)
        return HelloInfo(self.address, self.name, grid.__version__, info, features.SUPPORTED)

    def info(self) -> bytes:
        """Return this peer's line of `grid status`, encoded in less than 1 KiB."""
        leads = [job for job, run in self.jobs.led.items() if run.output.state not in FINAL]
        return codec.encode(
            (
                self.name[:NAME_CHARS_MAX],
                bytes(self.membership.owner),
                self.slots.total,
                self.slots.busy,
                tuple(leads[:LEADS_TOLD_MAX]),
                grid.__version__,
                "leaving" if self.leaving else "alive",
                user(),
                self.idle_because()[:IDLE_CHARS_MAX],
                self.trust.policy.sandbox,
                self.trust.policy.network,
                self._runs(),
            )
        )

    def _runs(self) -> Runs:
        if not self.membership.roles & Role.WORK:
            return "own"
        return (
            "all"
            if self.trust.policy.sandbox or self.trust.policy.trusts_all
            else "trusted"
            if self.trust.names
            else "own"
        )


def read_info(info: bytes) -> dict[str, Any]:
    """Return what `Profile.info` encoded as `grid status --json` shows it. Raises CodecError."""
    return row(
        *codec.decode(
            info,
            tuple[
                str, bytes, Count, Count, tuple[bytes, ...], str, str, str, str, bool, bool, Runs
            ],
        )
    )


def row(
    name: str,
    owner: bytes = b"",
    slots: int = 0,
    busy: int = 0,
    leads: Sequence[bytes] = (),
    version: str = "",
    state: str = "",
    user: str = "",
    idle: str = "",
    sandbox: bool | None = None,
    network: bool | None = None,
    runs: Runs | None = None,
) -> dict[str, Any]:
    """Return a peer's line of `grid status --json`, but for its id and address."""
    return {
        "name": name,
        "owner": owner.hex(),
        "owner_name": user,
        "state": state,
        "slots": {"total": slots, "busy": busy},
        "leads": [job.hex() for job in leads],
        "version": version,
        "idle_because": idle,
        "sandbox": sandbox,
        "allows_network": network,
        "runs": runs,
    }


async def count_slots(node: Node, me: PeerId, own: Slots) -> int:
    """Return the number of slots of this peer and all that answer in time, at least 1."""
    total = own.total

    async def ask(contact: Any) -> None:
        nonlocal total
        with suppress(OSError, Unanswered, CodecError):
            info = read_info(await node.ask_info(contact, SLOTS_S))
            total += info["slots"]["total"] if info["runs"] != "own" else 0

    with trio.move_on_after(SLOTS_S):
        async with trio.open_nursery() as nursery:
            for contact in await node.crawl():
                if contact.id != me:
                    nursery.start_soon(ask, contact)
    return max(1, total)


def _dialable(address: Address) -> Address:
    """Return an address that others can dial for one that may stand for all interfaces."""
    host, port = address
    if host not in ("0.0.0.0", "::"):
        return address
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            # sends nothing: it only chooses the interface (TEST-NET-1, RFC 5737)
            probe.connect(("192.0.2.1", 9))
            return probe.getsockname()[0], port
        except OSError:  # no route leads out of this network
            import ifaddr

            ips = [ip.ip for adapter in ifaddr.get_adapters() for ip in adapter.ips if ip.is_IPv4]
            return next(
                (str(ip) for ip in ips if not str(ip).startswith("127.")), "127.0.0.1"
            ), port


def user() -> str:
    """Return who runs this peer, for people."""
    try:
        name = getpass.getuser()
    except (OSError, KeyError):
        name = str(os.getuid())
    return f"{name}@{socket.gethostname().split('.')[0]}"[:NAME_CHARS_MAX]
