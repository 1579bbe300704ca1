"""Keeps two copies of each part of an ended job, and hands the last ones over before leaving.

A job's *parts* are the blobs of its output files, and its record with the outcome. A part is a pair
(job, name), in which the job's own id stands for the record (see `holdings.py`).

An ended job has no leader. Each machine that has some parts, a *holder*, therefore repairs those
itself. It takes a *census*, which asks the other machines which of these parts they have. It does
so when a job has ended, when a machine that it counts on is lost, and now and then in any case. If
a part has too few copies, `CopyPlan` chooses the machines for further ones. It ranks them alike on
every holder, so two holders that repair the same part choose the same machine.

For example, A and B hold a job's output, and B is switched off. A's census finds only A's own copy,
so A asks C to *adopt* the parts: to download them and keep them with the job.

- A part should have two copies, of which one is on a machine that is not borrowed (joined with
  `--until`).
- A colleague's machine sees to it that a machine of another owner has a copy. The colleague may
  leave, and then all their machines go at once.
- New copies go only to machines that may run the job. Borrowed machines come last, and before them
  the job's submitter, which is often a laptop.
- Surplus copies stay, for example when a lost machine returns. They go with the job.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import trio

from dht.core.backoff import Backoff
from dht.core.callbacks import SendNote
from dht.core.identity import PeerId
from grid.ipc.control_client import ControlError
from grid.ipc.phrases import first_few
from grid.peer.asking import for_each
from grid.peer.kept.holdings import KEPT, Census, Part
from grid.protocol.job import JobId, first_leader
from grid.storage.copy_plan import FILE_COPIES, CopyPlan, Order

if TYPE_CHECKING:
    from grid.peer.archive.folders import ArchivedJob
    from grid.peer.job_registry import JobRegistry
    from grid.peer.kept.adoption import Adoption
    from grid.peer.kept.holdings import Holdings
    from grid.peer.policy.access import Access
    from grid.peer.wiring import Wiring

PAUSE_S: Final = 5.0
"""The pause before copies are counted. It gives a restarting peer time to come back, and a job that
has just ended time to be archived.
"""
RETRY_S: Final = 10.0
RECHECK_S: Final = 3_600.0
"""All jobs are checked every `RECHECK_S`, because a holder may remove a job or lose a blob without
leaving. Jobs that still lack copies are checked after pauses that double from `RETRY_S` to that.
"""
BATCH_JOBS: Final = 500
"""The number of jobs in one census, which is one round of asking the machines what they have."""
NAMED_MAX: Final = 5
"""The number of jobs that a message names."""


class Goal(NamedTuple):
    """A number of copies that each part should have."""

    copies: int
    counts_borrowed: bool
    """False if only the copies on machines that are not borrowed count."""
    uncounted_owner: bytes = b""
    """The owner whose machines' copies don't count, if any."""

    def machines(self, census: Census) -> list[PeerId]:
        """Return the machines whose copies count."""
        # `is_borrowed` has an entry for each machine that has answered and is not leaving.
        return [
            peer
            for peer, is_borrowed in census.is_borrowed.items()
            if self.counts_borrowed or not is_borrowed
            if census.owners[peer] != self.uncounted_owner
        ]

    def unmet(self, census: Census) -> list[Part]:
        """Return the parts that have too few copies."""
        # `census.states` maps each part to the machines that have it, each with `KEPT` or `CACHED`.
        # A cached copy may be evicted, so it doesn't count.
        counted = {*self.machines(census)}
        return [
            part
            for part, states in census.states.items()
            if sum(peer in counted and states[peer] == KEPT for peer in states) < self.copies
        ]


SAFE: Final = (Goal(1, counts_borrowed=False), Goal(FILE_COPIES, counts_borrowed=True))
"""The normal goals: one copy on a machine that stays, and `FILE_COPIES` in all."""
HANDED_OVER: Final = (Goal(1, counts_borrowed=True),)
"""The goal of a leaving machine, whose own copies don't count. The new holders do the rest."""


@dataclass
class Repair:
    """Has copies made of the ended jobs that this machine keeps.

    The background loop (`_run`) and a departure (`hand_over`) use the same four levels:

    1. `_meet` tries to meet some goals for a list of jobs, and takes a census of each batch.
    2. `_copy_for_goal` takes one `Goal`, and ranks the machines for each job that misses it.
    3. `_copy_job` takes one job, and has a `CopyPlan` assign its parts to those machines.
    4. `_send` asks one machine, and enters its new copies in the census.

    All levels update the same census, so a copy made for one goal counts for the next.
    """

    jobs: JobRegistry
    holdings: Holdings
    adoption: Adoption
    access: Access
    _due: dict[JobId, None] = field(default_factory=dict, init=False)
    """The jobs to check in the next round, as an ordered set."""
    _under_replicated: dict[JobId, None] = field(default_factory=dict, init=False)
    """The jobs that lacked copies after their last check."""
    _holders: dict[PeerId, None] = field(default_factory=dict, init=False)
    """The other machines whose copies this one counts on. The loss of one starts a check."""
    _changed: trio.Event = field(default_factory=trio.Event, init=False)
    """Wakes `_run`."""

    def declare(self, wiring: Wiring) -> None:
        """Check the jobs in the background, whenever one ends or the machines change."""
        self.jobs.on_archived.append(lambda job: self._check_soon([job]))
        # A new machine may take the missing copies, and a disconnected holder may be lost.
        wiring.on_up.append(lambda peer, hello: self._check_soon(self._under_replicated))
        wiring.on_down.append(lambda peer: peer in self._holders and self._changed.set())
        wiring.task(self._run)

    def _check_soon(self, jobs: Collection[JobId]) -> None:
        if jobs:
            self._due.update(dict.fromkeys(jobs))
            self._changed.set()

    async def _run(self) -> None:
        """Repair new jobs and those that lack copies, until cancelled.

        All jobs are checked when a holder is lost, and every `RECHECK_S`.
        """
        backoff = Backoff(RETRY_S, RECHECK_S)
        recheck_s = trio.current_time()
        while True:
            retry_s = trio.current_time() + backoff.take() if self._under_replicated else math.inf
            with trio.move_on_at(min(recheck_s, retry_s)):
                await self._changed.wait()
                backoff.reset()
            await trio.sleep(PAUSE_S)
            self._changed = trio.Event()
            if await self._has_lost_holder() or trio.current_time() >= recheck_s:
                recheck_s = trio.current_time() + RECHECK_S
                self._due.update(dict.fromkeys(self.holdings.archive))
            due = [*{**self._due, **self._under_replicated}]
            self._due = {}
            if not self.holdings.is_leaving:
                self._under_replicated = dict.fromkeys(job for job, _ in await self._make_safe(due))

    async def _make_safe(self, jobs: Sequence[JobId]) -> list[Part]:
        """Meet the normal goals for `jobs`, and return the parts that still lack copies."""
        owner = self.access.membership.owner
        archived = filter(None, map(self.jobs.archived_job, jobs))
        own_jobs = {each.job for each in archived if each.spec.owner == owner}
        elsewhere = Goal(1, counts_borrowed=True, uncounted_owner=owner)
        # This goal comes first, because its copy may be the second one too.
        return [
            *await self._meet(SAFE, [job for job in jobs if job in own_jobs]),
            *await self._meet((elsewhere, *SAFE), [job for job in jobs if job not in own_jobs]),
        ]

    async def _has_lost_holder(self) -> bool:
        """Drop the unreachable machines from `_holders`, and return True if there were any.

        A connection may also have ended for being idle, so each missing one is first made again.
        """
        count = len(self._holders)

        async def probe(peer: PeerId) -> None:
            if not await self.holdings.reaches(peer):
                del self._holders[peer]

        await for_each(probe, list(self._holders))
        return len(self._holders) < count

    async def hand_over(self, note: SendNote, strict: bool) -> None:
        """Have other machines keep all that only this one has, and report losses to `note`.

        With `strict`, raise ControlError if output files would be lost. The caller must set
        `Holdings.is_leaving` first.
        """
        # Wait until the jobs that have just ended are archived, so that they are included.
        await self.adoption.settled()
        only_here = await self._meet(HANDED_OVER, list(self.holdings.archive), note)
        # A part that is named by its job's id is the record, and holds no output files.
        jobs_at_risk = dict.fromkeys(job for job, blob in only_here if blob != job)
        if not jobs_at_risk:
            return
        rows = self.holdings.archive.rows(jobs_at_risk).values()
        names = first_few([f"{row.name} ({row.id[:8]})" for row in rows], NAMED_MAX)
        text = f"no other machine that can be reached has all output files of {names}"
        if strict:
            hint = (
                "download them with grid result JOB -o DIR and type grid forget JOB, start a "
                "machine that has room for them, or lose them with: grid leave --forget --force"
            )
            raise ControlError("results-here", text, hint)
        await note(
            f"{text}, so those files leave with this machine. "
            "They can't be downloaded until a machine that has them is back"
        )

    async def _meet(
        self,
        goals: Sequence[Goal],
        jobs: Sequence[JobId],
        note: SendNote | None = None,
    ) -> list[Part]:
        """Have copies made of this machine's parts of `jobs`. Return those that still lack some."""
        lacking_parts: list[Part] = []
        for first in range(0, len(jobs), BATCH_JOBS):
            parts = await self._own_parts(jobs[first : first + BATCH_JOBS])
            if not parts:
                continue
            # The census asks the connected machines. If their answers fail the test in the lambda,
            # it connects to further machines, such as `_holders`, and asks again.
            census = await self.holdings.census(
                parts, lambda found: not any(goal.unmet(found) for goal in goals), self._holders
            )
            for goal in goals:
                # With too few machines, the goal can't be met, and its parts are only reported.
                if len(goal.machines(census)) >= goal.copies:
                    await self._copy_for_goal(goal, census, note)
                lacking_parts += goal.unmet(census)
            for states in census.states.values():
                self._add_holders(states)
        return lacking_parts

    def _add_holders(self, peers: Iterable[PeerId]) -> None:
        """Count on these machines, and have the next round check that the new ones are still there.

        A census may wait for an unreachable machine after others have answered. If one of those
        left meanwhile, its loss was ignored, because it was not in `_holders` yet.
        """
        for peer in peers:
            if peer != self.jobs.me and peer not in self._holders:
                self._holders[peer] = None
                self._changed.set()

    async def _own_parts(self, jobs: Sequence[JobId]) -> list[Part]:
        """Return the parts of `jobs` that this machine keeps.

        An archived job lists the blobs of its output files first, and `output_blobs` is their
        number. Its other blobs serve only `--reuse`, and are not repaired.
        """
        entries = [self.holdings.archive.entries[job] for job in jobs if self.jobs.is_archived(job)]
        parts = [
            (JobId(entry.job), name)
            for entry in entries
            for name in (entry.job, *entry.blobs[: entry.output_blobs])
        ]
        return [part for part in parts if await self.holdings.state_of(part) == KEPT]

    async def _copy_for_goal(self, goal: Goal, census: Census, note: SendNote | None) -> None:
        """Meet one goal as far as the machines are willing, and enter the copies in `census`."""
        # This is the part of `census.states` that misses the goal, by job. The innermost
        # dictionaries are shared with `census`, which thus sees what `_send` enters.
        lacking: dict[JobId, dict[Part, dict[PeerId, int]]] = {}
        for job, name in goal.unmet(census):
            lacking.setdefault(job, {})[job, name] = census.states[job, name]
        for job, states in lacking.items():
            if (archived_job := self.jobs.archived_job(job)) is None:
                continue
            # A rank is (is borrowed, is the submitter), and lower is better.
            ranks = {
                peer: (census.is_borrowed[peer], peer == first_leader(archived_job.spec))
                for peer in goal.machines(census)
                if peer != self.jobs.me and self.access.runs(peer, archived_job.spec)
            }
            if ranks and note is not None:
                await note(
                    f"handing over the results of {archived_job.spec.name} ({job.hex()[:8]})"
                )
            # Try the preferred machines first, then also the submitter, and then borrowed ones.
            for worst_rank in sorted({*ranks.values()}):
                targets = {peer for peer in ranks if ranks[peer] <= worst_rank}
                await self._copy_job(archived_job, goal, replace(census, states=states), targets)

    async def _copy_job(
        self, archived_job: ArchivedJob, goal: Goal, census: Census, targets: Collection[PeerId]
    ) -> None:
        """Have `targets` make the copies that one job's parts lack, until none will make more."""
        me = self.jobs.me
        job = archived_job.job
        counted = goal.machines(census)
        # `may_run` restricts the machines that may get new copies.
        plan = CopyPlan(me, may_run=targets.__contains__)
        # This machine is not in `counted` if it is leaving, or is borrowed and the goal excludes
        # such machines. As a departing peer, it is a source whose own copies don't count.
        plan.set_departing([] if me in counted else [me])
        # Only machines that are marked as up take part in the plan.
        for peer in counted:
            plan.up(peer)
        for _, name in goal.unmet(census):
            # The plan counts a copy only once its holder has confirmed it. The present holders
            # enter as unconfirmed, so the plan asks them too, and `_send` reports their answers.
            # `spread` marks an output file, and `vital` exempts it from the plan's limit on the
            # number of blobs.
            size = self.adoption.size_of(archived_job, name)
            sources = census.states[job, name]
            plan.add(name, size, goal.copies, vital=True, spread=True, unconfirmed=sources)
        # Each order asks one machine to keep some parts. The plan is always given the time 0, so
        # its retry delays never expire, and a machine that has refused a part is not asked again. A
        # negative `wake_s` means that the plan has not scanned all parts yet.
        while (orders := plan.plan(0.0)) or plan.wake_s() < 0:
            await for_each(partial(self._send, archived_job, plan, census), orders)
            # Stop if the job was removed meanwhile, or if this machine has begun to leave while the
            # plan still counts its copies.
            if not self.jobs.is_archived(job) or (self.holdings.is_leaving and me in counted):
                return

    async def _send(
        self, archived_job: ArchivedJob, plan: CopyPlan, census: Census, order: Order
    ) -> None:
        """Ask one machine to keep some parts, and enter its answer in `plan` and `census`."""
        # The plan calls every part a blob. The 0.0 below is the plan's time (see `_copy_job`).
        names = [name for name, _ in order.blobs]
        kept = names if order.peer == self.jobs.me else await self.adoption.ask(archived_job, order)
        # None means that the machine has refused the whole request, or has not answered.
        if kept is None:
            plan.down(order.peer)
            return
        for name in names:
            if name in kept:
                plan.kept(order.peer, name, 0.0)
                census.states[archived_job.job, name][order.peer] = KEPT
            else:
                plan.refused(order.peer, name, 0.0)
