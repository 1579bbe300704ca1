"""The peer's handlers for `grid status`, `grid trust`, `grid leave` and `grid doctor`.

The command line sends these requests over the control socket. Each handler returns plain data,
which the command line formats or prints as JSON.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import trio

from dht.address import format_address
from dht.core.identity import PeerId
from dht.node import Unanswered
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.control import Call
from grid.peer.members.inventory import Inventory, status_keys
from grid.peer.members.profile import read_info, row
from grid.peer.members.releases import Releases, read_any_info, update_checks
from grid.peer.metrics_option import metrics_checks
from grid.peer.policy import refusals
from grid.peer.policy.shares import shares_in_environment
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL
from grid.worker import gpu_devices

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.job_list import JobList
    from grid.peer.members.members import Members
    from grid.peer.members.presence import Presence
    from grid.peer.members.profile import Profile
    from grid.peer.network.checkup import Checkup
    from grid.peer.network.links import Links
    from grid.peer.network.solitude import Solitude
    from grid.peer.policy.quarantine import Quarantine
    from grid.peer.wiring import Wiring
    from grid.protocol.occupancy import Occupancy
    from grid.transport.mesh import Mesh

STATUS_PEERS_MAX: Final = 1_000
STATUS_S: Final = 2.0
"""The time that other peers have to answer `grid status`. A slower peer is shown as "silent"."""
STATUS_JOBS_MAX: Final = 100
Note: TypeAlias = Callable[[str], Awaitable[None]]


@dataclass
class GridCommands:
    """The handlers of the commands about the grid and this machine."""

    grid: bytes
    node: Node
    mesh: Mesh
    profile: Profile
    presence: Presence
    jobs: JobRegistry
    quarantine: Quarantine
    job_list: JobList
    members: Members
    wall_s: Callable[[], float]
    hand_over_files: Callable[[Note, bool], Awaitable[None]]
    """A function that hands this machine's part of the grid's shared file system over to other
    machines. If its second argument is true, it raises ControlError when files would be lost.
    """
    hand_over: Callable[[Note, bool], Awaitable[None]]
    """A function that hands the running jobs and tasks over to other machines. If its second
    argument is true, it also deletes this machine's membership.
    """
    stop: Callable[[], None]
    refused: Callable[[], dict[str, dict[str, int]]]
    """A function that returns the counts of the traffic that this peer has rejected."""
    releases: Releases
    links: Links
    solitude: Solitude
    checkup: Checkup
    inventory: Inventory

    def declare(self, wiring: Wiring) -> None:
        """Handle the commands about the grid as a whole."""
        wiring.methods(self.status, self.trust, self.leave, self.doctor)

    async def status(self, call: Call | None = None) -> Any:
        """Return the data of `grid status`: all machines, the latest jobs, and recent events."""
        me, presence = self.jobs.me, self.presence
        contacts = [contact for contact in await self.node.crawl() if contact.id != me][
            :STATUS_PEERS_MAX
        ]
        rows = {
            contact.id: _unanswered(contact.id, "silent", presence)
            | {"address": format_address(contact.address)}
            for contact in contacts
        }
        jobs: list[dict[str, Any]] = []

        async def ask_jobs() -> None:
            jobs.extend(
                await self.job_list.rows({row["leader"] for row in self.jobs.known().values()})
            )

        accounts: dict[PeerId, Occupancy | None] = {}

        async def ask_resources() -> None:
            accounts.update(await self.inventory.survey())

        async def ask(contact: Any) -> None:
            try:
                rows[contact.id] |= read_any_info(await self.node.ask_info(contact, STATUS_S))
                presence.met(contact.id, rows[contact.id]["name"])
            except (OSError, Unanswered, CodecError):
                pass

        with trio.move_on_after(STATUS_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask_jobs)
                nursery.start_soon(ask_resources)
                for contact in contacts:
                    nursery.start_soon(ask, contact)
        unreachable = self.links.unreachable()
        for peer in unreachable:
            if peer not in rows or rows[peer]["state"] == "silent":
                rows.setdefault(peer, _unanswered(peer, "silent", presence))
                rows[peer]["name"] = self.links.name(peer)
        names = {row["name"] for row in rows.values()}
        for peer, gone_s in presence.gone().items():
            if peer in unreachable:
                continue
            # A lost machine (one that we have lost contact with) is shown as "gone", unless it has
            # just answered. A lost machine is left out if it has no row yet and another row has its
            # name. It has then probably rejoined with a new identity.
            if (
                rows[peer]["state"] == "silent"
                if peer in rows
                else presence.name(peer) not in names
            ):
                rows[peer] = _unanswered(peer, "gone", presence) | {
                    "gone_s": gone_s,
                    "left": self.node.has_left(peer),
                }
        rows = {
            peer: found
            for peer, found in rows.items()
            if peer not in self.members.out or found["state"] == "alive"
        }
        own = {"id": me.hex(), "address": self.profile.address} | read_info(self.profile.info())
        updates = self.releases.annotate(own, rows)
        roles = self.members.directory.roles()
        for peer, found in (*rows.items(), (me, own)):
            found["role"] = roles.get(peer, "")
            found |= self._link(peer, unreachable.get(peer, "")) | status_keys(accounts.get(peer))
        for peer, address in presence.copies().items():
            (own if peer == me else rows.get(peer, {}))["copy"] = address
        for peer, owner, job, until_s in self.quarantine.findings():
            finding = {"owner": owner.hex(), "job": job.hex(), "until_s": until_s}
            (own if peer == me else rows.get(peer, {})).setdefault("quarantined", []).append(
                finding
            )
        # A peer reports an ended job as removed once it has deleted its own copy of the job. We
        # leave such jobs out instead of showing that state, which could be wrong. Only the peers
        # that ran the jobs' scripts were asked, and another machine may still have a copy.
        known = [row for row in jobs or self.jobs.known().values() if row["state"] != REMOVED]
        now_s, wall_s = trio.current_time(), self.wall_s()
        return {
            "grid": self.grid.hex(),
            "self": me.hex(),
            "peers": [own, *sorted(rows.values(), key=lambda row: (row["name"], row["id"]))],
            # Running jobs come first. The sort is stable, so each group stays ordered newest first.
            "jobs": sorted(known, key=lambda row: row["state"] in FINAL)[:STATUS_JOBS_MAX],
            "jobs_known": self.jobs.archived.count_listed({row["id"] for row in known}),
            "alone": self.solitude.why(),
            "refused": self.refused(),
            "metrics": self.profile.metrics,
            "updates": updates,
            "news": [
                {"at_s": wall_s - (now_s - at_s), "text": text} for at_s, text in presence.news
            ],
        }

    def _link(self, peer: PeerId, why: str) -> dict[str, Any]:
        """Return a row's keys about the link to `peer`. `why` is "" unless it is unreachable."""
        way, relay, _ = ("unreachable", None, why) if why else self.links.of(peer)
        return {
            "link": way,
            "relay": relay.hex() if relay else "",
            "relay_name": self.links.name(relay) if relay else "",
            "unreachable_because": why,
        }

    async def trust(self, call: Call) -> Any:
        """Change the list of machines that this peer trusts, and return the resulting list.

        The request's parameter "peers" names the machines to add. If the parameter "drop" is set,
        those machines are removed instead.
        """
        words = [str(word) for word in call.params["peers"]]
        if call.params.get("drop"):
            self.profile.trust.remove(words)
        else:
            await self.profile.trust.add(words, self.names)
        return self.profile.trust.describe()

    async def names(self) -> dict[str, str]:
        """Return the names of the grid's machines by their ids."""
        return {peer["id"]: peer["name"] for peer in (await self.status())["peers"]}

    async def leave(self, call: Call) -> Any:
        """Hand this machine's work over to others, reply, and stop the peer.

        If the request's parameter "forget" is set, the machine also gives up its membership. If
        that would lose jobs or files, ControlError is raised unless the parameter "force" is set.
        """

        async def note(text: str) -> None:
            await call.event("note", {"text": text})

        forget = bool(call.params.get("forget", False))
        alone, attached = self.jobs.stranded()
        if (alone or attached) and forget and not call.params.get("force"):
            names = ", ".join(run.spec.name for run in (*alone, *attached))
            hint = (
                "wait for these jobs to end, have another machine join, or abandon them with: "
                "grid leave --forget --force"
            )
            raise ControlError("jobs-here", f"no other machine keeps a copy of {names}", hint)
        await self.hand_over_files(note, forget and not call.params.get("force"))
        for run in alone:
            end = (
                "will be lost, because this machine is giving up its membership"
                if forget
                else "will continue when this machine joins again"
            )
            await note(f"{run.spec.name} is stored only on this machine, so it {end}")
        for run in attached:
            await note(
                f"{run.spec.name} will end, because a process on this machine runs its script"
            )
        await self.hand_over(note, forget)
        await call.reply({})
        self.stop()
        return {}

    async def doctor(self, call: Call) -> Any:
        """Return those checks of `grid doctor` that need a running peer."""
        outdated = await self.releases.outdated()
        incompatible = [
            PeerId(bytes.fromhex(each["id"])) for each in outdated if not each["can_talk"]
        ]
        shares = [*(self.profile.options.shares or ()), *shares_in_environment()]
        gpus = await trio.to_thread.run_sync(
            gpu_devices.checks,
            self.profile.options.gpus,
            self.profile.slots.gpus.devices,
            abandon_on_cancel=True,
        )
        return {
            "checks": [
                *await self.checkup.run(incompatible),
                *self.profile.trust.checks(shares),
                *gpus,
                refusals.check(self.refused()),
                *metrics_checks(self.profile.metrics),
                *update_checks(outdated),
            ]
        }


def _unanswered(peer: PeerId, state: str, presence: Presence) -> dict[str, Any]:
    """Return the row of `grid status` for a machine that has not answered."""
    return {"id": peer.hex(), "address": ""} | row(presence.name(peer), state=state)
