"""Runs one simulation, called a world: real peers on simulated machines, with jobs and faults.

A world is one trio run on a virtual clock. First the machines start, then jobs are submitted and
faults happen. Once all jobs are final, or the time for faults is over, all faults are repaired.
Every job must then become final within the scenario's time limit, and the checkers inspect the
remaining state.

All random choices derive from the world's seed. Each failed check is recorded as a violation, with
its time. The world continues after a violation, so that later ones are reported too.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import json
import math
import random
import shutil
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import trio
from blake3 import blake3

from grid.ipc.control_client import ControlError
from grid.protocol.job import JobKind
from grid.protocol.traits import Trait
from grid.worker.processes.environment import python_minor
from simulations import drawn, faults, hooks, outages, scenario
from simulations.aftermath import Aftermath
from simulations.checks import Checks
from simulations.doubles import sources
from simulations.doubles.clock import WorldClock
from simulations.host import Host, memberships
from simulations.programs import input_of, serial
from simulations.scene import Scene, SimJob

RETRY_S = 1.0
"""The pause before a follower (a user who watches a job) repeats a refused request."""
AGREE_S = 30.0
"""The time that all members have to report a job as final, once all jobs are final."""
WITHOUT_S = 60.0
"""The time that jobs get to end without a machine that is away."""
READY_S = 30.0
STARTING_S = 10.0
"""All machines are switched on within this time, however many they are."""
MEMORY = Path("/dev/shm")
"""The in-memory file system that holds the peers' data folders, if it exists."""


@dataclass
class Report:
    """The result of a run. The counters and durations are only informative."""

    scenario: str
    seed: int
    violations: list[str] = field(default_factory=list)
    trace_hash: str = ""
    trace_lines: int = 0
    virtual_s: float = 0.0
    real_s: float = 0.0
    counters: dict[str, float] = field(default_factory=dict)

    @property
    def ok(self) -> bool:
        """True if the run had no violation."""
        return not self.violations


class World(Scene):
    """One run of a scenario."""

    def __init__(
        self,
        of: scenario.Scenario,
        seed: int,
        folder: Path,
        show: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(of, seed, folder, show)
        self.checks = Checks(self)

    # ---- the run ----

    async def run(self) -> None:
        """Run the world, from the start of the first machine to the last check."""
        admit = memberships(random.Random(f"grid {self.seed}"), self.scenario.is_drawn)
        self.hosts = [Host(self, number, admit) for number in range(self.scenario.peers)]
        count = self.scenario.followers or len(self.hosts)
        self.followers = (
            self.hosts if count >= len(self.hosts) else self.rng.sample(self.hosts, count)
        )
        async with trio.open_nursery() as self.nursery:
            await self._begin()
            await self.play()
            self.nursery.cancel_scope.cancel()

    async def play(self) -> None:
        """Submit the jobs, inject the faults, and check the outcome. All machines are up."""
        async with trio.open_nursery() as troubles:
            for number, job in enumerate(self.scenario.job):
                self.nursery.start_soon(self._submit, number, job)
            for number, fault in enumerate(self.scenario.fault):
                kind = (faults.KINDS | outages.KINDS)[fault.kind]
                troubles.start_soon(kind, faults.Fault(self, number, dict(fault.options)))
            ended = await self.until(self._all_final, self.scenario.faults_s)
            if self.scenario.ends_despite_faults and not ended:
                self.violation("the jobs have not ended, although the faults allow them to")
                for each in self.jobs:
                    self.checks.explain(each)
            troubles.cancel_scope.cancel()
        await faults.heal(self)
        self.healed = True
        await self._start_all()
        await self.checks.ends_without_submitters()
        if any(host.is_away for host in self.hosts) and not await self._ends(WITHOUT_S):
            # The job may rightly wait for the machine that is away.
            for host in self.hosts:
                host.is_away = False
            await self._start_all()
        if not await self._ends(self.scenario.settle_s):
            for each in self.jobs:
                if not each.outcomes:
                    self.violation(
                        f"job {each.number} is not final {self.scenario.settle_s:g} s after all healed"
                    )
                    self.checks.explain(each)
        else:
            await self.checks.agreement(AGREE_S)
            # A job that was never accepted may still run, and would need the machines that go.
            if self.scenario.after and not self.violations and all(job.id for job in self.jobs):
                await Aftermath(self, self.checks).run()
        await self._end()

    async def _start_all(self) -> None:
        hosts = [host for host in self.hosts if not host.is_away]
        # A fault may have ended too late to interrupt a `grid leave`. That peer is still up for a
        # moment, and would stay off for good if it were skipped here.
        await self.until(lambda: not any(host.is_stopping for host in hosts), READY_S)
        for host in hosts:
            if not host.up:
                host.start(self.nursery)
        await self.until(lambda: all(host.ready.is_set() for host in hosts), READY_S)

    async def _ends(self, within_s: float) -> bool:
        """Return True once all jobs are final, or False after `within_s`."""
        return await self.until(self._all_final, within_s)

    async def _begin(self) -> None:
        for host in self.hosts:
            host.start(self.nursery)
            await trio.sleep(self.rng.random() * min(0.2, STARTING_S / len(self.hosts)))
        with trio.move_on_after(READY_S) as patience:
            for host in self.hosts:
                await host.ready.wait()
        if patience.cancelled_caught:
            self.violation("a peer did not become ready")

    async def _end(self) -> None:
        """Stop all peers as SIGTERM does, and check that they leave nothing behind."""
        if not self.violations:
            await self.checks.pins()
        for host in self.hosts:
            if host.up:
                await host.stop()
        self.checks.leaks()
        if (leaders := self.counters.get("leaderships", 0)) > self.scenario.leaderships_max:
            self.violation(f"{leaders} leaders are more than {self.scenario.leaderships_max:g}")
        for name in self.scenario.expects:
            if not self.counters.get(name):
                self.violation(f"the scenario expects {name}, but there were none")

    def _all_final(self) -> bool:
        return len(self.jobs) == len(self.scenario.job) and all(
            job.outcomes or job.lost for job in self.jobs
        )

    # ---- jobs ----

    async def _submit(self, number: int, spec: scenario.Job) -> None:
        await trio.sleep(spec.at_s + self.rng.random() * 0.1)
        job = await self.submit_job(number, spec)
        for follower in self.followers if job.id else ():
            self.nursery.start_soon(self._follow, job, follower)

    async def submit_job(self, number: int, spec: scenario.Job, **options: Any) -> SimJob:
        """Submit a job once its submitter is up. The result has no id if it was not accepted."""
        expected = serial(spec.program, spec.tasks, spec.mean_s)
        host = self.hosts[spec.submitter] if spec.submitter >= 0 else self.rng.choice(self.hosts)
        await self.until(lambda: host.up and host.ready.is_set(), math.inf)
        job = SimJob(number, spec, expected, host)
        tarball = self.folder / f"job{number}.tar"
        _pack(tarball, json.dumps([spec.program, spec.tasks, spec.mean_s]).encode())
        submission = {
            "name": f"job{number}",
            "script": "job.py",
            "argv": [],
            "env": {"TOKEN": "a peer without the job's key can't run it"},
            "code": str(tarball),
            "python": python_minor(),
            "options": {
                "replicas": spec.replicas,
                "strict": spec.strict,
                "alone-after": spec.alone_after_s,
                "retries": spec.retries,
                "seed": number,
                "verify": spec.verify,
                "cpus": spec.cpus,
                "gpus": spec.gpus,
                "tags": spec.tags,
                "priority": spec.priority,
                "memory": spec.memory_bytes,
                "timeout": spec.timeout_s,
                "script-on": spec.script_on,
                **options,
            },
        }
        if spec.is_command:
            submission |= {"kind": JobKind.COMMANDS, "needs": [Trait.COMMANDS]}
        if spec.is_resumable:
            submission["needs"] = [Trait.COMMANDS, Trait.RESUMABLE]
        if spec.program == "files":
            submission |= _stage_inputs(self.folder / f"inputs{number}", spec.tasks)

        def event(name: str, data: dict[str, Any], body: bytes) -> None:
            said[name] = data
            if name == "preparing":
                # The files are copied, so the job must end even if the command is cut short.
                job.id = str(said["submitted"]["job"])
            elif name == "accepted":
                job.id, job.can_close = str(data["job"]), bool(data.get("can_close"))
                accepted.set()

        accepted, said = trio.Event(), dict[str, Any]()
        try:
            if spec.detaches:
                await host.ask("submit", {"submission": submission, "detach": True}, event)
            else:
                self.nursery.start_soon(_stay, host, submission, event, accepted)
                await accepted.wait()
                job.lost = "" if job.id else "the peer did not accept it"
        except ControlError as error:
            if not job.id:
                job.lost = str(error)
                if not host.killed and not self.scenario.fault:
                    self.violation(f"job {number} was refused: {error}")
        self.trace.add("submitted", host.name, number, job.id[:8] or job.lost)
        job.submitted_s = trio.current_time()
        self.checks.accepted(job)
        self.jobs.append(job)
        return job

    async def _follow(self, job: SimJob, host: Host) -> None:
        """Follow the job to its end as a user of this machine, even if the peer fails meanwhile."""
        at = {"stdout": 0, "stderr": 0}

        def event(name: str, data: dict[str, Any], body: bytes) -> None:
            if name in at:
                self.checks.shown(
                    job, host.name, 1 if name == "stdout" else 2, int(data["offset"]), body
                )
                at[name] = int(data["offset"]) + len(body)
            elif name == "final":
                self.checks.final(job, host, data)

        while host.name not in job.outcomes:
            with contextlib.suppress(ControlError):
                params = {
                    "job": job.id,
                    "from_stdout": at["stdout"],
                    "from_stderr": at["stderr"],
                    "prints": False,
                }
                await host.ask("follow", params, event)
            await trio.sleep(RETRY_S)


async def _stay(
    host: Host,
    submission: dict[str, Any],
    event: Callable[[str, dict[str, Any], bytes], None],
    answered: trio.Event,
) -> None:
    """Submit a job as a user who keeps watching it, and set `answered` at the latest afterwards."""
    with contextlib.suppress(ControlError):
        await host.ask("submit", {"submission": submission}, event)
    answered.set()


def _pack(path: Path, script: bytes) -> None:
    with tarfile.open(path, "w") as tar:
        info = tarfile.TarInfo("job.py")
        info.size = len(script)
        tar.addfile(info, io.BytesIO(script))


def _stage_inputs(folder: Path, count: int) -> dict[str, Any]:
    """Write a pack for each input file, and return the entries of a submission that name them."""
    folder.mkdir()
    rows = []
    for number in range(count):
        data = input_of(number)
        name = blake3(data).hexdigest()
        (folder / name).write_bytes(data)
        rows.append((f"{number}.bin", len(data), name, 0))
    (folder / "packs").write_bytes(b"".join(bytes.fromhex(name) for _, _, name, _ in rows))
    (folder / "manifest").write_text(json.dumps(rows))
    return {"manifest": str(folder / "manifest"), "packs": str(folder / "packs")}


# ---- running one ----


def keep_garbage() -> None:
    """Never free the finished worlds of this process, which should run only a few large ones.

    A world leaves millions of objects in cycles, and collecting them takes long.
    """
    gc.disable()
    atexit.register(gc.freeze)


@contextlib.contextmanager
def _folder() -> Iterator[Path]:
    base = MEMORY if MEMORY.is_dir() else None
    folder = Path(tempfile.mkdtemp(prefix="grid-world-", dir=base))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def run(
    of: scenario.Scenario,
    seed: int,
    show: Callable[[str], None] | None = None,
    make: Callable[[scenario.Scenario, int, Path, Callable[[str], None] | None], World] = World,
) -> Report:
    """Run a world to its end."""
    began_s = time.perf_counter()
    report = Report(of.name, seed)
    if of.is_drawn and not of.after:
        of = drawn.draw(of, seed)
    freezes = of.disk.stall > 0 or any(fault.kind in faults.FREEZES for fault in of.fault)
    with _folder() as folder, sources.installed(seed, freezes):
        world = make(of, seed, folder, show)
        with hooks.installed(world, world.checks):
            clock = WorldClock()
            collects = gc.isenabled()
            gc.disable()  # a run is short, and all of it is alive until the end
            try:
                trio.run(world.run, clock=clock)
            except Exception as error:
                world.violation("the world broke", error)
            finally:
                if collects:
                    gc.enable()
        report.violations = world.violations
        report.trace_hash, report.trace_lines = world.trace.digest, world.trace.lines
        report.virtual_s = clock.now_s
        report.counters = world.counters
    report.real_s = time.perf_counter() - began_s
    return report
