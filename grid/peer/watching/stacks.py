"""Collects the stacks of a job's script and running tasks from all machines, for `grid stack`.

The command is typed when something hangs, so it must not depend on any one machine. The command's
peer therefore asks the machines itself, all at once. It asks the job's leader, and the *helpers*
(the machines that run the job's tasks) that the leader names. It asks every connected member too,
since the leader may be the one that hangs.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId, peer_from_hex
from grid.ipc.answers.jobs import Description, Tally
from grid.ipc.answers.watching import Place, Stacked, Unstacked
from grid.peer.asking import try_request
from grid.peer.control import job_in
from grid.protocol import codec
from grid.protocol.job import FINAL, JobId
from grid.protocol.messages import MachineStacks, StacksWanted
from grid.protocol.reports.stacks import Stack
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.worker.processes.process import Child
    from grid.worker.slots import Runner, Slots
    from grid.worker.worker_handle import WorkerHandle

DESCRIBE_S: Final = 1.0
"""The time to wait for a job's description. After that, its latest announcement has to do."""
ANSWER_S: Final = 4.0
"""The time that a machine has to answer. It gives each of its processes half as much."""
ANSWER_BYTES_MAX: Final = 1 << 20
"""The size of the stacks in one machine's answer, which must fit into a message."""
SILENT: Final = "silent"
"""The reason why a machine's stacks are missing."""


@dataclass(eq=False)
class Stacks:
    """Answers requests for the stacks on this machine, and asks other machines for theirs."""

    jobs: JobRegistry
    queries: JobQueries
    slots: Slots
    mesh: Mesh

    def declare(self, wiring: Wiring) -> None:
        """Serve stacks to other peers and to the user."""
        wiring.request(StacksWanted, self.answer)
        wiring.command("stack", self.command)

    async def answer(self, peer: PeerId, wanted: StacksWanted) -> MachineStacks:
        """Return the stacks of a job's script and running tasks on this machine."""
        # `run` is None unless this peer leads the job. Its `place` is the script's workspace, and
        # the process with the role "driver" runs the script.
        run = self.jobs.running(JobId(wanted.job))
        stacks: list[Stack] = []

        async def of_script(driver: Child) -> None:
            stacks.insert(0, Stack(None, await driver.stack(), driver.descendants()))

        async def of_task(runner: Runner, worker: WorkerHandle) -> None:
            # The task may end while its stack is being read.
            task_before_read = runner.tracer.running(worker)
            threads = await worker.child.stack()
            if not worker.gone and (task := runner.tracer.running(worker) or task_before_read):
                stacks.append(Stack(task, threads, worker.child.descendants()))

        async with trio.open_nursery() as nursery:
            for child in run.place.processes.children if run is not None and run.place else ():
                if child.role == "driver":
                    nursery.start_soon(of_script, child)
            # A runner feeds the tasks of one job, `party.job`, to its workers.
            for runner in self.slots.runners:
                for worker in runner.workers if runner.party.job == wanted.job else ():
                    # A worker without bundles (batches of tasks) is idle.
                    if worker.bundles and not worker.gone:
                        nursery.start_soon(of_task, runner, worker)
        room_bytes = ANSWER_BYTES_MAX
        fitting = [
            stack for stack in stacks if (room_bytes := room_bytes - len(codec.encode(stack))) >= 0
        ]
        # Only the leader has `claims`, its record of the tasks that each helper holds.
        claims = run.scheduler.claims if run is not None and run.scheduler is not None else None
        helpers: list[bytes] = []
        if claims is not None:
            helpers = [peer for peer in claims.peers() if claims.total(peer)]
        return MachineStacks(
            stacks=fitting,
            omitted=len(stacks) - len(fitting),
            helpers=helpers,
            # Only a job of `grid.connect` has no log.
            is_attached=run is not None and run.replica is None,
        )

    async def command(self, call: Call) -> Stacked:
        """Send each machine's stacks as an event. Return the job's state and its missing machines.

        Raises ControlError if the job is unknown.
        """
        job = job_in(call.params)
        description = await self._describe(job)
        result = Stacked(description.name, description.state, [])
        if description.state in FINAL:
            return result
        leader = peer_from_hex(description.leader)
        # The job's description also lists machines that have long left, so `ask` replaces this list
        # with the leader's own if the leader answers.
        involved = [peer_from_hex(peer) for peer in description.peers]
        answers: dict[PeerId, MachineStacks | str] = {}

        # There are two waves of requests: first the leader and all connected peers, and after the
        # leader's request, any further helpers. A peer is entered as `SILENT` when it is asked.
        # That prevents a second request, and remains its answer if the time runs out.
        def ask_all(peers: Iterable[PeerId]) -> None:
            for peer in filter(None, peers):
                if peer not in answers:
                    answers[peer] = SILENT
                    nursery.start_soon(ask, peer)

        async def ask(peer: PeerId) -> None:
            answer = answers[peer] = await self._ask(peer, job)
            if peer == leader:
                if isinstance(answer, MachineStacks):
                    involved[:] = map(PeerId, answer.helpers)
                ask_all(involved)

        with trio.move_on_after(ANSWER_S + ANSWER_S / 2):
            async with trio.open_nursery() as nursery:
                ask_all([leader, self.jobs.me, *self.mesh.connected()])
        for peer, answer in answers.items():
            name = self.jobs.names([peer])
            if isinstance(answer, MachineStacks):
                await call.event("stacks", Place(peer.hex(), name), codec.encode(answer))
            elif peer == leader or peer in involved:
                result.missing.append(Unstacked(peer.hex(), name, answer, peer == leader))
        return result

    async def _describe(self, job: JobId) -> Description:
        """Return a description with at least the job's name, state, leader and peers."""
        entry = self.jobs.announced(job)
        if entry is None:
            return await self.queries.show(job)
        with trio.move_on_after(DESCRIBE_S):
            return await self.queries.show(job)
        return Description(
            name=entry.spec.name,
            state=entry.announcement.state,
            leader=entry.leader.hex(),
            peers={peer.hex(): Tally(0) for peer in sorted(entry.helpers)},
        )

    async def _ask(self, peer: PeerId, job: JobId) -> MachineStacks | str:
        """Return a machine's stacks, or the reason why it gave none."""
        if peer == self.jobs.me:
            return await self.answer(peer, StacksWanted(job))
        with trio.move_on_after(ANSWER_S), suppress(TransportError, trio.TooSlowError):
            await self.mesh.connect(peer)
            answer = await try_request(self.mesh, peer, StacksWanted(job), ANSWER_S, MachineStacks)
            if answer is not None:
                return answer
        return SILENT
