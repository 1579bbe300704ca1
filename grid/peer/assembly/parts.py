"""Lists all parts of a peer, and builds those that no other group of parts needs.

A *part* is an object whose method `declare` registers its message handlers, commands and background
tasks (see `grid.peer.wiring`). Listeners are called in the order of registration, so the order of
the list matters. `Parts._list` gives the constraints.

Most parts come ready-made, in four groups: `local` has this machine's state and storage, `net` its
connections, `work` runs tasks, and `lead` hosts and leads jobs.
"""

from __future__ import annotations

from collections.abc import Callable

from grid.peer.aside_blobs import AsideBlobs
from grid.peer.assembly.connections import Connections
from grid.peer.assembly.leadership import Leadership
from grid.peer.assembly.local import Local
from grid.peer.assembly.work import Work
from grid.peer.commands.detaching import Detaching
from grid.peer.commands.disk import Disk
from grid.peer.commands.file_commands import FileCommands
from grid.peer.commands.grid_commands import GridCommands
from grid.peer.commands.job_commands import Commands
from grid.peer.commands.notifications import Notifications
from grid.peer.commands.settings import Settings
from grid.peer.gpus.monitor import GpuMonitor
from grid.peer.jobs.hubs import Hubs
from grid.peer.jobs.job_messages import JobMessages, LogMessages
from grid.peer.leaving import Leaving
from grid.peer.members.newcomers import Newcomers
from grid.peer.network.diagnostics import Diagnostics
from grid.peer.network.locations import Whereabouts
from grid.peer.policy.refusals import refusals
from grid.peer.router import MessageRouter
from grid.peer.shells.entering import Entering
from grid.peer.shells.hosting import Hosting
from grid.peer.shells.locating import Locating
from grid.peer.upkeep import Upkeep
from grid.peer.usage.exchange import LedgerExchange
from grid.peer.watching.polls import Polls
from grid.peer.watching.stacks import Stacks
from grid.peer.watching.traces import Traces
from grid.peer.wiring import Part
from grid.storage.exchange import Exchange


class Parts:
    """Builds the handlers of the user's commands, and lists all parts in `in_order`."""

    def __init__(
        self,
        local: Local,
        router: MessageRouter,
        net: Connections,
        work: Work,
        lead: Leadership,
        stop: Callable[[], None],
    ) -> None:
        self._lead = lead
        profile = local.profile
        mesh = net.mesh
        node = net.node
        wall_s = local.machine.wall_s
        self._ledgers = LedgerExchange(local.home, profile, net.members, node, mesh, wall_s)
        self.leaving = Leaving(
            local.home,
            profile,
            lead.hosted,
            self._ledgers,
            lead.repair,
            work.files.leave,
            lead.capacities,
            lead.rest_controller.apply,
        )
        self.monitor = GpuMonitor(
            profile,
            local.machine,
            work.services.sandbox,
            net.supervisor,
            self._offer_changed,
            work.helper.offer_changed,
        )
        self.grid_commands = GridCommands(
            node,
            mesh,
            profile,
            net.presence,
            local.jobs,
            lead.quarantine,
            lead.job_list,
            net.members,
            wall_s,
            self.leaving.hand_over_files,
            self.leaving.leave,
            stop,
            lambda: refusals(
                datagrams=node.counters, connections=mesh.counters, messages=router.counters
            ),
            net.releases,
            net.links,
            net.disconnection,
            Diagnostics(
                local.network, mesh, node, net.links, net.disconnection, net.relays, profile
            ),
            net.inventory,
            lambda: work.services.shares,
            self.monitor.checks,
        )
        self._job_commands = _job_commands(net, work, lead)
        self.settings = Settings(
            local.home,
            profile,
            work.services,
            work.helper,
            self.monitor,
            self._offer_changed,
            local.machine.probe,
        )
        self.in_order = [router, *self._list(local, net, work, lead)]

    def _offer_changed(self) -> None:
        self._lead.rest_controller.apply()
        self._lead.capacities.announce()

    def _list(self, local: Local, net: Connections, work: Work, lead: Leadership) -> list[Part]:
        """Return the parts in the order in which they hear of connections and start their tasks.

        - `Access` is first, because the others ask it what a connected peer may do.
        - A new connection carries this peer's policy and roster before anything about jobs.
        - The replicas hear of a lost peer before the runs that they lead.
        - After a change of the policy, runs are given up before the helper looks at their jobs.

        A *replica* is this peer's copy of a job's log, and a *run* executes a job that is led here.
        The *helper* asks other peers for work, and runs their jobs' tasks.
        """
        home = local.home
        profile = local.profile
        jobs = local.jobs
        mesh = net.mesh
        # A hub is a peer that combines the messages between a leader and its helpers.
        hubs = Hubs(
            mesh,
            net.outgoing,
            net.supervisor,
            net.access.check,
            helps=lambda peer: any(job.leader == peer for job in work.helper.jobs.values()),
            has_idle_slots=lambda: local.slots.free > 0,
        )
        locating = Locating(jobs)
        hosting = Hosting(work.services, net.access, locating)
        return [
            net.access,
            net.members,
            AsideBlobs(home.path, local.store),
            work,
            lead.gossip,
            hubs,
            JobMessages(jobs, work.helper, lead.hosted, hubs),
            LogMessages(lead.replicas, work.files.node.group),
            net.presence,
            *_keeping_jobs(lead),
            FileCommands(work.files, Exchange(home.staging, home.staging)),
            net.relays,
            Traces(jobs, lead.queries, work.services, mesh),
            Upkeep(lead.hosted, lead.retention),
            net.links,
            net.disconnection,
            self._ledgers,
            Whereabouts(net.node, mesh, net.relays, profile),
            Newcomers(home, local.membership, local.network, net.node, mesh),
            net.inventory,
            net.releases,
            work.wheels,
            lead.readiness,
            lead.file_servers,
            lead.queries.local,
            self.grid_commands,
            self._job_commands,
            lead.submissions,
            Notifications(home.path, lead.queries, net.supervisor, net.presence.tell),
            self.settings,
            Disk(home, jobs, work.services, mesh),
            self.monitor,
            Polls(
                jobs,
                lead.job_list,
                lead.queries,
                net.inventory,
                lambda: lead.rest_controller.is_paused,
            ),
            Stacks(jobs, lead.queries, local.slots, mesh),
            locating,
            hosting,
            Entering(hosting, lead.queries, mesh),
        ]


def _job_commands(net: Connections, work: Work, lead: Leadership) -> Commands:
    return Commands(
        lead.queries,
        lead.job_list,
        lead.submissions,
        lead.hosted,
        lead.led,
        net.presence,
        work.services,
        net.node,
        lead.owner_requests,
        lead.cancellations,
        lead.holdings,
        net.releases,
        Detaching(
            lead.hosted,
            lead.led.candidates,
            net.inventory,
            lead.rest_controller.neighbours,
            lead.job_queue,
        ),
    )


def _keeping_jobs(lead: Leadership) -> list[Part]:
    """Return the parts that lead, queue and keep jobs, in their order within `Parts._list`."""
    return [
        lead.led,
        lead.hosted,
        lead.holdings,
        lead.dependencies,
        lead.job_queue,
        lead.dormancy,
        lead.offers,
        lead.capacities,
        lead.reserving,
        lead.retries,
        lead.adoption,
        lead.repair,
        lead.removals,
        lead.rest_controller,
        lead.quarantine,
    ]
