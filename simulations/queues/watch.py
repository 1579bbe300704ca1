"""Records each start of a task or a script, and checks how the machines are used.

What a machine holds is taken from its simulated processes, and not from the peer's own accounts.

- The tasks and the scripts without calls on a machine fit into it.
- No script starts without resources that a member has, unless that member can't start jobs.
- A task or a script starts again only for a reason that docs/use/failures.md lists.
- While the grid is calm, no machine has room for a waiting job for longer than `IDLE_S`, unless it
  holds that room back for a larger one.
- While the grid is calm, no peer leads many waiting jobs for longer than `CROWDED_S`.

A machine is *troubled* while a fault acts on it. The grid is *calm* if none has been for `CALM_S`.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial, reduce
from itertools import islice
from typing import Final, cast

import trio

from grid.ipc import wire
from grid.peer.peer import Peer
from grid.peer.queue import job_queue
from grid.protocol.job import JobId
from grid.protocol.lifecycle import WAITING
from grid.protocol.resources import Resources
from grid.worker.sharing.reservations import OVERTAKES_MAX, State
from simulations.doubles import children
from simulations.doubles.processes import SimChild
from simulations.doubles.sources import here
from simulations.host import Host
from simulations.programs import Function
from simulations.queues import old_processor
from simulations.scenario import Job, Size
from simulations.scene import Scene

SCRIPT: Final = -1
"""The number that stands for a job's script among its tasks."""
LOOK_S: Final = 0.25
IDLE_S: Final = 6.0
CROWDED_S: Final = 6.0
CALM_S: Final = 45.0
"""After a fault, peers avoid a machine for half a minute, and take some time to reconnect."""
NOTICED_S: Final = 15.0
"""A connection may end this long after the fault that has broken it."""
COMPARED_MAX: Final = 20
"""The number of waiting jobs that are compared with each machine's room."""


@dataclass(eq=False)
class Run:
    """One execution of a task or a script."""

    job: int
    host: Host
    began_s: float
    ended_s: float = math.inf
    is_complete: bool = False
    has_crashed: bool = False


def needs_of(job: Job, host: Host) -> Resources:
    """Return what one of the job's tasks takes on a machine."""
    return _needs(job).within(host.size.slots)


def _needs(job: Job) -> Resources:
    return Resources(job.cpus, job.memory_bytes, job.gpus, frozenset(job.tags))


def _total(size: Size) -> Resources:
    return Resources(size.slots, size.memory_bytes, size.gpus, frozenset(size.tags))


def fits_size(job: Job, size: Size) -> bool:
    """Return True if a machine of this size could run the job when it is empty."""
    return bool(size.slots) and _total(size).covers(_needs(job).within(size.slots))


def fits(job: Job, host: Host) -> bool:
    """Return True if the machine could run the job when it is empty."""
    return fits_size(job, host.size)


def _number(name: str) -> int:
    return int(name.removeprefix("job"))


class Watch:
    """The record of what has run in a world. It supplies the world's workers and drivers."""

    def __init__(self, scene: Scene) -> None:
        self._scene, self._specs = scene, scene.scenario.job
        self.runs = defaultdict[tuple[int, int], list[Run]](list)
        """The executions of each (job, task), in the order of their first starts."""
        self.waiting: dict[int, Job] = {}
        """The accepted jobs whose work has not begun."""
        self.ended: set[int] = set()
        self.troubled_s: dict[Host, float] = {}
        """The last time at which each machine was troubled."""
        self.unable: set[Host] = set()
        """The machines that a fault has at some time kept from starting jobs."""
        self.gate = trio.Event()
        """No task, and no script without calls, makes progress until this is set."""
        self._holding = defaultdict[Host, list[Run]](list)
        self._peers: dict[Host, Peer] = {}
        self._since_s: dict[tuple[Host, str], float] = {}
        scene.mains = {"worker": self._worker, "driver": self._driver}

    def accepted(self, job: int) -> None:
        """Begin to expect that a job starts."""
        first = SCRIPT if self._specs[job].program == "alone" else 0
        if (job, first) not in self.runs and job not in self.ended:
            self.waiting[job] = self._specs[job]

    # ---- starts ----

    async def _worker(self, child: SimChild, setup: wire.Setup) -> int:
        worker = _WatchedWorker(child, setup, lambda setup, task, value: value)
        worker.watch = self
        child.take_in(worker.take)
        return await worker.serve()

    async def _driver(self, child: SimChild, setup: wire.Setup) -> int:
        with self.running(child, SCRIPT):
            if self._specs[_number(child.name)].program == "alone":
                await self.gate.wait()
            return await children.driver(child, setup)

    @contextmanager
    def running(self, child: SimChild, task: int) -> Iterator[None]:
        """Record and check an execution, which lasts for the `with` block."""
        job, host = _number(child.name), cast("Host", here.get())
        run, spec = Run(job, host, trio.current_time()), self._specs[job]
        what = f"the script of job {job}" if task == SCRIPT else f"task {task} of job {job}"
        self._scene.trace.add("begins", host.name, what)
        is_work = task != SCRIPT or spec.program == "alone"
        holds = is_work and (task != SCRIPT or not self._is_unreserved(child, host))
        if earlier := self.runs[job, task]:
            self._scene.count("second starts")
            self._note_troubles()
            if not (self._may_repeat(earlier, run) if holds else self.troubled_s):
                before = f"{earlier[-1].host.name} at {earlier[-1].began_s:.1f} s"
                self._scene.violation(f"{what} starts again on {host.name}, after {before}")
        earlier.append(run)
        if not all(self._has_completed(each) for each in spec.after):
            self._scene.violation(f"{what} starts before the jobs {spec.after} have succeeded")
        if is_work:
            self.waiting.pop(job, None)
        if holds:
            self._hold(run, child, what)
        try:
            yield
            run.is_complete = True
        finally:
            run.ended_s = trio.current_time()
            run.has_crashed = child.exited.is_set() and not child.why
            self._scene.trace.add("ends", host.name, what, child.why)
            if holds:
                self._holding[host].remove(run)

    def _has_completed(self, job: int) -> bool:
        return any(run.is_complete for run in self.runs.get((job, SCRIPT), ()))

    def _hold(self, run: Run, child: SimChild, what: str) -> None:
        host, spec = run.host, self._specs[run.job]
        if not fits(spec, host) or self._room(host).shortage(needs_of(spec, host)):
            beside = [each.job for each in self._holding[host]]
            self._scene.violation(f"{what} overfills {host.name}, beside the jobs {beside}")
        if len(child.devices) != math.ceil(spec.gpus):
            self._scene.violation(f"{what} asks for {spec.gpus} GPUs, and got {child.devices}")
        self._holding[host].append(run)
        self._since_s.pop((host, "idle"), None)

    def _is_unreserved(self, child: SimChild, host: Host) -> bool:
        """Return True if no machine could hold a script, and its user was warned of that."""
        spec, hosts = self._specs[_number(child.name)], self._scene.hosts
        if not self.troubled_s:
            return not any(fits(spec, each) for each in hosts)
        held = host.peer.jobs.hosted_job(JobId(bytes.fromhex(child.job))) if host.peer else None
        if held is None or held.replica is None:
            return True
        if held.spec.placement and "unreserved" not in held.replica.job_state.told:
            return False
        able = [each.name for each in hosts if fits(spec, each) and each not in self.unable]
        if able and not fits(spec, host):
            self._scene.violation(f"{child.name} starts on {host.name}, although it needs {able}")
        return True

    def _may_repeat(self, earlier: list[Run], run: Run) -> bool:
        last = earlier[-1]
        since_s = last.began_s - NOTICED_S
        troubled = [host for host, at_s in self.troubled_s.items() if at_s >= since_s]
        if last.has_crashed or last.host in troubled or last.host.size.is_too_old:
            return True
        # A machine that was out of touch may not know of the earlier run.
        if run.host in troubled:
            return True
        # The result was not yet in the log, or all that kept it are gone.
        return last.is_complete and bool(troubled)

    def _room(self, host: Host) -> Resources:
        held = (needs_of(self._specs[run.job], host) for run in self._holding[host])
        return reduce(Resources.minus, held, _total(host.size))

    # ---- regular looks ----

    async def run(self) -> None:
        """Look at all machines regularly, until cancelled."""
        while True:
            self._note_troubles()
            is_calm = all(trio.current_time() > each + CALM_S for each in self.troubled_s.values())
            for host in self._scene.hosts:
                if host.peer is not None and host.ready.is_set() and not host.killed:
                    self._follow(host, host.peer)
                    idle = self._find_idle(host, host.peer) if is_calm else ""
                    self._limit(host, "idle", idle, IDLE_S)
                    crowd = self._find_crowd(host.peer) if is_calm else ""
                    self._limit(host, "crowded", crowd, CROWDED_S)
            await trio.sleep(LOOK_S)

    def _follow(self, host: Host, peer: Peer) -> None:
        if self._peers.get(host) is not peer:
            self._peers[host] = peer
            peer.jobs.on_archived.append(partial(self._archived, peer))
            for job in peer.archive.newest(len(self._specs)):
                self._archived(peer, job)
        self._peak("most open replicas", len(peer.replicas._replicas.held))
        self._peak("most dormant", len(peer.replicas._dormancy.records))

    def _archived(self, peer: Peer, job: JobId) -> None:
        if ended := peer.jobs.archived_job(job):
            self.ended.add(_number(ended.spec.name))
            self.waiting.pop(_number(ended.spec.name), None)

    def _peak(self, name: str, value: float) -> None:
        self._scene.counters[name] = max(value, self._scene.counters.get(name, 0))

    def _note_troubles(self) -> None:
        for host in self._scene.hosts:
            if host.fails_at or _has_bad_disk(host):
                self.unable.add(host)
            if self._is_troubled(host) and not (host.is_away and host in self.troubled_s):
                self.troubled_s[host] = trio.current_time()

    def _is_troubled(self, host: Host) -> bool:
        peer = host.peer
        if peer is None or host.killed or not host.ready.is_set() or host.freezer.frozen:
            return True
        is_new = self._peers.get(host, peer) is not peer
        is_unable = host.fails_at or host.is_leaving or peer.services.slots.rests_because
        return bool(
            _has_bad_disk(host) or is_new or is_unable or self._scene.network.has_cut(host.name)
        )

    def _limit(self, host: Host, name: str, finding: str, limit_s: float) -> None:
        """Report a finding once it has lasted for `limit_s`. An empty one ends it."""
        if not finding:
            self._since_s.pop((host, name), None)
            return
        lasted_s = trio.current_time() - self._since_s.setdefault((host, name), trio.current_time())
        self._peak(f"longest {name} s", lasted_s)
        if lasted_s > limit_s:
            self._scene.violation(f"for {limit_s:g} s, {host.name} {finding}")
            self._since_s[host, name] = math.inf

    def _find_idle(self, host: Host, peer: Peer) -> str:
        room = self._room(host)
        if not room.cpus or any(child.paused for child in host.children):
            return ""
        for job, spec in islice(self.waiting.items(), COMPARED_MAX):
            needs = needs_of(spec, host)
            is_due = self.ended.issuperset(spec.after) and fits(spec, host)
            if is_due and not room.shortage(needs) and not _holds_back(peer, room, spec):
                return f"has room for job {job}, which waits"
        return ""

    def _find_crowd(self, peer: Peer) -> str:
        settled_s = trio.current_time() - CROWDED_S
        lives = [run.life for run in peer.jobs.runs() if not run.spec.options.strict]
        awake = sum(life.phase in WAITING and life.role_since_s < settled_s for life in lives)
        return f"leads {awake} waiting jobs" if awake > job_queue.AWAKE_JOBS else ""


def _has_bad_disk(host: Host) -> bool:
    return bool(host.write_errno or host.pace.stall or host.pace.failure)


def _holds_back(peer: Peer, room: Resources, small: Job) -> bool:
    """Return True if a larger task or job has a claim to something that `small` would take."""
    slots = peer.services.slots
    claims = [demand.needs for runner in slots.runners for demand in runner.demands()]
    claims += [
        each.needs
        for each in slots.reservations.in_state(State.PENDING)
        if each.overtakes >= OVERTAKES_MAX or each.party.priority > small.priority
    ]
    return any(
        min(needs.cpus, slots.total) > room.cpus
        or (small.memory_bytes and needs.memory_bytes > room.memory_bytes)
        or (small.gpus and needs.gpus > room.gpus)
        for needs in claims
    )


class _WatchedWorker(children._Worker):
    watch: Watch

    async def _task(self, function: Function, argument: int) -> int:
        with self.watch.running(self.child, argument):
            await self.watch.gate.wait()
            if cast("Host", here.get()).size.is_too_old:
                is_command = self.watch._specs[_number(self.child.name)].is_command
                await old_processor.crash(self.child, self.session, is_command)
            return await super()._task(function, argument)
