"""Shares this machine's slots, memory and GPUs fairly between the jobs that run tasks on it.

A slot is a unit of capacity. A running task takes one slot, or as many as its `cpus` option asks
for. The peer has one `Slots` object, and each job registers its `TaskRunner` there. Any code that
queues a task or frees a slot then calls `Slots.fill`.

A `Party` is a job with its owner and priority. The machine's *offer* is all that its owner lets
tasks use. Three things compete for the offer, and each is described by a `Demand`:

- A job's queued tasks that need the same resources.
- A *reservation* (`sharing/reservations.py`), for a job that has yet to start. Once granted, it
  keeps the resources of one task until the job's first task takes them over.
- A *bid* (`sharing/bids.py`), for a job whose tasks are still on another machine. If it wins, a
  slot is kept free while we ask for them.

`fill` picks one winner at a time, until the slots run out. It never blocks, and it may be called
from within another call of `fill`.

- For each of GPUs, memory and slots, a `Turns` (`sharing/turns.py`) chooses fairly between owners
  and their jobs. The tasks that need a GPU compete for it first, and only the winner goes on to
  compete for memory and for slots. A task that waits for a GPU therefore keeps no slot empty.
- A winner may not be ready: it may have to start a worker, download arguments, or ask another
  machine for tasks. The resources are then *promised* to it, and stay free. If they went to another
  job instead, a delay of milliseconds could cost a turn of hours. Each `fill` works the promises
  out again.
- If the winner needs more slots than are free, the free ones are *held back* until it has enough.
- The slots that idle scripts *lend* count as free (see `sharing/reservations.py`).
- A running query is left one slot between its stages (see `sharing/queries.py`).

For example, job A fills all four slots when job B queues a task. Once a task of A ends, B wins the
slot, because it holds less. B has no worker yet, so the slot is promised to it while one starts,
and A's queued tasks keep waiting. A later `fill` finds B's worker idle, and starts the task.

A machine may *rest*, for example while it is paused (see `grid.peer.rest`). It then starts no task
and keeps no idle worker. Otherwise idle workers stay until their memory is needed
(`sharing/idle.py`).

If a job's runner raises an exception, only that job stops on this machine. The exception does not
reach the caller of `fill`, which may be working for another job.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import reduce
from operator import attrgetter
from typing import TYPE_CHECKING, Final, ParamSpec, Protocol, TypeAlias

import trio

from grid.ipc import gpu_memory
from grid.platform import capacity
from grid.protocol.limits import STOP_S
from grid.protocol.messages import Ranges, Steal
from grid.protocol.resources import UNLIMITED_BYTES, Resources
from grid.worker import recall
from grid.worker.sandbox.visible import GPU_TAG
from grid.worker.sharing import idle
from grid.worker.sharing.bids import Bid
from grid.worker.sharing.gpus import Gpus, Lease
from grid.worker.sharing.meter import Meter
from grid.worker.sharing.queries import Queries, leaves_room
from grid.worker.sharing.reservations import Lent, Reservations, State
from grid.worker.sharing.turns import Demand, Party, Turns
from grid.worker.throttle import Throttle, balance
from grid.worker.tracing import TaskTotals, WorkerTracer

if TYPE_CHECKING:
    from grid.worker.processes.pool import WorkerPool
    from grid.worker.worker_handle import WorkerHandle

P = ParamSpec("P")

TIMEOUT_CHECK_S = 0.05
"""The interval between checks of tasks' time limits. A task may overrun its limit by this much."""
IDLE_CHECK_S = 5.0
"""The interval between checks for idle workers that must end."""
COUNTED: Final = ("gpus", "memory_bytes", "cpus")
"""The fields of `Resources` that are shared out, in the order in which tasks compete for them."""
ONE_SLOT: Final = Resources()
"""The needs of an ordinary task, which asks for no GPU and declares no memory."""
NONE_LENT: Final = Lent()
_BUSY: Callable[[Runner], int] = attrgetter("busy")
_PARTY: Callable[[Demand], Party] = attrgetter("party")


class Runner(Protocol):
    """The part of a job's `TaskRunner` that `Slots` uses.

    - `busy` counts the job's slots in use, and `in_use` has all resources that its tasks hold.
    - `demands` lists its queued tasks. A `Demand` stands for `tasks` of them with equal `needs`, of
      which `promised` have resources kept free. `feed` starts a task and lowers `tasks`, or
      increments `promised` if the task is not ready. It returns False if it can do neither.
    - `feed_ahead` gives busy workers their next batch of tasks in advance, and `recall_tasks` takes
      back unstarted tasks that wait behind a slow one.
    - `has_gpus_for` says whether a task can get its GPUs now, and `keeps_gpus` whether it may take
      them out of turn.
    - `check_timeouts` kills overdue tasks, and returns True while any task has a time limit.
    - `held_s` is the longest time for which one of its workers has been busy without a break.
    - `end_evicted_workers` ends workers on a GPU that is no longer offered, and workers that
      are stuck in a task which has been dropped.
    """

    party: Party
    workers: list[WorkerHandle]
    tracer: WorkerTracer
    throttle: Throttle
    runs_commands: bool

    @property
    def busy(self) -> int: ...
    @property
    def in_use(self) -> Resources: ...
    @property
    def held_s(self) -> float: ...
    def demands(self) -> list[Demand]: ...
    def has_gpus_for(self, demand: Demand) -> bool: ...
    def keeps_gpus(self, demand: Demand) -> bool: ...
    def feed(self, demand: Demand) -> bool: ...
    def feed_ahead(self, needs: Resources) -> None: ...
    def check_timeouts(self) -> bool: ...
    def recall_tasks(self) -> bool: ...
    def end_evicted_workers(self) -> None: ...
    def end_workers(self, busy_too: bool) -> None: ...
    def fail(self, error: Exception) -> None: ...


_Queued: TypeAlias = dict[Demand, Runner | Reservations]
"""The demands of waiting tasks and reservations, and the handler that serves each."""


class Slots:
    """The slots of this machine, and the runners of the jobs that compete for them.

    There are five counts of available slots. In the example, 5 of 8 slots are in use, and one of
    the other three is promised to job B.

        count          meaning                                               example
        working        all slots, in use or not; 0 while the machine rests   8
        free           the slots that are not in use                         3
        spare          `free` less the promised ones; 0 if held back         2
        room.cpus      `free` less the promised ones, even if held back      2
        open_to(job)   `spare` plus those promised or reserved to that job   3 for B, else 2

    The last two decide whether to take on more work, so they are 0 while `draining`.
    """

    def __init__(
        self,
        pool: WorkerPool,
        total: int,
        tags: tuple[str, ...] = (),
        memory_bytes: int = 0,
        gpus: Iterable[str] = (),
    ) -> None:
        """Create `total` slots on a machine with the given tags and GPUs.

        `memory_bytes` limits the total memory that running tasks may declare. Zero means no limit.
        """
        assert total >= 0, f"the number of slots is negative: {total}"
        self.given_tags = self._tags = frozenset(tags)
        """The tags that the user gave. The peer adds those of its own to `tags`."""
        self.pool = pool
        self.total = total
        self._cores = capacity.cpus()
        self.memory_bytes = memory_bytes
        self.gpus = Gpus(gpus)
        self.reservations = Reservations(self.gpus)
        self.meter = Meter()
        """Adds up the core-seconds and GPU-seconds that each job uses."""
        self.totals = TaskTotals()
        self.was_resized = False
        """True once the offer has changed, so that it may not cover the tasks that wait here."""
        self._is_shrinking = False
        """True from a `resize` until the running tasks fit into the slots again."""
        self.bids: dict[Party, Bid] = {}
        """The bids of the jobs that could get tasks from other machines."""
        self.runners: list[Runner] = []
        """The runners of all jobs, with the most recently served runner last."""
        self.on_free: list[Callable[[], object]] = []
        """Callbacks that run after each `fill`, when slots may have become free."""
        self.timed = trio.Event()
        """Wakes `_enforce_limits`. It is set when a worker gets timed tasks or a bid wins."""
        self.batched = trio.Event()
        """Wakes `_recall_tasks`. It is set when a worker gets a task that waits behind another."""
        self.draining = False
        """True if no further task may start, because the machine rests or the peer is leaving."""
        self.rests_because = ""
        """The reason why the machine rests, such as "paused", or "" if it doesn't. See `rest`."""
        self.closes_s = math.inf
        """The time on trio's clock at which this machine ends its tasks and leaves the grid. It is
        finite only if the machine is borrowed for a limited time.
        """
        self.grace_s = STOP_S
        """The longest grace period at a rest, or if the owner takes a GPU back (`stopping.py`)."""
        self._lets_tasks_finish = False
        self._filling = False
        self._fill_again = False
        self._promised: dict[Party, int] = {}
        """The slots that the last `fill` has kept free for each job."""
        self._lent = NONE_LENT
        """The slots that idle scripts were lending at the last `fill`."""
        self._has_given_out_memory = False
        """True if a task that declares memory has started since the last `_make_room`."""
        self._is_holding_back = False
        """True if the last `fill` has kept all free slots for a task that needs more of them."""
        self._turns: dict[str, Turns] = {}
        """The order of turns for each of `COUNTED`. It is empty while no tasks compete."""
        self._turns_updated_s = 0.0
        self._queries = Queries()

    def keeps_owner_waiting(self, lease: Lease | None) -> bool:
        """Return True if the owner wants this machine back, or one of the GPUs in `lease`."""
        return self.ends_tasks or bool(lease and self.gpus.wanted_back(lease))

    @property
    def tags(self) -> frozenset[str]:
        """This machine's tags. They include "gpu" while it offers a GPU, and its GPUs' sizes."""
        if not self.gpus.devices:
            return self._tags
        return self._tags_with(each.memory_bytes for each in self.gpus.reports())

    @tags.setter
    def tags(self, tags: frozenset[str]) -> None:
        self._tags = tags

    @property
    def offer(self) -> Resources:
        """The resources that this machine offers to tasks, including those in use."""
        return Resources(self.total, self.memory_bytes, len(self.gpus.devices), self.tags)

    def offer_to(self, owner: bytes) -> Resources:
        """Return `offer` without what programs outside the grid keep from an owner's jobs."""
        if not self.gpus.conditions:
            return self.offer
        sizes = self.gpus.attainable(owner)
        tags = self._tags_with(sizes) if self.gpus.devices else self._tags
        return Resources(self.total, self.memory_bytes, len(sizes), tags)

    def _tags_with(self, gpu_sizes: Iterable[int]) -> frozenset[str]:
        automatic_tags = {GPU_TAG, *gpu_memory.offered(gpu_sizes)}
        return self._tags if self._tags.issuperset(automatic_tags) else self._tags | automatic_tags

    @property
    def working(self) -> int:
        """The number of slots that others can count on, which is 0 while the machine rests."""
        return 0 if self.rests_because else self.total

    @property
    def ends_tasks(self) -> bool:
        """True if the machine rests, and doesn't let its running tasks finish."""
        return bool(self.rests_because) and not self._lets_tasks_finish

    @property
    def threads(self) -> int:
        """The number of cores per slot. Numerical libraries may start this many threads in each."""
        return max(1, self._cores // max(1, self.total))

    @property
    def busy(self) -> int:
        """The number of slots in use, including the reserved ones. A borrowed slot counts once."""
        held = self._held
        borrowed = min(self._lent.to_tasks, max(0, held - self.total))
        return held - borrowed

    @property
    def _held(self) -> int:
        """The sum of the slots of all tasks and granted reservations."""
        held = sum(map(_BUSY, self.runners))
        if self.reservations.by_job:
            held += self.reservations.slots
        return held

    @property
    def room(self) -> Resources:
        """The resources that a further reservation could get now."""
        free_bytes = self._free_memory_bytes()
        claimed = sum(self._promised.values()) + self._lent.only_to_tasks
        free_slots = 0 if self.draining else max(0, self.free - claimed)
        return Resources(
            free_slots, UNLIMITED_BYTES if free_bytes is None else free_bytes, self.gpus.room()
        )

    @property
    def free(self) -> int:
        """The number of slots not in use, or lent and not yet borrowed."""
        return max(0, self.total + self._lent.to_tasks - self._held)

    @property
    def spare(self) -> int:
        """The number of free slots that no waiting task or job has a claim to."""
        if self._is_holding_back or self.reservations.is_settling:
            return 0
        return max(0, self.free - sum(self._promised.values()))

    def open_to(self, party: Party) -> int:
        """Return the number of free slots that a job could fill if it had more tasks here."""
        kept = self._promised.get(party, 0) + self.reservations.held_by(party.job).cpus
        return 0 if self.draining else self.spare + kept

    def request(self, party: Party, epoch: int, slots: int, known_stages: Ranges = ()) -> Steal:
        """Return the request with which this machine asks another for tasks to fill `slots`.

        `epoch` is the job's term of leadership. `known_stages` are the stages whose declarations
        this machine has, so that the reply can omit them.
        """
        reserved = self.reservations.held_by(party.job)
        offer = self.offer_to(party.owner)
        free_bytes = self._free_memory_bytes()
        return Steal(
            party.job,
            epoch,
            slots,
            tuple(sorted(offer.tags)),
            known_stages,
            memory_bytes=self.memory_bytes,
            gpus=offer.gpus,
            free_gpus=max(self.gpus.room(party.owner), reserved.gpus),
            free_memory_bytes=None if free_bytes is None else free_bytes + reserved.memory_bytes,
        )

    def is_saving_for(self, owner: bytes, needs: Resources) -> bool:
        """Return True if this machine could run a task with these needs, but must first gather
        more slots, GPUs or memory for it.
        """
        if self.draining or not self.total or not self.offer_to(owner).covers(needs):
            return False
        free_bytes = self._free_memory_bytes()
        return (
            (self._is_holding_back and needs.cpus > self.free)
            or needs.gpus > self.gpus.room(owner)
            or (free_bytes is not None and needs.memory_bytes > free_bytes)
        )

    def _free_memory_bytes(self) -> int | None:
        """Return the memory that no task or reservation has declared, or None without a limit."""
        used = sum(runner.in_use.memory_bytes for runner in self.runners)
        used += sum(each.needs.memory_bytes for each in self.reservations.in_state(State.GRANTED))
        return max(0, self.memory_bytes - used) if self.memory_bytes else None

    def rest(self, because: str, lets_tasks_finish: bool = False) -> None:
        """Stop starting tasks for this reason, or start again if the reason is "".

        Unless `lets_tasks_finish` is set, the running tasks are ended and return to their queues.
        That does not count as a failure.
        """
        self.rests_because, self.draining = because, bool(because)
        self._lets_tasks_finish = lets_tasks_finish
        self.fill()

    def resize(self, total: int, memory_bytes: int) -> None:
        """Change the slots and the memory, and start the tasks that fit. No running task ends."""
        self._is_shrinking |= total < self.total
        self.total = total
        self.memory_bytes = memory_bytes
        self.was_resized = True
        self.fill()

    def fill(self) -> None:
        """Start queued tasks until no slot is free or no task can start."""
        # A nested call only asks the outer one for another round.
        self._fill_again = True
        if self._filling:
            return
        self._filling = True
        try:
            while self._fill_again:
                self._fill_again = False
                self._share()
        finally:
            self._filling = False
        for callback in self.on_free:
            callback()

    def _share(self) -> None:
        """Share out the free resources, then let busy workers queue their next batch of tasks.

        1. Count what is in use, and collect the demands of queued tasks, reservations and bids.
        2. While slots are free, let `_next` pick a demand. Start its task or grant its reservation.
           If it is not ready, promise it the resources.
        3. If only one demand still waits, let its job's workers queue ahead.

        `queued` maps each demand of tasks or of a reservation to its handler, and `bids` maps
        the other demands to their bids. `waiting` has the demands of both that are still competing.
        """
        self._promised = {}
        self._is_holding_back = False
        self._lent = NONE_LENT
        queued: _Queued = {}
        in_use: dict[Party, Resources] = {}
        queries: dict[Party, bool] = {}
        free_slots = self.total
        free_bytes = self.memory_bytes  # `_next` ignores this if the machine has no memory limit.
        now_s = trio.current_time()
        for runner in self.runners:
            if self.rests_because:
                _guarded(runner, runner.end_workers, not self._lets_tasks_finish)
            used = runner.in_use
            # A job may have two runners. After a change of leader, its old one may still be running
            # tasks.
            in_use[runner.party] = (
                in_use[runner.party].plus(used) if runner.party in in_use else used
            )
            free_slots -= used.cpus
            free_bytes -= used.memory_bytes
            for each_demand in () if self.draining else runner.demands():
                queued[each_demand] = runner
            if runner.party.is_query:
                queries[runner.party] = in_use[runner.party].cpus > 0 or runner in queued.values()
        claimants = self._queries.claimants(queries, now_s) if queries else ()
        if self.reservations.by_job:
            # The counts above cover only tasks. The new ones cover the granted reservations too.
            free_slots, free_bytes = self._add_reservations(queued, in_use)
        bids = self._open_bids(queued, now_s)
        waiting = [*bids, *queued]
        # A lone job with one demand needs no order of turns.
        if self._turns or len(waiting) > 1 or len(in_use) > 1:
            self._advance(now_s, in_use, waiting)
        if self._is_shrinking:
            # The machine has fewer slots than before. End the idle workers until the running tasks
            # fit, or the surplus ones would keep their memory until their jobs end.
            self._is_shrinking = free_slots < 0
            for each in self.runners:
                _guarded(each, each.end_workers, busy_too=False)
        if self._serve(queued, bids, waiting, in_use, claimants, free_slots, free_bytes, now_s):
            self._fill_again = True
            return
        self.meter.read(now_s, in_use)
        # A new task may allocate its declared memory before the next measurement, so any idle
        # workers that hold that memory must end now.
        if self._has_given_out_memory:
            self._has_given_out_memory = False
            self._make_room(now_s)
        # Step 3: queue ahead. A worker that always has its next batch queued never frees its slot,
        # so this is allowed only while no other tasks wait, and no slot has to be given up.
        if (
            len(waiting) == 1
            and not self._is_shrinking
            and (only_runner := queued.get(waiting[0]))
            and not isinstance(only_runner, Reservations)
        ):
            _guarded(only_runner, only_runner.feed_ahead, waiting[0].needs)

    def _serve(
        self,
        queued: _Queued,
        bids: dict[Demand, Bid],
        waiting: list[Demand],
        in_use: dict[Party, Resources],
        claimants: Iterable[Party],
        free_slots: int,
        free_bytes: int,
        now_s: float,
    ) -> bool:
        """Do step 2 of `_share`, and remove the served demands from `waiting`.

        Return True if `_share` must begin again.
        """
        has_coreless = self.reservations.by_job and any(not each.needs.cpus for each in queued)
        # Serve one winner at a time. The loop ends once only bids are waiting, because
        # the slots that are left stay free for them anyway. A script with `--cpus 0` needs none.
        while (free_slots > 0 or has_coreless) and not queued.keys().isdisjoint(waiting):
            if claimants:
                unserved = [
                    each for each in claimants if not (in_use[each].cpus or each in self._promised)
                ]
                rivals = [each for each in waiting if leaves_room(each, unserved, free_slots)]
            else:
                rivals = waiting
            if not rivals:
                break
            if (demand := self._next(rivals, queued, free_slots, free_bytes)) is None:
                if not self._awaits_lender(waiting, queued):
                    break
                # Holding slots back for that job could deadlock, because the idle script may be
                # waiting for the very tasks that would use them.
                waiting[:] = [each for each in waiting if queued.get(each) is not self.reservations]
                self._is_holding_back = False
                continue
            promised_before = demand.promised
            if demand in bids:
                # Hold the slot for the bid. `timed` makes `_enforce_limits` end an overdue hold.
                bids[demand].won(now_s)
                self.timed.set()
                demand.promised += 1
            elif isinstance(handler := queued[demand], Reservations):
                # If idle workers must first exit and free the GPUs, `grant` only promises the
                # resources, and sets `demand.awaits_exits`. That promise is charged below.
                handler.grant(demand, now_s)
                if not demand.awaits_exits:
                    # The grant changes which reservations compete: the owner's next one may now
                    # do so. We therefore begin again, and step 1 counts this one as in use.
                    return True
            elif _guarded(handler, handler.feed, demand):
                # The runner has started a task or been promised one, and goes to the back.
                self.runners.remove(handler)
                self.runners.append(handler)
                in_use[handler.party] = self._in_use_by(handler.party)
                self._has_given_out_memory |= demand.needs.memory_bytes > 0
                if self.reservations.by_job and handler.busy:
                    self.reservations.note_running(handler.party)
            else:
                # The runner can't use its turn, so the resources stay free for the others.
                waiting.remove(demand)
                continue
            free_slots -= self._charge(demand, promised_before, waiting)
            free_bytes -= demand.needs.memory_bytes
        return False

    def _charge(self, demand: Demand, promised_before: int, waiting: list[Demand]) -> int:
        """Charge a winner for one task, started or only promised, and return the task's slots."""
        party = demand.party
        cpus = min(demand.needs.cpus, self.total)
        if demand.promised > promised_before:
            self._promised[party] = self._promised.get(party, 0) + cpus
        for name, turns in self._turns.items():
            if amount := cpus if name == "cpus" else getattr(demand.needs, name):
                turns.took(party, amount)
        if demand.awaits_exits:
            # `grant` or `feed` found that idle workers still hold GPUs that the winner needs.
            # No other task may take a free GPU while those workers exit.
            waiting[:] = [each for each in waiting if not each.needs.gpus]
        elif demand.promised >= demand.tasks:
            # `feed` lowers `demand.tasks` with each start, so this means that every task has
            # either started or got its promise.
            waiting.remove(demand)
        return cpus

    def _awaits_lender(self, waiting: list[Demand], queued: _Queued) -> bool:
        """Return True if a script is idle, and a queued job can't fit however many tasks end."""
        if not self._lent.to_tasks:
            return False
        attainable = self.total + self._lent.to_jobs - self.reservations.slots
        jobs = [each for each in waiting if queued.get(each) is self.reservations]
        return any(each.needs.cpus > attainable for each in jobs)

    def _in_use_by(self, party: Party) -> Resources:
        return reduce(Resources.plus, [each.in_use for each in self.runners if each.party == party])

    def _add_reservations(self, queued: _Queued, in_use: dict[Party, Resources]) -> tuple[int, int]:
        """Add the granted reservations to `in_use`, and the pending ones to `queued`.

        Return the slots and the bytes of memory that neither tasks nor granted reservations hold.
        The slots include those that are lent to tasks.
        """
        # A job that has tasks here by now gives up its reservation, so that they can use it.
        self.reservations.yield_to(queued)
        for each in self.reservations.in_state(State.GRANTED):
            in_use[each.party] = each.needs
        self._lent = self.reservations.lent(self.total)
        room = self.room
        # A job is *starved* if it has tasks here that would fit, but runs none. `demands` leaves
        # out the reservations of an owner with `STARVED_MAX` such jobs. A queued job holds nothing
        # and so wins turns easily, but starting it would only add to the jobs that wait for slots.
        runnable_parties = [demand.party for demand in queued if not room.shortage(demand.needs)]
        starved = {party for party in runnable_parties if not in_use[party].cpus}
        if not self.draining:
            demands = self.reservations.demands(room, starved, self.offer_to)
            queued |= dict.fromkeys(demands, self.reservations)
        return self.total + self._lent.to_tasks - self._held, room.memory_bytes

    def _open_bids(self, queued: Iterable[Demand], now_s: float) -> dict[Demand, Bid]:
        """Return a demand for each job that bids against the queued tasks of other jobs."""
        open_bids = {}
        for party, bid in self.bids.items():
            # A bid is needless if it has no rival, or if its own job has tasks here.
            if not queued or party in map(_PARTY, queued):
                bid.reset()
            elif bid.is_open(now_s):
                open_bids[Demand(party, ONE_SLOT, self.total)] = bid
        return open_bids

    def _advance(self, now_s: float, in_use: dict[Party, Resources], waiting: list[Demand]) -> None:
        """Tell each resource's `Turns` how much time has passed, who holds what, and who waits."""
        elapsed_s = now_s - self._turns_updated_s
        self._turns_updated_s = now_s
        parties = {party for party, used in in_use.items() if used.cpus or used.gpus}
        is_alone = len(waiting) <= 1 and len(parties | {demand.party for demand in waiting}) <= 1
        # `has_rivals` stays True while an idle owner is remembered for having had more than its
        # share. Dropping the turns then would forgive that.
        if is_alone and not (self._turns and self._turns["cpus"].has_rivals):
            # One job has the machine to itself. Whoever comes next starts level with it.
            self._turns = {}
            return
        self._turns = self._turns or {name: Turns() for name in COUNTED}
        for name, turns in self._turns.items():
            turns.advance(
                elapsed_s,
                {party: getattr(used, name) for party, used in in_use.items()},
                [demand.party for demand in waiting if getattr(demand.needs, name)],
            )

    def _next(
        self, waiting: list[Demand], queued: _Queued, free_slots: int, free_bytes: int
    ) -> Demand | None:
        """Return the demand whose task may start next, or None if all must wait.

        `free_slots` and `free_bytes` are what is neither in use nor promised. This method also sets
        `_is_holding_back` if it returns None because the next task needs more slots than are free.
        """
        if not self._turns and waiting[0].needs == ONE_SLOT and not self._lent.to_tasks:
            return waiting[0]  # It has no rival, and a free slot is all that it needs.

        def has_slots(demand: Demand) -> bool:
            is_job = queued.get(demand) is self.reservations
            usable = free_slots - self._lent.only_to_tasks if is_job else free_slots
            return min(demand.needs.cpus, self.total) <= usable

        fits: dict[str, Callable[[Demand], bool]] = {
            "gpus": lambda demand: queued[demand].has_gpus_for(demand),
            "memory_bytes": lambda demand: (
                not self.memory_bytes or demand.needs.memory_bytes <= free_bytes
            ),
            "cpus": has_slots,
        }
        # A task that takes over its job's reservation has won its turn already.
        for demand in filter(self.reservations.is_owed, waiting):
            if all(
                fits[resource](demand) for resource in COUNTED if getattr(demand.needs, resource)
            ):
                return demand
        # This is a knockout with one round per resource. Of the demands that need the resource,
        # only the winner stays in `waiting`. Demands that don't need it skip the round.
        for resource in COUNTED:
            rivals = [demand for demand in waiting if getattr(demand.needs, resource)]
            if not rivals:
                continue
            # `keeps_gpus` lets a job go first in two cases. Its idle worker may have got its GPU
            # only recently, and then keeps it for a while, so that loading a model pays off. Or its
            # tasks hold GPUs while they wait for tasks that they have submitted themselves. Making
            # that job wait could deadlock.
            if resource == "gpus":
                rivals = [each for each in rivals if queued[each].keeps_gpus(each)] or rivals
            if self._turns:
                winner = self._turns[resource].pick(rivals, fits[resource])
            else:
                winner = rivals[0] if fits[resource](rivals[0]) else None
            waiting = [
                each for each in waiting if each is winner or not getattr(each.needs, resource)
            ]
            # If the round for slots has no winner, the task whose turn it is needs more of them.
            # The flag keeps `spare` from offering the free ones to others meanwhile.
            self._is_holding_back = resource == "cpus" and winner is None
        return waiting[0] if waiting else None

    async def watch(self) -> None:
        """Do the periodic checks of all jobs' workers, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._recall_tasks)
            nursery.start_soon(self._enforce_limits)

    async def _recall_tasks(self) -> None:
        """Take back unstarted tasks that wait behind slow ones, for as long as any may do so."""
        while True:
            await self.batched.wait()
            await trio.sleep(recall.INTERVAL_S)
            self.batched = trio.Event()
            # A recall may start tasks, which changes the order of the runners.
            if sum(_guarded(runner, runner.recall_tasks) for runner in self.runners[:]):
                self.batched.set()

    async def _enforce_limits(self) -> None:
        """Enforce the time limits of tasks and bids, and end surplus workers."""
        idle_checked_s = trio.current_time()
        while True:
            if self.timed.is_set():
                await trio.sleep(TIMEOUT_CHECK_S)
                has_timed_tasks = [
                    _guarded(runner, runner.check_timeouts) for runner in self.runners
                ]
                hold_ends_s = [bid.until_s for bid in self.bids.values() if bid.is_holding]
                if hold_ends_s and min(hold_ends_s) <= trio.current_time():
                    self.fill()
                elif not hold_ends_s and not any(has_timed_tasks):
                    self.timed = trio.Event()
            else:
                with trio.move_on_after(IDLE_CHECK_S):
                    await self.timed.wait()
            now_s = trio.current_time()
            if now_s - idle_checked_s >= IDLE_CHECK_S:
                idle_checked_s = now_s
                self.evict(now_s)
                # A bid that won a slot but brought no tasks stops competing for a few seconds at
                # most. No event signals the end of that pause, and while only long tasks are
                # running, nothing else would call `fill` to let the bid compete again.
                self.fill()

    def evict(self, now_s: float) -> None:
        """End the workers that hold what they may not keep, and the surplus idle ones."""
        # This loop is kept out of `_enforce_limits`, which never returns. There, the loop variable
        # would keep the last runner in memory, and with it the data of a job that may have ended.
        for runner in self.runners:
            _guarded(runner, runner.end_evicted_workers)
        self._make_room(now_s)

    def _make_room(self, now_s: float) -> None:
        """End the surplus idle workers of all jobs, by the rules in `sharing/idle.py`."""
        workers_by_job = [runner.workers for runner in self.runners]
        idle.make_room(workers_by_job, self.total, self.memory_bytes, now_s)

    def measured(self, total_bytes: int, available_bytes: int) -> int:
        """End idle workers and stop tasks if memory is short, after the pool has measured it.

        The arguments describe the machine's memory. Return the bytes that will soon be free too.
        """
        self._make_room(now_s := trio.current_time())
        for runner in self.runners:
            runner.tracer.measured()
        workers = [worker for runner in self.runners for worker in runner.workers]
        idle.relieve(workers, total_bytes, available_bytes, now_s)
        # A job's throttle limits how many of its tasks run at once, by the memory that they use.
        throttles = [runner.throttle for runner in self.runners]
        balance(throttles, self.memory_bytes // max(1, self.total), total_bytes, available_bytes)
        # `balance` may have raised such a limit, so that further tasks can start.
        if any(throttle.is_limited for throttle in throttles):
            self.fill()
        return idle.releasing(workers)


def _guarded(
    runner: Runner, work: Callable[P, int | None], *arguments: P.args, **options: P.kwargs
) -> int:
    """Return `work`'s result, or 0 for None. If it raises, fail the runner and return 0."""
    try:
        return work(*arguments, **options) or 0
    except Exception as error:
        runner.fail(error)
        return 0
