"""The peer's handlers for `grid status`, `grid trust`, `grid leave` and `grid doctor`.

The command line sends these requests over the control socket. The handlers return the structs of
`grid.ipc.answers`, which the command line formats or prints as JSON.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio
from msgspec import UNSET
from msgspec.structs import replace

from dht.address import format_address
from dht.core.callbacks import Clock
from dht.core.identity import PeerId, peer_from_hex
from dht.node import Contact, Node, Unanswered
from grid.ipc.answers.jobs import JobRow
from grid.ipc.answers.machines import Check, Checks, Machine, Quarantined, Trust
from grid.ipc.answers.status import Refused, Status
from grid.ipc.control_client import ControlError
from grid.peer.archive.archive import REMOVED
from grid.peer.control import Call
from grid.peer.members.inventory import Inventory, add_resources
from grid.peer.members.profile import Profile, read_info
from grid.peer.members.releases import Releases
from grid.peer.metrics_option import metrics_checks
from grid.peer.policy import refusals, shares
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL, PENDING
from grid.worker.sandbox.shares import Share

if TYPE_CHECKING:
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.job_list import JobList
    from grid.peer.members.members import Members
    from grid.peer.members.presence import Presence
    from grid.peer.network.diagnostics import Diagnostics
    from grid.peer.network.disconnection import Disconnection
    from grid.peer.network.links import Links
    from grid.peer.policy.quarantine import Quarantine
    from grid.peer.rest.departure import Leave
    from grid.peer.wiring import Wiring
    from grid.protocol.occupancy import Occupancy
    from grid.transport.mesh import Mesh

STATUS_PEERS_MAX: Final = 1_000
STATUS_S: Final = 2.0
"""The time that other peers have to answer `grid status`. A slower peer is shown as "silent"."""
STATUS_JOBS_MAX: Final = 100


@dataclass
class GridCommands:
    """The handlers of the commands about the grid and this machine."""

    node: Node
    mesh: Mesh
    profile: Profile
    presence: Presence
    jobs: JobRegistry
    quarantine: Quarantine
    job_list: JobList
    members: Members
    wall_s: Clock
    hand_over_files: Leave
    """A function that hands this machine's ended jobs and its part of grid:// over to other
    machines. If its second argument is true, it raises ControlError when files would be lost.
    """
    hand_over: Leave
    """A function that hands the running jobs and tasks over to other machines. If its second
    argument is true, it also deletes this machine's membership.
    """
    stop: Callable[[], None]
    refused: Callable[[], dict[str, dict[str, int]]]
    """A function that returns the counts of the traffic that this peer has rejected."""
    releases: Releases
    links: Links
    disconnection: Disconnection
    diagnostics: Diagnostics
    inventory: Inventory
    shares: Callable[[], tuple[Share, ...]]
    device_checks: Callable[[], Awaitable[list[Check]]]

    def declare(self, wiring: Wiring) -> None:
        """Handle the commands about the grid as a whole."""
        wiring.methods(self.status, self.trust, self.leave, self.doctor, self.has_other_owners)

    async def has_other_owners(self, call: Call) -> bool:
        """Return True unless all known machines, also those that are off, have this one's owner."""
        owner = self.profile.membership.owner
        return any(
            not machine.chains or machine.chains[-1][-1].owner != owner
            for machine in self.members.directory.machines().values()
        )

    async def status(self, call: Call | None = None) -> Status:
        """Return the answer for `grid status`: all machines, the latest jobs, and recent events.

        With the parameter "without_jobs", the cost does not depend on the number of jobs.
        """
        me = self.jobs.me
        local = self.job_list.local
        jobs = [] if call and call.params.get("without_jobs") else [*local.known().values()]
        rows, occupancies = await self._survey(jobs)
        unreachable = self.links.unreachable()
        self._add_absent(rows, unreachable)
        # Revoked machines (`members.out`) are shown only if they still answer.
        rows = {
            peer: row
            for peer, row in rows.items()
            if peer not in self.members.out or row.state == "alive"
        }
        own_row = read_info(self.profile.info(), me)
        own_row.address = self.profile.address
        # This adds each machine's protocol to its row, and returns those that should be updated.
        updates = self.releases.annotate(own_row, rows)
        self._add_details(rows | {me: own_row}, occupancies, unreachable)
        # A peer reports an ended job as removed once it has deleted its own copy of the job. We
        # leave such jobs out instead of showing that state, which could be wrong. Only the peers
        # that ran the jobs' scripts were asked, and another machine may still have a copy.
        job_rows = [row for row in jobs if row.state != REMOVED]
        # Running jobs come first. The sort is stable, so each group stays ordered newest first.
        job_rows.sort(key=lambda row: (row.state in FINAL, row.state == PENDING))
        rows_with_owner: list[Machine | JobRow] = [own_row, *rows.values(), *job_rows]
        for each in rows_with_owner:
            each.owner_label = self.jobs.owners.label(each.owner, each.owner_name)
        now_s = trio.current_time()
        wall_s = self.wall_s()
        return Status(
            grid=self.profile.membership.grid.hex(),
            me=me.hex(),
            peers=[own_row, *sorted(rows.values(), key=lambda row: (row.name, row.id))],
            jobs=job_rows[:STATUS_JOBS_MAX],
            jobs_known=local.archive.count_listed({row.id for row in job_rows}),
            alone=self.disconnection.why(),
            updates=updates,
            # Events are timed by trio's clock, which is converted to Unix time here.
            news=[replace(each, at_s=wall_s - (now_s - each.at_s)) for each in self.presence.news],
            metrics=self.profile.metrics,
            refused=Refused(**self.refused()),
        )

    async def _survey(
        self, jobs: list[JobRow]
    ) -> tuple[dict[PeerId, Machine], dict[PeerId, Occupancy | None]]:
        """Return the rows and the occupancies that other machines tell within `STATUS_S`.

        An occupancy describes a machine's resources and their use. A machine that doesn't answer
        keeps a row with the state "silent".

        The contents of `jobs` are replaced if their leaders' lists arrive in that time.
        """
        contacts = [each for each in await self.node.crawl() if each.id != self.jobs.me]
        rows: dict[PeerId, Machine] = {}
        occupancies: dict[PeerId, Occupancy | None] = {}

        async def ask_jobs() -> None:
            if jobs:
                jobs[:] = await self.job_list.rows({row.leader for row in jobs})

        async def ask_resources() -> None:
            occupancies.update(await self.inventory.survey())

        async def ask(contact: Contact) -> None:
            with suppress(OSError, Unanswered, CodecError):
                row = read_info(await self.node.ask_info(contact, STATUS_S), contact.id)
                row.address = format_address(contact.address)
                rows[contact.id] = row
                self.presence.met(contact.id, row.name)
                # This call only serves to remember the owner's user name.
                self.jobs.owners.label(row.owner, row.owner_name, row.id)

        with trio.move_on_after(STATUS_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask_jobs)
                nursery.start_soon(ask_resources)
                for contact in contacts[:STATUS_PEERS_MAX]:
                    name = self.presence.name(contact.id)
                    address = format_address(contact.address)
                    rows[contact.id] = Machine(contact.id.hex(), name, address, state="silent")
                    nursery.start_soon(ask, contact)
        return rows, occupancies

    def _add_absent(self, rows: dict[PeerId, Machine], unreachable: dict[PeerId, str]) -> None:
        """Add or correct the rows of the machines that are unreachable or gone."""
        for peer in unreachable:
            row = rows.setdefault(peer, Machine(peer.hex(), "", state="silent"))
            if row.state == "silent":
                row.name = self.links.name(peer)
        names = {row.name for row in rows.values()}
        for peer, gone_s in self.presence.gone().items():
            # A lost machine (one that we have lost contact with) is shown as "gone", unless it has
            # just answered. A lost machine is left out if it has no row yet and another row has its
            # name. It has then probably rejoined with a new identity.
            name = self.presence.name(peer)
            is_gone = rows[peer].state == "silent" if peer in rows else name not in names
            if is_gone and peer not in unreachable:
                left = self.node.has_left(peer)
                rows[peer] = Machine(peer.hex(), name, state="gone", gone_s=gone_s, left=left)

    def _add_details(
        self,
        rows: dict[PeerId, Machine],
        occupancies: dict[PeerId, Occupancy | None],
        unreachable: dict[PeerId, str],
    ) -> None:
        """Fill in each machine's role, link, resources, copy and quarantines."""
        roles = self.members.directory.roles()
        # A clone, or "copy", is a second machine with the same identity.
        clone_addresses = self.presence.copies()
        for peer, row in rows.items():
            row.role, row.copy = roles.get(peer, ""), clone_addresses.get(peer, UNSET)
            row.unreachable_because = unreachable.get(peer, "")
            if (path := self.mesh.path(peer)) is None:
                row.link = "unreachable" if peer in unreachable else None
            elif path.relay is None:
                row.link = "direct"
            else:
                row.link = "relayed"
                row.relay, row.relay_name = path.relay.hex(), self.links.name(path.relay)
            add_resources(row, occupancies.get(peer))
        for peer, owner, job, until_s in self.quarantine.findings():
            if peer in rows:
                finding = Quarantined(owner.hex(), job.hex(), until_s)
                rows[peer].quarantined = [*(rows[peer].quarantined or ()), finding]

    async def trust(self, call: Call) -> Trust:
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
        return {peer.id: peer.name for peer in (await self.status()).peers}

    async def leave(self, call: Call) -> None:
        """Hand this machine's work over to others, reply, and stop the peer.

        If the request's parameter "forget" is set, the machine also gives up its membership. If
        that would lose jobs or files, ControlError is raised unless the parameter "force" is set.
        """

        forget = bool(call.params.get("forget", False))
        strict = forget and not call.params.get("force")
        # These jobs can't move, for lack of another replica or because they use `grid.connect`.
        unreplicated_runs, attached_runs = self.jobs.stranded(self.mesh.connected())
        if strict and (unreplicated_runs or attached_runs):
            names = ", ".join(run.spec.name for run in (*unreplicated_runs, *attached_runs))
            hint = (
                "wait for these jobs to end, have another machine join, or abandon them with: "
                "grid leave --forget --force"
            )
            raise ControlError("jobs-here", f"no other machine keeps a copy of {names}", hint)
        await self.hand_over_files(call.note, strict)
        for run in unreplicated_runs:
            end = (
                "will be lost, because this machine is giving up its membership"
                if forget
                else "will continue when this machine joins again"
            )
            await call.note(f"{run.spec.name} is stored only on this machine, so it {end}")
        for run in attached_runs:
            await call.note(
                f"{run.spec.name} will end, because a process on this machine runs its script "
                "with grid.connect(): run that program again when this machine is back"
            )
        await self.hand_over(call.note, forget)
        await call.reply({})
        self.stop()

    async def doctor(self, call: Call) -> Checks:
        """Return those checks of `grid doctor` that need a running peer."""
        outdated = await self.releases.outdated()
        incompatible = [peer_from_hex(each.id) for each in outdated if not each.can_talk]
        return Checks(
            [
                *await self.diagnostics.run(incompatible),
                *self.profile.trust.checks([share.text for share in self.shares()]),
                *await trio.to_thread.run_sync(
                    shares.checks, self.shares(), abandon_on_cancel=True
                ),
                *await self.device_checks(),
                refusals.check(self.refused()),
                *metrics_checks(self.profile.metrics),
                # These are notes and not failures, because nothing is wrong with this machine.
                *(Check("update", None, each.text, each.hint) for each in outdated),
            ]
        )
