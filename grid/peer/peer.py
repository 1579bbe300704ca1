"""Starts and runs a peer.

`grid join` calls `serve`, which prepares the peer's home (its data folder) and runs a `Peer`. This
module decides the order of the start, and `grid.peer.assembly` builds the parts:

1. Load the machine's membership. If it has none, join a grid or create a new one.
2. Open the network port. The port serves both the *mesh* and the DHT. The mesh is the set of
   encrypted connections to other peers. The DHT lets peers find each other.
3. Build the parts, and let them declare their handlers and tasks (see `grid.peer.wiring`).
4. Load the jobs' logs. Then let other peers' messages in, and start the background tasks.
5. Open the control socket for the user's commands, and report that the peer is ready.

A *part* is an object that handles some messages, commands or background tasks. The parts are built
in groups, each of which may use the earlier ones: `Local` needs no network, `Connections` reaches
other members, `Work` runs tasks, `Leadership` stores and leads jobs, and `Parts` adds the rest.

All parts run in one trio nursery. An unexpected exception in a part's background task ends only
that task (see `dht.supervision`). When `serve` returns, all tasks, child processes and sockets of
the peer are gone.
"""

from __future__ import annotations

import logging
import random
import secrets
from contextlib import suppress
from functools import partial

import msgspec
import trio

from dht.kademlia.saved import decode_contacts
from dht.network import Address, Network, RealNetwork
from dht.node import Node
from dht.supervision import Supervisor
from grid.ipc.control_client import DISPLACED, DISPLACED_TEXT, ControlError
from grid.peer.assembly.connections import Connections
from grid.peer.assembly.leadership import Leadership
from grid.peer.assembly.local import Local
from grid.peer.assembly.parts import Parts
from grid.peer.assembly.work import Work, local_workspaces
from grid.peer.control import UNREACHABLE, Call
from grid.peer.home import Home, JoinOptions
from grid.peer.leaving import Leaving
from grid.peer.machine import Machine
from grid.peer.members.membership import check_still_member, enrol, identity_of
from grid.peer.metrics_option import OFF
from grid.peer.migration import migrate
from grid.peer.network.listening import listen
from grid.peer.reports import BOOTSTRAP_S, Report, Reports
from grid.peer.router import MessageRouter
from grid.protocol.gossip.job_board import JobBoard
from grid.replication import aside
from grid.worker.processes.watch import Limits


async def serve(
    options: JoinOptions, report: Report, network: Network | None = None
) -> JoinOptions | None:
    """Run a peer until it is cancelled or the user runs `grid leave`.

    If `grid set` has stopped the peer, return the options with which the caller must run it again.
    `report` receives the events for the user (see `grid.peer.reports`). Raises ConfigError or
    ControlError if the peer can't start or has to stop.
    """
    # The DHT's library would otherwise log each step of each lookup.
    logging.getLogger("kademlia").setLevel(logging.WARNING)
    home = Home.open(options.home, create=True)
    with home.lock():
        # Convert a home that an older release wrote. Normally this does nothing, because `grid
        # join` has already converted the home while showing its progress.
        migrate(home, lambda done, total: None)
        (home.path / DISPLACED).unlink(missing_ok=True)
        aside.reset_reports(home.path)
        # The DHT would overwrite a damaged contacts file. We therefore read the file first with
        # `aside.read`, which moves it to a safe place if it is damaged.
        aside.read(home.path, home.contacts, decode_contacts)
        # Complete the options with the settings that are saved in the home.
        options = home.settle(options, save=False)
        with local_workspaces(home, options.scratch_bytes or 0):
            peer = Peer(home, options, report, network or RealNetwork())
            await peer.run()
        return peer.successor


class Peer:
    """One running peer. `run` may be called only once.

    `run` keeps the main parts in public attributes, through which simulations observe the peer.
    """

    def __init__(
        self,
        home: Home,
        options: JoinOptions,
        report: Report,
        network: Network,
        machine: Machine | None = None,
    ) -> None:
        """Prepare a peer in `home`, whose lock the caller must hold.

        Tests that run many peers in one process pass a simulated `network` and `machine`.
        """
        self.identity = identity_of(home)
        self.board = JobBoard()
        """The jobs that this peer has heard of through gossip."""
        self.stop = trio.CancelScope()
        self.successor: JoinOptions | None = None
        """The options for the next start, if `grid set` has stopped this peer."""
        self._home = home
        self._options = options
        self._network = network
        self._reports = Reports(report, options)
        self._machine = machine or Machine()
        self._rng = random.Random(secrets.randbits(64))
        self._started_s = self._machine.wall_s()
        self._work = Work()

    async def run(self) -> None:
        """Serve until this call or `self.stop` is cancelled.

        Raises ControlError if the machine can't join its grid, if it is revoked, or if another
        machine with the same identity displaces it.
        """
        home = self._home
        options = self._options
        name = options.name or ""
        membership, bootstrap = await enrol(
            home, options.invite, self.identity, self._network, name, options.via
        )
        limits = self._machine.limit(
            Limits(
                name, options.memory_bytes, options.scratch_bytes, options.processes, options.cores
            )
        )
        local = Local(
            home,
            options,
            membership,
            self._machine,
            self._network,
            self._rng,
            self._started_s,
            self.board,
            self._work.idle_because,
        )
        self.jobs = local.jobs
        self.archive = local.archive
        with self.stop:
            async with trio.open_nursery() as nursery:
                net = await self._connect(nursery, local, bootstrap)
                await self._start(nursery, local, net, limits)
                await self._reports.ready(net.members, net.disconnection)
                await trio.sleep_forever()
        # The peer has stopped. If its user didn't ask for that, raise the reason. It is also left
        # in the home, where later `grid` commands find it.
        if self.mesh.duplicates.displaced.is_set():
            (home.path / DISPLACED).touch()
            raise ControlError("twin", *DISPLACED_TEXT)
        if membership.amendments.is_revoked(membership.chain):
            # This raises the error that explains the revocation.
            check_still_member(home, membership)

    async def _connect(
        self, nursery: trio.Nursery, local: Local, bootstrap: list[Address]
    ) -> Connections:
        """Open the port, and build the parts that use it. Incoming messages wait in the router."""
        # The lambdas refer to `net`, which is built below. The router calls them only once `_start`
        # has set its event `ready`.
        self.router = MessageRouter(
            local.store,
            local.wiring,
            lambda peer, message: net.access.check(peer, message),
            lambda hello: net.members.admission.admit(hello),
            local.names.look_up,
        )
        self.mesh, node = await listen(
            nursery,
            local.home,
            local.profile,
            self.router,
            bootstrap,
            local.network,
            local.machine,
            local.rng,
        )
        # This is read from the peer's greeting, because a simulated peer may have another release.
        self.board.needs.own_release = local.profile.hello().version
        net: Connections = Connections(
            local,
            self.mesh,
            node,
            Supervisor(nursery),
            bootstrap,
            self._reports,
            lambda job: self._work.helper.over(job),
            self.stop.cancel,
        )
        self.links, self.inventory, self.members = net.links, net.inventory, net.members
        nursery.start_soon(self._stop_if_displaced, node)
        return net

    async def _stop_if_displaced(self, node: Node) -> None:
        """Stop the peer if it must yield to a clone, another machine with the same identity."""
        await self.mesh.duplicates.displaced.wait()
        # Leave the DHT without a goodbye message. The other machine has the same id, so a goodbye
        # would make peers conclude that the other machine has left.
        node.polite = False
        self.stop.cancel()

    async def _restart(self, leaving: Leaving, call: Call) -> None:
        """Hand the work over, and stop. No answer is sent: the command sees its connection close.

        The parameter "options" has the options for the next start. Without it, the command starts
        the next peer itself. Files in grid:// stay here, because the machine is back in seconds.
        Raises ControlError if a job would be lost, unless the parameter "force" is set.
        """
        # The second list of `stranded` has the `grid.connect()` jobs. They have no log, so they
        # can't be resumed after the restart.
        _, connected_runs = self.jobs.stranded()
        if connected_runs and not call.params.get("force"):
            names = ", ".join(run.spec.name for run in connected_runs)
            text = f"a restart would end {names}, whose script runs here with grid.connect()"
            raise ControlError("jobs-here", text, "try again when it has ended, or add --force")
        await call.note("Restarting the peer")
        self.successor = msgspec.convert(call.params.get("options"), JoinOptions | None)
        try:
            # A peer that has begun to hand over takes no work, so it must stop even after Ctrl-C.
            with trio.CancelScope(shield=True):
                await leaving.leave(partial(_note, call), forget=False)
        finally:
            self.stop.cancel()
        await trio.sleep_forever()

    async def _start(
        self, nursery: trio.Nursery, local: Local, net: Connections, limits: Limits
    ) -> None:
        """Build and start the parts that deal with jobs, and open the sockets for the user."""
        work = self._work
        wiring = local.wiring
        options = self._options
        await work.start(local, net, limits, nursery)
        leadership = Leadership(local, net, work)
        self.files, self.services, self.helper = work.files, work.services, work.helper
        self.replicas = leadership.replicas
        self.capacities = leadership.capacities
        parts = Parts(local, self.router, net, work, leadership, self.stop.cancel)
        for part in parts.in_order:
            part.declare(wiring)
        wiring.methods(self._reports.started)
        wiring.command("stop_programs", lambda call: parts.leaving.stop_programs(call.note))
        wiring.command("restart", partial(self._restart, parts.leaving))
        # Two things must be known before `replicas.run` resumes a job. One is the machine's tags,
        # which depend on its stored secrets and its GPUs. The other is whether the machine *rests*,
        # which means that it takes no tasks at present, for example because its user has paused it.
        await parts.settings.secrets_changed()
        await parts.monitor.search()
        leaving = parts.leaving
        await leadership.rest_controller.start(
            leaving.hand_over_files, leaving.leave, self.stop.cancel
        )
        await nursery.start(leadership.replicas.run)
        self.router.ready.set()
        wiring.start(net.supervisor)
        await nursery.start(local.machine.control(local.home).serve, wiring.commands)
        # `--trust` names other members, so give the DHT a moment to find them.
        if options.trust:
            with trio.move_on_after(BOOTSTRAP_S):
                await net.node.ready.wait()
            await local.profile.trust.add(options.trust, parts.grid_commands.names)
        if options.metrics and options.metrics != OFF:
            from grid.peer.watching.metrics.collector import PeerCollector
            from grid.peer.watching.metrics.endpoint import Endpoint

            holdings = work.files.node.holdings
            refused = parts.grid_commands.refused
            collector = PeerCollector(
                local.slots, local.jobs, net.mesh, holdings, leadership.rest_controller, refused
            )
            endpoint = Endpoint(local.profile.metrics, collector.render)
            await nursery.start(endpoint.run, options.metrics, local.network)


async def _note(call: Call, text: str) -> None:
    """Show progress to the command, which may have gone."""
    with suppress(*UNREACHABLE):
        await call.note(text)
