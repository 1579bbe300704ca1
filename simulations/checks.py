"""Checks the invariants that must hold in every simulation.

The checks only compare what different observers saw, and never repair anything. A follower is a
simulated command that watches a job. A serial run is a run of the same script without a grid.

- Output: a byte of output never changes once a peer has made it readable or a follower has seen it.
  The output equals that of a serial run.
- Outcomes: a job has one outcome, whichever peer is asked. If a network split has divided the job
  into branches, each branch has one. Results, files and exit status equal those of a serial run.
- Work: the leader never requeues tasks that a live peer claims to hold.
- Leftovers: a stopped peer leaves no process or socket behind. An ended job leaves no pin, which is
  a mark that protects a blob from deletion.
"""

from __future__ import annotations

import re
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from grid.ipc.control_client import ControlError
from grid.protocol import limits
from grid.protocol.job import CANCELLED, FAILED, FINISHED, JobId
from simulations.host import Host
from simulations.scene import Scene, SimJob

if TYPE_CHECKING:
    from grid.ipc.ranges import TaskRange
    from grid.scheduler.scheduler import Scheduler


DISSOLVED_S = 80.0
"""The time allowed for deleting all replicas of a job's log after the job has ended. A replica that
was unreachable waits for a minute first.
"""
KEPT_OWNERS = ("outcome:", "restart")
"""The prefixes of the owners whose pins may remain. Jobs' output files stay pinned, and blobs that
a peer finds when it restarts stay pinned for some minutes.
"""


RESTART_LINE = re.compile(
    rb"grid: (the \w+ starts again, because|[\d,]+ finished calls? ran again when) .*\n"
)
"""Matches the lines in which the grid tells a restart, and the results that it has cost."""


class Shown:
    """The bytes of one output stream that have been observed. A snapshot can leave gaps in them."""

    def __init__(self) -> None:
        self._data = bytearray()
        self._known = bytearray()

    def add(self, at: int, data: bytes) -> bytes | None:
        """Record `data` at offset `at`, or return the earlier bytes that it contradicts."""
        end = at + len(data)
        if end > len(self._data):
            self._data += bytes(end - len(self._data))
            self._known += bytes(end - len(self._known))
        before = bytes(self._data[at:end])
        known = self._known[at:end]
        if any(seen and old != new for seen, old, new in zip(known, before, data, strict=True)):
            return before
        self._data[at:end] = data
        self._known[at:end] = b"\1" * len(data)
        return None

    def whole(self) -> bytes | None:
        """Return all bytes of the stream, or None if there are gaps."""
        return bytes(self._data) if all(self._known) else None


class Checks:
    """All checks of one simulation."""

    def __init__(self, scene: Scene) -> None:
        self._scene = scene
        self._jobs: dict[str, SimJob] = {}
        self._shown: dict[tuple[str, int], Shown] = {}
        self._early: dict[str, list[tuple[str, int, int, bytes]]] = {}

    def accepted(self, job: SimJob) -> None:
        """Register a job that has received its id, and check any output that arrived earlier."""
        if job.id:
            self._jobs[job.id] = job
            for entry in self._early.pop(job.id, ()):
                self._compare(job, *entry)

    # ---- output ----

    def released(self, job: str, host: str, fd: int, at: int, data: bytes) -> None:
        """Check output that a peer has made readable."""
        known, end = self._jobs.get(job), at + len(data)
        if not self._scene.groups.is_final(bytes.fromhex(job), fd, end):
            name = f"job {known.number}" if known is not None else "a new job"
            self._scene.violation(
                f"{name}: {host} releases output up to byte {end} of fd {fd} before it is committed"
            )
        if known is None:
            self._early.setdefault(job, []).append((host, fd, at, data))
        else:
            self._compare(known, host, fd, at, data)

    def shown(self, job: SimJob, host: str, fd: int, at: int, data: bytes) -> None:
        """Check output that a follower has received."""
        self._compare(job, f"a follower on {host}", fd, at, data)

    def _compare(self, job: SimJob, who: str, fd: int, at: int, data: bytes) -> None:
        # Each history that ends early has its own last words.
        if fd == 2 and (job.is_cancelled or "failing outages" in self._scene.counters):
            return
        seen = self._shown.setdefault((job.id, fd), Shown())
        change = seen.add(at, data)
        if change is not None:
            self._scene.violation(
                f"{who} shows {data!r} at byte {at} of job {job.number}'s fd {fd}, where {change!r} was shown"
            )
        wanted = job.expected.stdout if fd == 1 else job.expected.stderr
        # The grid adds its own lines to stderr under --verify, and when a machine can't help.
        has_notes = (
            job.spec.verify != "none"
            or any(host.failures for host in self._scene.hosts)
            or self._scene.scenario.is_drawn
            or self._scene.scenario.machine
            or "full disks" in self._scene.counters
        )
        if job.expected.any_order if fd == 1 else has_notes:
            return
        if fd == 2:
            # The lines about restarts shift the script's own, so the stream is compared as a whole.
            if (whole := seen.whole()) is None:
                return
            at, data = 0, RESTART_LINE.sub(b"", whole)
        if wanted[at : at + len(data)] != data:
            self._scene.violation(
                f"{who} shows {data!r} at byte {at} of job {job.number}'s fd {fd}, which no serial run prints"
            )

    # ---- outcomes ----

    def final(self, job: SimJob, host: Host, outcome: dict[str, Any]) -> None:
        """Check the outcome that a follower has received."""
        scene = self._scene
        is_cut_short = job.is_cancelled or "failing outages" in scene.counters
        if is_cut_short and outcome["state"] != FINISHED and not self._is_over_everywhere(job):
            # Another history may have gone on, so the follower asks again.
            return
        if not job.outcomes:
            job.final_s = trio.current_time()
            scene.count("job_s", job.final_s - job.submitted_s)
            scene.count("jobs")
            state = outcome["state"]
            if (state == FAILED and job.may_fail) or (state == CANCELLED and job.is_cancelled):
                scene.count(f"{state} jobs")
            elif state != FINISHED or outcome["exit_code"] != 0:
                scene.violation(f"job {job.number} ended as {outcome}")
            elif not job.expected.printed(self._shown.get((job.id, 1), Shown()).whole()):
                scene.violation(f"job {job.number} ended with output missing")
        job.outcomes[host.name] = outcome
        scene.trace.add("final", host.name, job.number, outcome["state"])
        branches = self._scene.groups.branches(job.id)
        if job.spec.strict and branches > 1 and not job.is_cancelled:
            scene.violation(f"job {job.number} is strict and has {branches} branches")
        for first in job.outcomes.values():
            # Each branch of the job may have its own outcome.
            other_branch = branches > 1 and (
                first["recovered"] != outcome["recovered"] or bool(scene.scenario.after)
            )
            if first != outcome and not other_branch:
                scene.violation(
                    f"job {job.number} has a different outcome on {host.name}: {outcome}, before: {first}"
                )
                break

    def _is_over_everywhere(self, job: SimJob) -> bool:
        """Return True if the faults are over, and the running machines have only one outcome."""
        id_ = JobId(bytes.fromhex(job.id))
        hosts = [host for host in self._scene.hosts if not host.is_away]
        peers = [host.peer for host in hosts if host.peer is not None and host.ready.is_set()]
        kept = [peer.jobs.archived_job(id_) for peer in peers]
        return (
            self._scene.healed
            and len(peers) == len(hosts)
            and not any(peer.jobs.is_open(id_) for peer in peers)
            and len({each.outcome for each in kept if each is not None}) == 1
        )

    async def ends_without_submitters(self) -> None:
        """Check that a job ends while its submitter is away, if the user was told that it would."""
        scene = self._scene
        for job in scene.jobs:
            may_wait = job.spec.strict or "damaged blobs" in scene.counters
            if may_wait or not (job.host.is_away and job.can_close):
                continue
            if not await scene.until(partial(self._is_archived, job), scene.scenario.settle_s):
                scene.violation(f"job {job.number} waits for the machine that was closed")

    def _is_archived(self, job: SimJob) -> bool:
        peers = (host.peer for host in self._scene.hosts if host.peer and host.ready.is_set())
        return any(peer.jobs.is_archived(JobId(bytes.fromhex(job.id))) for peer in peers)

    async def agreement(self, within_s: float) -> None:
        """Check at the end that all followers learn each job's outcome, with right results."""
        scene = self._scene
        for job in scene.jobs:
            if not job.id:
                continue
            followers = [host for host in scene.followers if not host.is_away]
            names = {host.name for host in followers}
            await scene.until(partial(_have_all, names, job), within_s)
            for host in followers:
                if host.name not in job.outcomes:
                    scene.violation(
                        f"the member {host.name} does not know how job {job.number} ended"
                    )
            if scene.scenario.is_drawn:
                # A machine that was cut off until now rightly shows its own outcome at first.
                await scene.until(partial(self._is_over_everywhere, job), within_s)
            await self.results(job)

    async def results(self, job: SimJob) -> None:
        """Check a finished job's output and files, as any running machine downloads them."""
        scene = self._scene
        if next(iter(job.outcomes.values()))["state"] != FINISHED:
            return
        host = scene.rng.choice([each for each in scene.hosts if each.up])
        text = bytearray()

        def event(name: str, data: dict[str, Any], body: bytes) -> None:
            if name == "stdout":
                text.extend(body)

        try:
            answer = await host.ask("result", {"job": job.id, "stdout": True}, event)
            files = [
                (file["name"], await self._file(job, host, file["name"]))
                for file in answer["files"]
            ]
        except ControlError as error:
            scene.violation(
                f"the result of job {job.number} can't be fetched on {host.name}: {error}"
            )
            return
        if answer["state"] == CANCELLED and job.is_cancelled:
            return
        if not job.expected.printed(bytes(text)):
            scene.violation(
                f"job {job.number}'s stdout on {host.name} is {bytes(text)!r}, not {job.expected.stdout!r}"
            )
        if tuple(sorted(files)) != job.expected.files:
            scene.violation(
                f"job {job.number} left {files} on {host.name}, not {job.expected.files}"
            )

    async def _file(self, job: SimJob, host: Host, name: str) -> bytes:
        content = bytearray()

        def event(_name: str, _data: dict[str, Any], body: bytes) -> None:
            content.extend(body)

        await host.ask("result_file", {"job": job.id, "name": name}, event)
        return bytes(content)

    def explain(self, job: SimJob) -> None:
        """Add the state of an unfinished job to the last violation, to help with debugging."""
        for host in self._scene.hosts:
            lead = (
                host.peer.jobs.run_of(JobId(bytes.fromhex(job.id)))
                if host.peer is not None and job.id
                else None
            )
            if lead is not None:
                self._scene.violations[-1] += f"\n  {host.name} leads it: {lead.describe()}"

    # ---- work ----

    def requeued(self, scheduler: Scheduler, works: list[TaskRange], now_s: float) -> None:
        """Check that no live peer claims the ranges of tasks that a leader is requeuing."""
        claims = scheduler.claims
        for work in works:
            for peer in claims.peers():
                if claims.silent_s(peer, now_s) <= limits.LEASE_S and claims.held(
                    peer, work.stage
                ).intersect(work.lo, work.hi):
                    self._scene.violation(
                        f"{work} is requeued though peer {peer.hex()[:8]} claims it"
                    )

    # ---- what is left ----

    async def pins(self) -> None:
        """Check at the end that only permitted pins remain, and no replica of a log."""
        scene = self._scene

        def held() -> list[str]:
            found = []
            for host in scene.hosts:
                if host.peer is not None and host.up:
                    owners = host.peer.services.store.pins._owners
                    found += [
                        f"{host.name} {owner}"
                        for owner in owners
                        if not owner.startswith(KEPT_OWNERS)
                    ]
                    found += [f"{host.name} {replica!r}" for replica in host.peer.replicas.all()]
            return found

        # A submitter may die after the replicas have accepted its job, but before it has told the
        # job's id. No follower sees such a job end, so it still needs the time that any job gets.
        if any(job.lost for job in scene.jobs):
            await scene.until(lambda: not held(), scene.scenario.settle_s)
        if scene.jobs and not await scene.until(lambda: not held(), DISSOLVED_S):
            scene.violation(f"still there {DISSOLVED_S:g} s after all jobs were final: {held()}")

    def leaks(self) -> None:
        """Check that the peers have left no processes or connections behind."""
        for host in self._scene.hosts:
            if host.children:
                self._scene.violation(
                    f"processes are left on {host.name}: {[child.role for child in host.children]}"
                )
            if host.network.streams:
                self._scene.violation(
                    f"{len(host.network.streams)} connections are left on {host.name}"
                )


def _have_all(names: set[str], job: SimJob) -> bool:
    return names <= job.outcomes.keys()
