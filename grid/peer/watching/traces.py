"""Collects jobs' traces from the machines that record them, and keeps them on the jobs' replicas.

A trace is the timeline of what each machine did for a job. Each machine records its own part of a
trace, a *lane* (see `grid.protocol.reports.trace`). Lanes are only ever pulled, with one request
that says which versions the asker already has:

- A job's leader pulls from the machines that run its tasks.
- The other replicas pull from the leader, so that the leader's own lane survives its death.
- A command's peer pulls from the leader too. It asks the leader to pull first, to get current data.
- If the leader doesn't answer, the asker pulls from the job's other machines itself.

Nothing waits for any of this, and a pull that fails is covered by the next. Only machines that are
connected already are asked. Pulls become rarer as a job gets older or its trace larger. After the
job's end, each replica pulls a last time and stores the trace beside the job's results. The
trace is then *final*, and is never pulled again.

`run` (routine pulls), `command` (a user) and `answer` (another peer) all pull through `_refresh`,
which limits the rate and saves the result. `_pull_all` chooses whom to ask, and `_pull` asks one.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio
from msgspec.structs import replace

from dht.core.callbacks import Clock
from dht.core.identity import PeerId, peer_from_hex
from dht.supervision import Nursery
from dht.ticks import next_tick
from grid.ipc.answers.jobs import Description
from grid.ipc.answers.watching import Traced
from grid.peer.archive import folders
from grid.peer.asking import for_each, try_request
from grid.peer.control import job_in
from grid.protocol import codec
from grid.protocol.codec import CodecError
from grid.protocol.job import FINAL, JobId
from grid.protocol.lifecycle import ASLEEP, WAITING
from grid.protocol.messages import TracePart, TraceWanted
from grid.protocol.reports.trace import PACKED_BYTES_MAX, TRACE_BYTES_MAX, StoredTrace, Trace
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.peer.control import Call
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.worker.workspace import Services

PULL_S: Final = 1.0
"""The shortest interval between two routine pulls."""
PULL_AGE_SHARE: Final = 1 / 5
"""The interval grows to this share of the job's age, but not beyond `SAVE_S`. That much of a dead
machine's lane may be missing.
"""
PULL_BYTES_PER_S: Final = 50_000
"""The average rate to which routine pulls are limited, for each job."""
WATCHED_S: Final = 0.25
WATCHED_BYTES_PER_S: Final = 500_000
"""The shortest interval and the highest rate of the pulls that users' commands cause."""
WATCHED_MACHINES_PER_S: Final = 30
"""The average rate at which these pulls ask machines, which keeps an open page cheap."""
SAVE_S: Final = 30.0
"""The interval at which the trace of a running job is written to disk."""
ANSWER_S: Final = 3.0
"""The time that a machine has to send its own lane."""
LEADER_ANSWER_S: Final = 3 * ANSWER_S
"""The time that a leader has for one part of a trace. It may have to pull first."""
PARTS_MAX: Final = 2 * TRACE_BYTES_MAX // PACKED_BYTES_MAX
"""The most requests in one pull. Any two parts together hold `PACKED_BYTES_MAX` or more."""
LAST_PULLS_MAX: Final = 5
"""The number of attempts to collect the whole trace of a job that has ended."""
LOADED_MAX: Final = 8
"""The number of traces that stay in memory, apart from those of this peer's running jobs."""


class _Sources(NamedTuple):
    """The machines that may have lanes of a job."""

    leader: PeerId | None
    replicas: Collection[PeerId]
    helpers: Collection[PeerId]
    has_ended: bool

    @classmethod
    def of(cls, description: Description) -> _Sources:
        """Return the sources that a job's description names."""
        leader = peer_from_hex(description.leader) if description.leader else None
        replicas = [peer_from_hex(peer) for peer in description.replicas]
        helpers = [peer_from_hex(peer) for peer in description.peers]
        return cls(leader, replicas, helpers, description.state in FINAL)


@dataclass
class _Loaded:
    """A trace in memory, with the state of its collection."""

    trace: Trace
    since_s: float = field(default_factory=trio.current_time)
    """The time at which the trace was loaded. The job's age is counted from it."""
    saved_s: float = field(default_factory=trio.current_time)
    pulled_s: float = -math.inf
    pulled_bytes: int = 0
    """The size of the lanes that the last pull brought."""
    lock: trio.Lock = field(default_factory=trio.Lock)

    def is_due(self, interval_s: float, bytes_per_s: float) -> bool:
        """Return True if another pull would respect both the interval and the average rate."""
        waited_s = trio.current_time() - self.pulled_s
        return waited_s >= max(interval_s, self.pulled_bytes / bytes_per_s)


class Traces:
    """The traces that this peer keeps or has been asked for."""

    def __init__(
        self, jobs: JobRegistry, queries: JobQueries, services: Services, mesh: Mesh
    ) -> None:
        self._jobs = jobs
        self._queries = queries
        self._services = services
        self._mesh = mesh
        self._nursery: Nursery = services.nursery
        self._wall_s: Clock = services.wall_s
        self._loaded: dict[JobId, _Loaded] = {}
        """The traces in memory, with the least recently used one first."""
        self._ending: dict[JobId, int] = {}
        """The ended jobs whose traces are not final yet, each with its remaining attempts."""
        jobs.on_archived.append(lambda job: self._ending.setdefault(job, LAST_PULLS_MAX))

    def declare(self, wiring: Wiring) -> None:
        """Collect traces, and serve them to other peers and to the user."""
        wiring.request(TraceWanted, self.answer)
        wiring.command("trace", self.command)
        wiring.task(self.run)

    # ---- routine pulls ----

    async def run(self) -> None:
        """Keep the traces of this peer's jobs up to date, until cancelled."""
        while True:
            await next_tick(PULL_S)
            led_jobs = [run.job for run in self._jobs.runs()]
            awake_jobs = [
                each.job for each in self._jobs.hosted_jobs() if each.life.role not in ASLEEP
            ]
            for job in filter(
                self._is_active, dict.fromkeys((*led_jobs, *awake_jobs, *self._ending))
            ):
                loaded = self._load(job)
                age_s = trio.current_time() - loaded.since_s
                interval_s = min(SAVE_S, age_s * PULL_AGE_SHARE)
                if loaded.lock.locked():
                    continue
                # A running job is pulled when that is due. An ended job is pulled on every tick,
                # until its trace is final or its attempts are used up.
                if loaded.trace.is_final or self._ending.get(job) == 0:
                    self._ending.pop(job, None)
                elif job in self._ending or loaded.is_due(interval_s, PULL_BYTES_PER_S):
                    if job in self._ending:
                        self._ending[job] -= 1
                    if (sources := self._sources(job)) is not None:
                        self._nursery.start_soon(
                            partial(self._refresh, job, sources, is_watched=False)
                        )

    def _sources(self, job: JobId) -> _Sources | None:
        """Return the sources of a job that this peer leads or keeps, and None for any other."""
        # `local_job` is any record of the job on this peer. `run` exists only on its leader.
        local_job = self._jobs.get(job)
        run = self._jobs.running(job)
        if local_job is None:
            return None
        # A full description lists all stages of the job, which is costly. The leader therefore asks
        # for 0 stages.
        if run is not None:
            sources = _Sources.of(run.describe(0))
            helpers = run.helpers.machines if run.helpers is not None else ()
            return sources._replace(helpers={*sources.helpers, *helpers})
        # A follower of an unfinished job reads its log, whose `tallies` name the peers that have
        # run tasks.
        hosted = self._jobs.hosted_job(job)
        if local_job.life.outcome is None and hosted and (replica := hosted.replica):
            return _Sources(
                replica.leader,
                replica.voters,
                [*map(PeerId, replica.job_state.tallies)],
                has_ended=False,
            )
        return _Sources.of(local_job.describe())

    async def _refresh(self, job: JobId, sources: _Sources, is_watched: bool) -> None:
        """Pull the lanes that have changed, and store the trace if it is time for that.

        `is_watched` is true if a user's command has caused the pull.
        """
        loaded = self._load(job)
        trace = loaded.trace
        async with loaded.lock:
            interval_s = max(WATCHED_S, len(sources.helpers) / WATCHED_MACHINES_PER_S)
            is_too_soon = (
                not loaded.is_due(interval_s, WATCHED_BYTES_PER_S) and not sources.has_ended
            )
            if trace.is_final or is_too_soon:
                return
            loaded.pulled_bytes = 0
            self._add_own_lane(job, trace)
            is_final = await self._pull_all(job, loaded, sources, is_watched or sources.has_ended)
            loaded.pulled_s = trio.current_time()
            if sources.has_ended or loaded.pulled_s - loaded.saved_s > SAVE_S:
                loaded.saved_s = loaded.pulled_s
                await self._save(job, StoredTrace([*trace.lanes.values()], is_final))
            trace.is_final = is_final

    async def _pull_all(self, job: JobId, loaded: _Loaded, sources: _Sources, fresh: bool) -> bool:
        """Pull from the leader, or else from all other sources.

        Return True if the job has ended and its trace needs no further pull. With `fresh`, the
        leader is asked to pull from the other machines before it answers.
        """
        if sources.leader is not None and self._mesh.hello(sources.leader):
            part = await self._pull(job, loaded, sources.leader, keeps_job=True, fresh=fresh)
            if part is not None and (part.is_final or not sources.has_ended):
                return part.is_final
        # This peer is the leader itself, or the leader gave no answer, or it has only an incomplete
        # trace of an ended job. Ask every machine that may have a lane.
        answers: list[TracePart | None] = []

        async def pull(peer: PeerId) -> None:
            answers.append(
                await self._pull(job, loaded, peer, peer in sources.replicas, fresh=False)
            )

        # A machine that has sent a lane before is asked even if the job doesn't name it any more.
        earlier_sources = (PeerId(peer) for peer, _ in loaded.trace.lanes)
        machines = sorted({*sources.replicas, *sources.helpers, *earlier_sources})
        await for_each(pull, filter(self._mesh.hello, machines))
        return sources.has_ended and None not in answers

    async def _pull(
        self, job: JobId, loaded: _Loaded, peer: PeerId, keeps_job: bool, fresh: bool
    ) -> TracePart | None:
        """Fetch a peer's newer lanes. Return its last answer, or None if the pull failed.

        Only the leader or a replica (`keeps_job`) may pass on the lanes of other machines. A lane's
        key is the id of the machine that has recorded it, and a number among that machine's lanes.
        """
        for _ in range(PARTS_MAX):
            lanes = loaded.trace.lanes
            our_versions = [
                (key, lanes[key].version) for key in lanes if keeps_job or key[0] == peer
            ]
            # `keeps_job` becomes the field `of_all`, which asks for the lanes of all machines.
            request = TraceWanted(job, our_versions, keeps_job, fresh)
            asked_s = self._wall_s()
            limit_s = LEADER_ANSWER_S if fresh else ANSWER_S
            part = await try_request(self._mesh, peer, request, limit_s, TracePart)
            if part is None:
                return None
            # The peer read its clock while we waited. If its time lies outside that period, its
            # clock is off by at least the difference, and so are the beginnings of its lanes.
            offset_s = min(max(part.now_s, asked_s), self._wall_s()) - part.now_s
            for lane in part.lanes:
                if keeps_job or lane.key[0] == peer:
                    loaded.trace.take(replace(lane, began_s=max(0.0, lane.began_s + offset_s)))
                    loaded.pulled_bytes += len(lane.data)
            if not part.has_more:
                return part
            # The leader has just pulled, and need not do so again for the remaining parts.
            fresh = False
        return None

    def _add_own_lane(self, job: JobId, trace: Trace) -> None:
        if (lane := self._services.lanes.get(job)) is not None:
            me = self._jobs.me
            trace.take(lane.pack(me, self._services.name, trace.lanes.get(lane.key(me))))

    # ---- memory and disk ----

    def _load(self, job: JobId) -> _Loaded:
        """Return a job's trace from memory or disk, and evict the least recently used ones."""
        loaded = self._loaded.pop(job, None)
        if loaded is None:
            loaded = _Loaded(Trace())
            # A damaged trace counts as missing. The other replicas may still have theirs.
            with suppress(OSError, CodecError):
                data = folders.read(self._jobs.folders.of(job) / folders.TRACE)
                loaded.trace = Trace(codec.decode(data, StoredTrace))
            inactive_jobs = [
                other_job for other_job in self._loaded if not self._is_active(other_job)
            ]
            # Keep the `LOADED_MAX - 1` most recently used ones, besides this one.
            for other_job in inactive_jobs[: 1 - LOADED_MAX]:
                del self._loaded[other_job]
        self._loaded[job] = loaded
        return loaded

    def _is_active(self, job: JobId) -> bool:
        """Return True if a job needs routine pulls: it is under way, or has only just ended."""
        hosted = self._jobs.hosted_job(job)
        # In these phases the job waits for its dependencies, its queue or a machine.
        is_waiting = hosted is not None and hosted.life.phase in WAITING
        return job in self._ending or (self._jobs.is_open(job) and not is_waiting)

    async def _save(self, job: JobId, trace: StoredTrace) -> None:
        if trace.lanes and self._jobs.get(job) is not None:
            # The job goes on without its trace if the disk is full.
            with suppress(OSError):
                path = self._jobs.folders.of(job) / folders.TRACE
                await trio.to_thread.run_sync(write_file, path, codec.encode(trace))
            self._jobs.archived.refresh(job)

    # ---- answering ----

    async def answer(self, peer: PeerId, wanted: TraceWanted) -> TracePart:
        """Return as many of the lanes that another peer lacks as fit into a message."""
        job = JobId(wanted.job)
        if self._jobs.was_removed(job):
            return TracePart(self._wall_s(), [], has_more=False, is_final=False)
        sources = self._sources(job) if wanted.fresh else None
        if sources is not None and sources.leader == self._jobs.me:
            await self._refresh(job, sources, is_watched=True)
        # Without `of_all`, the asker wants only this machine's lane, so start from an empty trace.
        trace = self._load(job).trace if wanted.of_all else Trace()
        # A leader packs its lane once for each of its own pulls, and not once for each replica.
        if not self._jobs.has_run(job) or not wanted.of_all:
            self._add_own_lane(job, trace)
        lanes = trace.newer_than(dict(wanted.known))
        room_bytes = PACKED_BYTES_MAX
        fitting_lanes = [lane for lane in lanes if (room_bytes := room_bytes - len(lane.data)) >= 0]
        return TracePart(
            self._wall_s(), fitting_lanes, len(fitting_lanes) < len(lanes), trace.is_final
        )

    async def command(self, call: Call) -> Traced:
        """Send the lanes of a job that are newer than the client's "known", each as an event.

        Return the job's description. With `within_s`, the answer waits only that long for other
        machines.
        """
        job = job_in(call.params)
        description = await self._queries.show(job)
        sources = self._sources(job) or _Sources.of(description)
        refreshed = trio.Event()

        async def refresh() -> None:
            try:
                await self._refresh(job, sources, is_watched=True)
            finally:
                refreshed.set()

        # The pull goes on after the wait has ended, so that the next command gets its lanes.
        self._nursery.start_soon(refresh)
        with trio.move_on_after(float(call.params.get("within_s") or math.inf)):
            await refreshed.wait()
        client_versions = {
            (peer, number): version for peer, number, version in call.params.get("known", ())
        }
        for lane in self._load(job).trace.newer_than(client_versions):
            await call.event("lane", body=codec.encode(lane))
        if all(peer != sources.leader for peer, _ in self._load(job).trace.lanes):
            # The leader's lane, which lists the failures, is missing. The job's log has them too.
            description.errors = self._jobs.errors(job)
        machines = sorted({*sources.replicas, *sources.helpers, *filter(None, [sources.leader])})
        description.names = {peer.hex(): self._jobs.names([peer]) for peer in machines}
        return Traced(description)
