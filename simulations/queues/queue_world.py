"""Plays the users of a queue, and checks that each accepted job ends as it should.

Nobody follows a detached job, because a question may wake it and so hide that the queue would not
have. The users ask for the results only once all jobs have ended.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import trio

from grid.ipc.control_client import ControlError
from grid.peer.queue import job_queue
from grid.protocol.job import CANCELLED, FAILED, FINISHED, JobId
from simulations import faults, outages, world
from simulations.queues import old_processor
from simulations.queues.watch import Watch, fits
from simulations.scenario import Scenario
from simulations.scene import SimJob

AWAKE_JOBS: Final = 1
"""The product's limit is lowered to this in small worlds, so that their jobs sleep too."""
SLOWING: Final = frozenset({"slow", "stall", "clock", "children"})
"""The kinds of fault that can use up a job's `--timeout` without troubling a machine."""
SUBMISSIONS_PER_S: Final = 40
"""The rate at which a long queue is filled."""


class QueueWorld(world.World):
    """A world whose jobs wait for each other."""

    def __init__(
        self, of: Scenario, seed: int, folder: Path, show: Callable[[str], None] | None = None
    ) -> None:
        super().__init__(of, seed, folder, show)
        self.watch = Watch(self)
        self.by_number: dict[int, SimJob] = {}

    async def play(self) -> None:
        """See `World.play`."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.watch.run)
            await self.plot()
            self.watch.gate.set()
            if await self._drain():
                await self.checks.pins()
                for job in self.jobs:
                    await self._check_outcome(job)
            nursery.cancel_scope.cancel()
        await self._end()

    async def plot(self) -> None:
        """Submit the jobs, inject the faults, and repair those."""
        self.watch.gate.set()
        async with trio.open_nursery() as troubles:
            for number, spec in enumerate(self.scenario.job):
                self.nursery.start_soon(self.enqueue, number, spec.at_s)
            for number, fault in enumerate(self.scenario.fault):
                kind = (faults.KINDS | outages.KINDS)[fault.kind]
                troubles.start_soon(kind, faults.Fault(self, number, dict(fault.options)))
            await self.until(self._all_final, self.scenario.faults_s)
            troubles.cancel_scope.cancel()
        await faults.heal(self)
        self.healed = True
        await self._start_all()
        # A pause may outlast its fault, if the machine's clock has jumped back.
        for host in self.hosts:
            if host.peer and host.peer.services.slots.rests_because:
                with suppress(ControlError):
                    await host.ask("resume", {})

    async def enqueue(self, number: int, delay_s: float = 0.0) -> None:
        """Submit a job, and cancel it when its time has come."""
        spec = self.scenario.job[number]
        await trio.sleep(delay_s)
        await self.until(lambda: all(each in self.by_number for each in spec.after), math.inf)
        steps = [self.by_number[each] for each in spec.after]
        if not all(step.id for step in steps):
            self.by_number[number] = steps[0]  # The user has no id to write after `--after`.
            return
        after = [(bytes.fromhex(step.id), f"job{step.number}", True, ".") for step in steps]
        job = self.by_number[number] = await self.submit_job(number, spec, after=after)
        if job.id:
            self.watch.accepted(number)
            if spec.cancel_s < math.inf:
                await trio.sleep(spec.cancel_s)
                await self.cancel(job)

    async def cancel(self, job: SimJob) -> None:
        """Cancel a job on its submitter, and repeat that until the command succeeds."""
        job.is_cancelled = True
        self.trace.add("cancel", job.number)
        while job.number not in self.watch.ended:
            with suppress(ControlError):
                await job.host.ask("cancel", {"job": job.id})
                return
            await trio.sleep(world.RETRY_S)

    def _can_run(self, job: SimJob) -> bool:
        return job.spec.program == "alone" or any(fits(job.spec, host) for host in self.hosts)

    def _is_due(self, job: SimJob) -> bool:
        """Return True if the job has yet to end, and should do so without its user."""
        if not job.id or job.number in self.watch.ended:
            return False
        would_end = self._can_run(job) or job.spec.timeout_s > 0
        return job.is_cancelled or (would_end and self.watch.ended.issuperset(job.spec.after))

    def _all_final(self) -> bool:
        are_submitted = len(self.by_number) == len(self.scenario.job)
        return are_submitted and not any(map(self._is_due, reversed(self.jobs)))

    async def _drain(self) -> bool:
        """Wait for the jobs that can end, and then cancel the rest. Return True if all end."""
        if await self._ends(self.scenario.settle_s):
            for job in self.jobs:
                job.id = job.id or self._find_unconfirmed(job)
                if job.id and job.number not in self.watch.ended and not self._can_run(job):
                    job.is_cancelled = True
                    self.nursery.start_soon(self.cancel, job)
            if await self._ends(self.scenario.settle_s):
                return True
        stuck = [self._describe(job) for job in self.jobs if self._is_due(job)]
        self.violation("\n  ".join([f"{len(stuck)} jobs don't end", *stuck[:5]]))
        return False

    def _find_unconfirmed(self, job: SimJob) -> str:
        """Return the id of a job that the grid keeps although its submission broke off, or ""."""
        peers = [host.peer for host in self.hosts if host.peer]
        hosted = [held for peer in peers for held in peer.jobs.hosted_jobs()]
        waiting = [held for held in hosted if held.notes and not self._can_run(job)]
        return next(
            (each.job.hex() for each in waiting if each.spec.name == f"job{job.number}"), ""
        )

    def _describe(self, job: SimJob) -> str:
        text = f"job {job.number}:"
        for host in self.hosts:
            if host.peer and (held := host.peer.jobs.hosted_job(JobId(bytes.fromhex(job.id)))):
                text += f" {held.life.phase} on {host.name} ({held.life.role.name})"
        return text

    async def _check_outcome(self, job: SimJob) -> None:
        if not job.id:
            return
        host, stdout = self.rng.choice([each for each in self.hosts if each.up]), bytearray()

        def event(name: str, data: dict[str, Any], body: bytes) -> None:
            if name == "stdout":
                stdout.extend(body)

        try:
            with trio.fail_after(world.AGREE_S):
                outcome = await host.ask("result", {"job": job.id, "stdout": True}, event)
        except (ControlError, trio.TooSlowError) as error:
            self.violation(f"{host.name} doesn't get the result of job {job.number}: {error!r}")
            return
        job.outcomes[host.name] = outcome
        self.count(f"{outcome['state']} jobs")
        is_right = {
            FINISHED: job.expected.printed(bytes(stdout)),
            CANCELLED: job.is_cancelled,
            FAILED: self._may_fail(job, outcome),
        }
        if not is_right[outcome["state"]]:
            self.violation(f"job {job.number} ended as {outcome}, and printed {bytes(stdout)!r}")

    def _may_fail(self, job: SimJob, outcome: dict[str, Any]) -> bool:
        error = (outcome["error"] or {}).get("message", "")
        if "did not start, because" in error:
            steps = [self.by_number[each] for each in job.spec.after]
            states = [each["state"] for step in steps for each in step.outcomes.values()]
            return any(state != FINISHED for state in states)
        if job.spec.timeout_s and "time limit" in error:
            is_slowed = any(fault.kind in SLOWING for fault in self.scenario.fault)
            return is_slowed or bool(self.watch.troubled_s) or not self._can_run(job)
        runs = (each for (number, _), each in self.watch.runs.items() if number == job.number)
        ran_on = [run.host for each in runs for run in each]
        fitting = [host for host in self.hosts if fits(job.spec, host)]
        if job.spec.program != "alone" and old_processor.may_fail(
            ran_on, fitting, self.watch.troubled_s
        ):
            return True
        # A job fails if all machines have tried to start it, and none has ever been able to.
        return "can be had" in error and bool(self.watch.unable)


class LongQueue(QueueWorld):
    """A world in which all jobs wait at once, and the laptop is then switched off for good."""

    async def plot(self) -> None:
        """See `QueueWorld.plot`."""
        thresholds = gc.get_threshold()
        gc.set_threshold(200_000, 10, 10)
        gc.enable()
        try:
            await trio.sleep(2)
            async with trio.open_nursery() as nursery:
                for number in range(len(self.scenario.job)):
                    nursery.start_soon(self.enqueue, number)
                    await trio.sleep(1 / SUBMISSIONS_PER_S)
            self.hosts[0].is_away = True
            await self.hosts[0].kill()
            self.watch.gate.set()
            await self._ends(self.scenario.settle_s)
        finally:
            gc.set_threshold(*thresholds)


def run(
    of: Scenario,
    seed: int,
    show: Callable[[str], None] | None = None,
    make: type[QueueWorld] = QueueWorld,
) -> world.Report:
    """Run a small queue to its end."""
    with patch.object(job_queue, "AWAKE_JOBS", AWAKE_JOBS):
        return world.run(of, seed, show, make)
