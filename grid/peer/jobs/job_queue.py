"""Keeps a job of commands from starting any process until a slot is free for it.

A workflow tool submits hundreds of small jobs. A job that has started holds a sandbox and a script
on its leader, even while its commands wait for slots. The leader therefore holds such jobs back,
and starts them in the order of submission as slots become free here or on other machines.

- Jobs with the same owner, priority and needs form a *line*. A job that no machine can run thus
  holds up only the jobs that are like it.
- A job is *starting* while none of its commands has a slot. A line has no more starting jobs than
  there are free slots. A machine that is slow to prepare a job gives its command back, and the job
  then counts again. Otherwise an overloaded grid would start ever more jobs.
- One job of each line starts without a free slot if other jobs compete for this machine, or if it
  offers no slots. Only queued tasks take turns (see `grid.worker.sharing.turns`), so the job would
  otherwise lose each slot in the time that it takes to start.

The jobs at the back of a long line have no leader at all (see `dormancy.py`).
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.ticks import next_tick
from grid.protocol import limits
from grid.protocol.job import PENDING, RUNNING, JobKind, JobSpec, kind_of

if TYPE_CHECKING:
    from grid.peer.takeover.replicated_run import ReplicatedRun
    from grid.peer.wiring import Wiring
    from grid.worker.slots import Slots

OFFER_S: Final = 2 * limits.STEAL_BACKOFF_S_MAX
"""A machine's slots count as free for this long after it has asked for tasks. It keeps asking."""


@dataclass
class _Line:
    """The jobs of one line, and the slots that others have for them."""

    runs: list[ReplicatedRun] = field(default_factory=list)
    offers: dict[PeerId, tuple[int, float]] = field(default_factory=dict)
    """Each machine's free slots, and the time at which it has asked for tasks."""


@dataclass
class JobQueue:
    """The jobs of commands that this peer leads."""

    slots: Slots
    _lines: dict[Hashable, _Line] = field(default_factory=dict, init=False)
    _added: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot, init=False)

    def declare(self, wiring: Wiring) -> None:
        """Start jobs when slots become free here, and when earlier jobs have got theirs."""
        self.slots.on_free.append(self._freed)
        wiring.task(self._run)

    def add(self, run: ReplicatedRun) -> None:
        """Make `run` wait for its turn, unless it is of another kind or has begun before."""
        if kind_of(run.spec) is JobKind.COMMANDS and not run.replica.job_state.next_stage:
            run.admitted = trio.Event()
            if run.output.state == RUNNING:
                # An earlier leader was about to start the job, but has handed it over instead.
                run.output.state = PENDING
                run.announce()
            line = self._lines.setdefault(line_of(run.spec), _Line())
            line.runs.append(run)
            line.runs.sort(key=lambda each: each.spec.created_s)
            self._added.unpark_all()
            self._advance()

    def offered(self, spec: JobSpec, peer: PeerId, slots: int) -> None:
        """Record that `peer` has asked for tasks of a job, to fill this many slots."""
        if (line := self._lines.get(line_of(spec))) is not None:
            line.offers[peer] = slots, trio.current_time()
            self._advance()

    def _freed(self) -> None:
        if self._lines and self.slots.free:
            self._advance()

    async def _run(self) -> None:
        while True:
            if not self._lines:
                await self._added.park()
            await next_tick(limits.HEARTBEAT_S)
            self._advance()

    def _advance(self) -> None:
        """Admit as many jobs of each line as there is room for."""
        now_s = trio.current_time()
        for key, line in list(self._lines.items()):
            line.runs = [run for run in line.runs if not _is_over(run)]
            line.offers = {
                p: offer for p, offer in line.offers.items() if offer[1] > now_s - OFFER_S
            }
            room = self.slots.free + sum(slots for slots, _ in line.offers.values())
            if not line.runs:
                del self._lines[key]
            elif not room and self._must_queue_tasks(now_s):
                room = 1
            starting = sum(run.admitted.is_set() and not _has_slot(run) for run in line.runs)
            waiting = [run for run in line.runs if not run.admitted.is_set()]
            for run in waiting[: max(0, room - starting)]:
                run.admitted.set()

    def _must_queue_tasks(self, now_s: float) -> bool:
        """Return True if a job could not count on getting this machine's next free slot."""
        slots = self.slots
        has_bids = any(bid.is_open(now_s) for bid in slots.bids.values())
        return has_bids or not slots.working or any(runner.demands() for runner in slots.runners)


def line_of(spec: JobSpec) -> Hashable:
    """Return a value that is equal for the jobs of one line."""
    return spec.owner, spec.priority, spec.options, spec.gpus, spec.argv, spec.lock, spec.in_place


def _is_over(run: ReplicatedRun) -> bool:
    return run.abandoned or run.is_concluding or run.output.outcome is not None


def _has_slot(run: ReplicatedRun) -> bool:
    """Return True while one of the job's commands runs here, or another machine has taken one."""
    if run.scheduler is None or run.place is None:
        return False
    claims = run.scheduler.claims
    return bool(run.place.runner.busy or any(map(claims.total, claims.peers())))
