"""Handles the messages that a job's leader receives from its helpers.

A *helper* is a peer other than the leader that runs tasks of the job. Work is distributed by
stealing. An idle peer (the *thief*) asks for tasks and receives a *grant*, which is a signed list
of tasks. The thief then sends heartbeats, results, and the text that its tasks print. The leader
passes all these messages to the job's `Helpers` object.

- Each leadership has a number, its *epoch*. Requests for tasks and heartbeats count only if they
  name the current epoch. A signed message counts only if its sender signed it.
- A heartbeat *claims* (lists) all tasks that the helper holds. The leader's reply lists the tasks
  that are no longer needed. A task runs again if no helper claims it
  (`grid.scheduler.tasks.claims`).
- Results, failures, claims, prints and nested calls (a task's own calls of `grid.map`, for example)
  count only if the task was granted to the sender (`grid.scheduler.tasks.granted`).
- If the leader has no tasks for a peer, it names busy helpers that the peer can ask instead (a
  *referral*). When new tasks arrive, it answers the peer's *standing request* with them, or else
  sends it a wake-up (`Poke`).
- A slow helper holds no more tasks than its quota (`forecast.py`), except under `--verify`.
- Grants and results pass through the scheduler's *gate*, which is where `--verify` checks results.

For example, a helper H with four slots (room for four tasks at once) joins a job:

1. H sends `Steal`. `steal` answers with `Give`, a grant for the tasks [0, 40) of a stage.
2. H confirms the grant with `GrantTaken`. Its heartbeats (`Claims`) now list those tasks.
3. Another peer asks, but the leader's queue is empty. It gets `Nothing`, with a referral to H.
4. That peer steals [20, 40) from H, and proves its right to them to the leader with `GrantChain`.
5. Both send their results with `Completed`. If one of them falls silent, the periodic `_sweep`
   queues its tasks again.

`Helpers` mostly routes messages and timer ticks to these parts:

    scheduler.ledger    knows each stage, and which of its tasks are *settled* (need no more runs)
    scheduler.granted   knows which tasks each peer was given, and so may report on
    scheduler.claims    knows which tasks each peer holds at present
    scheduler.runner    has the leader's queue, and runs tasks on this machine
    scheduler.reruns    counts the attempts that tasks have lost with their machines
    granter             takes tasks from that queue, and signs the grants
    _placement          sends tasks to their data; its `asked` has each able peer's last request
    _idle               lists the refused peers; the *parked* ones are promised a wake-up
    _referrals          tracks the helpers' spare tasks; its `heard` recounts those of one peer
    _speculator         finds late tasks, and chooses duplicates of them to run elsewhere
    _reclaimer          takes queued tasks back from helpers
    retries             chooses the machines for tasks that run again, and shuns broken machines
    _command_runs       tells the restarts of a batch job's commands
    _completions        receives results
    _calls              serves the nested calls of tasks that run on helpers

Under `--verify`, only the leader grants tasks, and `gate.allows_referrals` is False. Each test of
that attribute in this file therefore means "the job has no `--verify`".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import TYPE_CHECKING

import trio

from dht.core.bounded import BoundedTable
from dht.core.callbacks import PeerPredicate
from dht.core.identity import Identity, PeerId
from dht.ticks import next_tick
from grid.ipc import wire
from grid.ipc.ranges import Range, RangeSet, StageRange, TaskRange
from grid.protocol import limits
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.messages import (
    Beat,
    Claims,
    Completed,
    Discard,
    Drop,
    Give,
    GrantChain,
    GrantTaken,
    Have,
    Message,
    Nothing,
    Poke,
    Printed,
    Relay,
    RelayClosed,
    Steal,
)
from grid.protocol.signed import (
    DECLARATION_DOMAIN,
    Signed,
    sign,
)
from grid.scheduler.helpers.command_runs import CommandRuns
from grid.scheduler.helpers.completions import Completions
from grid.scheduler.helpers.forecast import Forecast
from grid.scheduler.helpers.idle_peers import IdlePeers
from grid.scheduler.helpers.machines import MachineFacts
from grid.scheduler.helpers.placement import Placement
from grid.scheduler.helpers.reclaim import Reclaimer, Request
from grid.scheduler.helpers.referrals import Referrals
from grid.scheduler.helpers.remote_calls import RemoteCalls
from grid.scheduler.helpers.retries import MachinePreferences
from grid.scheduler.scheduler import Scheduler
from grid.scheduler.tasks.dispatcher import HelperHooks, NeedHandler, allow_feature
from grid.scheduler.tasks.reruns import NOTED_MAX
from grid.scheduler.tasks.result_gate import GateContext, ResultGate
from grid.scheduler.tasks.speculation import Speculator
from grid.storage.copies import CopyManager
from grid.storage.job_blobs import JobData
from grid.transport.compression import SLOW_BYTES_PER_S
from grid.worker.stealing.grants import Granter, Room, declaration_of
from grid.worker.task_queue import by_stage

if TYPE_CHECKING:
    from grid.scheduler.extension import MessageHandler
    from grid.storage.stored_blobs import Task
    from grid.transport.outgoing import OutgoingQueue

BEAT_MS = round(limits.HEARTBEAT_S * 1e3)
"""The interval between a helper's heartbeats, unless the leader asks for another one."""
DECLARATIONS_CACHED = 256
"""The number of stages whose signed declarations are kept. Any other is signed again on demand."""
ROUND_TRIP_S = 0.005
"""The assumed time that a task loses by going to another machine."""
FORECASTS_MAX = 64
"""The number of functions for which the machines' speeds are remembered."""


@dataclass(frozen=True)
class HelperPolicy:
    """The decisions that `Helpers` leaves to the leading peer. The defaults allow everything."""

    may_lead: Callable[[], bool] = lambda: True
    """Returns False if this peer might have lost the leadership, for example while its machine was
    suspended. `Helpers` calls this function before it grants tasks and before it accepts results.
    """
    is_barred: PeerPredicate = lambda peer: False
    """Returns True if a peer is quarantined because it has returned a wrong result. A quarantined
    peer is barred from this job and from all other jobs with the same owner.
    """
    is_too_old: PeerPredicate = lambda peer: False
    """Returns True if a peer's release is before the job's. Such a peer must not hold tasks."""
    need: NeedHandler = allow_feature
    """Called when the job begins to use an optional protocol feature."""
    on_blocked: Callable[[PeerId, str], None] = lambda peer, reason: None
    """Called with a peer that can't run the job's tasks, and with the reason."""
    end_shell: Callable[[str], None] = lambda why: None
    """Called with the cause if a shell job's command would start again, which it must not."""
    machines: MachineFacts = field(default_factory=MachineFacts)
    open_gate: Callable[[GateContext], ResultGate] = lambda context: ResultGate(context.scheduler)
    """Builds the gate through which the job's results reach the scheduler. With `--verify`, the
    gate checks them first.
    """


ALLOW_ALL = HelperPolicy()


class Helpers:
    """The peers that help with one job, as its leader sees them."""

    def __init__(
        self,
        scheduler: Scheduler,
        data: JobData,
        identity: Identity,
        epoch: int,
        outgoing: OutgoingQueue,
        nursery: trio.Nursery,
        request: Request | None = None,
        policy: HelperPolicy = ALLOW_ALL,
        copies: CopyManager | None = None,
    ) -> None:
        """Set up the handling of helpers for `scheduler`, which must not have any tasks yet.

        `request` sends a message to a peer and returns its answer. Without it, the leader never
        takes queued tasks back from a helper. `data` gives access to the job's blobs, and `copies`
        keeps backup copies of those on other peers.
        """
        self.scheduler = scheduler
        self.epoch = epoch
        # A working helper is in `_slots_and_interval` from its first heartbeat on. The next three
        # tables say why a peer is not working. `lost` removes a peer from all but `reasons`.
        self.reasons: dict[PeerId, str] = {}
        """The peers that can't run the job's tasks, each with the reason."""
        self.lacking_room: set[PeerId] = set()
        """Those of them whose disks have no room for output files."""
        self.installing: dict[PeerId, None] = {}
        """The peers that are installing the job's packages."""
        self.resting: dict[PeerId, None] = {}
        """The peers that *rest*: they run no tasks for now, as when their owner has paused them. A
        peer is removed when it asks for tasks again.
        """
        self._handlers: dict[type, MessageHandler] = {}
        """The handlers of the further messages that the job's extensions declare, by type."""
        self._policy = policy
        self.facts = policy.machines
        self._data = data
        self._outgoing = outgoing
        self._nursery = nursery
        self._slots_and_interval: dict[PeerId, tuple[int, int]] = {}
        """Each helper's number of slots, and the milliseconds between its heartbeats. A slot is the
        capacity to run one task.
        """
        self._idle = IdlePeers()
        self._standing: dict[PeerId, trio.Event] = {}
        """The peers whose requests are being held, each with the event that ends its wait."""
        self._spare_task_count = 0
        """The number of tasks that helpers held beyond their slots at the last sweep. It is counted
        only while `_sheds_requests` is true, and is 0 otherwise.
        """
        self._declare = lru_cache(DECLARATIONS_CACHED)(partial(self._sign_declaration, identity))
        """Returns a stage's signed *declaration*: its function and options, for the helpers."""
        self._blob_copies = copies
        self._forecasts: BoundedTable[object, Forecast] = BoundedTable(FORECASTS_MAX)
        """The machines' measured speeds and quotas, by a stage's name and resource needs."""
        self._build_parts(identity, request)
        self._connect()

    def _build_parts(self, identity: Identity, request: Request | None) -> None:
        scheduler, epoch, policy = self.scheduler, self.epoch, self._policy
        data, outgoing, nursery = self._data, self._outgoing, self._nursery
        copies = self._blob_copies
        self._speculator = Speculator(
            scheduler.me,
            scheduler.ledger,
            scheduler.claims,
            scheduler.runner,
            self._slots_of,
            self._record_task_time,
        )
        self._placement = Placement(scheduler, self._speculator, data, self.wake_idle_peers, copies)
        self.granter = Granter(
            scheduler.runner,
            data,
            identity,
            epoch,
            self._declare,
            choose=self._placement.take,
        )
        self._referrals = Referrals(self._surplus)
        self._reclaimer = None
        if request is not None:
            self._reclaimer = Reclaimer(scheduler, self.hints, epoch, outgoing, request)
        self._completions = Completions(
            scheduler,
            data,
            epoch,
            outgoing,
            nursery,
            self.reasons.__setitem__,
            self._placement.holds,
            self._record_task_time,
        )
        self._calls = RemoteCalls(scheduler, data, outgoing, epoch)
        self.retries = MachinePreferences(
            scheduler,
            policy.machines,
            self._placement.asked,
            self.reasons,
            self.wake_idle_peers,
            nursery,
        )
        self._command_runs = CommandRuns(scheduler, policy.machines, self.retries, policy.end_shell)

    def _connect(self) -> None:
        """Give the scheduler, which knows nothing of this class, callbacks to reach its parts."""
        scheduler, policy = self.scheduler, self._policy
        hooks = HelperHooks(
            speculator=self._speculator,
            in_transit=lambda: self.granter.held() + self.retries.held(),
            will_read=self._placement.declare,
            redeclared=self._completions.redeclared,
            retired=self._completions.replay_ended,
            discard=self.discard,
            need=policy.need,
            running=self._count_running,
            is_installing=lambda: bool(self.installing),
            excuses=self.retries.excuses,
            would_recur=self.retries.would_recur,
            retried=self._on_retry,
            may_retry=self.retries.ask,
            lost=self._command_runs.requeued,
            began=self._command_runs.changed_here,
            wrote_files=self._command_runs.wrote_files,
            fell_back=self._command_runs.fell_back,
        )
        context = GateContext(scheduler, self._speculator, self._placement.asked, self._wake_peer)
        scheduler.connect(hooks, policy.open_gate(context))

    @property
    def machines(self) -> list[PeerId]:
        """The peers that work on the job, or have tried to."""
        return [*self._slots_and_interval, *self.installing, *self.reasons]

    def _sign_declaration(self, identity: Identity, stage: int) -> Signed:
        """Sign the function and the options of a stage, which a helper needs to run its tasks."""
        scheduler = self.scheduler
        stage_state = scheduler.ledger.stage(stage)
        declaration = declaration_of(
            scheduler.runner,
            scheduler.job,
            self.epoch,
            stage,
            stage_state.name,
            stage_state.function,
        )
        return sign(declaration, DECLARATION_DOMAIN, identity)

    def _is_barred(self, peer: PeerId) -> bool:
        """Return True if the peer is quarantined: it gets no tasks, and we refuse its messages."""
        return self.scheduler.gate.has_caught(peer) or self._policy.is_barred(peer)

    def _on_retry(self, peer: PeerId, task: Task, failure: wire.Failed) -> None:
        self.retries.failed(peer, task, failure)
        if self.scheduler.runner.is_command(task[0]):
            self._command_runs.retried(peer, task, failure)

    # ---- stealing ----

    def is_set_up(self, peer: PeerId) -> bool:
        """Return True if a peer's heartbeats show that it is set up to run the job's tasks."""
        return peer in self._slots_and_interval and peer not in self.reasons

    def has_heard(self, peer: PeerId) -> bool:
        """Return True if a connected peer has sent a heartbeat or asked for tasks."""
        return peer in self._slots_and_interval or peer in self._placement.asked

    def has_no_room(self, peer: PeerId) -> bool:
        """Return True if a peer's last heartbeat offers the job 0 slots, so that its tasks wait.

        A resting machine reports 0 slots too. It doesn't count, because it has given back all tasks
        that were waiting.
        """
        return (
            peer in self._slots_and_interval
            and self._slots_and_interval[peer][0] == 0
            and peer not in self.resting
        )

    async def steal(self, thief: PeerId, steal: Steal) -> Message:
        """Answer a peer's request for tasks with a `Give` or a `Nothing`.

        Raises FencedError if the request names another epoch.
        """
        self._check_epoch(steal.epoch)
        if not self._policy.may_lead():
            return Nothing()
        if self._is_barred(thief):
            self.reasons[thief] = (
                "the machine is quarantined because it returned a wrong result. Tell its owner"
            )
            # `_placement.asked` lists the peers that have asked for tasks, but a peer is never
            # added to it while quarantined. If the thief is listed, it was therefore quarantined
            # during this job, and the user was notified at that time.
            if thief not in self._placement.asked:
                self._policy.on_blocked(thief, self.reasons[thief])
            return Nothing()
        if self.facts.lacks_targets(thief):
            return Nothing()
        self.resting.pop(thief, None)
        # This enters the request into `_placement.asked`.
        self._placement.heard(thief, steal)
        # This is the number of further tasks that the thief may hold, for each stage in which it
        # has a quota.
        quota_left = {
            stage: quotas[thief] - self.scheduler.claims.held(thief, stage).count
            for stage, quotas in self._quotas()
            if thief in quotas
        }
        # The thief is full if it has reached any of its quotas.
        is_full = min(quota_left.values(), default=1) <= 0
        # This is the ordinary way to choose tasks. The gate decides whether to use it.
        by_stealing = partial(self._grant_share, thief, steal, quota_left, is_full)
        grant = None
        # A request for no slots only makes a busy machine known.
        if steal.slots > 0:
            grant = await self.scheduler.gate.assign(self.granter, thief, steal, by_stealing)
        if grant is not None:
            give, task_ranges = grant
            self.scheduler.granted.add(thief, task_ranges)
            self.scheduler.claims.grant(thief, task_ranges, trio.current_time())
            self._referrals.heard(thief)
            self._idle.remove(thief)
            return give
        self._idle.add(thief)
        # There are no tasks for the thief. A full thief gets no referrals, because other helpers
        # don't know its quota and would exceed it. If the leader sheds requests, any other thief
        # must steal only from its neighbours during the next `away_ms`. That time is chosen so that
        # all helpers together ask the leader only `THIEVES_PER_S_MAX` times a second.
        helper_count = (
            len(self.scheduler.claims.peers()) if self._sheds_requests and not is_full else 0
        )
        return Nothing(
            () if is_full else self.hints(thief),
            parked=thief in self._idle.parked,
            state="running",
            fence=self.epoch,
            pause_ms=self._idle.pause_ms,
            away_ms=1000 * helper_count // limits.THIEVES_PER_S_MAX,
        )

    async def hold(self, thief: PeerId, steal: Steal, refusal: Nothing) -> bool:
        """Wait until a refused standing request is worth another try. Return False at once if the
        refusal should be sent instead.
        """
        # The thief may be able to take the queued tasks once it has more free slots.
        runner = self.scheduler.runner
        has_alternative = refusal.hints or refusal.away_ms or runner.queue
        if not (steal.wait_ms and refusal.parked) or has_alternative or thief in self._standing:
            return False
        woken = self._standing[thief] = trio.Event()
        try:
            with trio.move_on_after(min(steal.wait_ms / 1e3, limits.STEAL_BACKOFF_S_MAX)):
                await woken.wait()
            # A helper's results would come later than those of this machine's own workers.
            if 0 < runner.expected_s() < ROUND_TRIP_S * runner.slots.working:
                await trio.sleep(ROUND_TRIP_S)
        finally:
            del self._standing[thief]
        return True

    @property
    def _sheds_requests(self) -> bool:
        """True if the job has so many helpers that refused peers must leave the leader alone for a
        while, and steal from their neighbours instead.

        Every helper runs out of tasks now and then. If the leader referred it each time, the
        leader's requests would grow with the number of helpers.
        """
        return self.scheduler.claims.is_crowded and self.scheduler.gate.allows_referrals

    async def _grant_share(
        self, thief: PeerId, steal: Steal, quota_left: Room, is_full: bool
    ) -> tuple[Give, list[TaskRange]] | None:
        """Grant a peer its share of the queue, or duplicates of late tasks if it gets no share.

        The queue is divided among all peers that are looking for tasks. Tasks that prefer this peer
        come first. Return the message and the granted tasks, or None if there is nothing to grant.
        """
        if preferring := self.retries.take(thief, steal):
            return await self.granter.give(thief, steal, preferring)
        competitor_count = self._idle.competitors(thief)
        avoiding = self.retries.avoiding(thief)
        grant = await self.granter.give(thief, steal, None, competitor_count, quota_left, avoiding)
        if grant is not None or is_full or avoiding:
            return grant
        # A duplicate would waste a slot while the helpers have plenty of tasks that haven't begun.
        has_plenty = self._spare_task_count > len(self._slots_and_interval)
        duplicates = [] if has_plenty else self._speculator.copies(thief, steal.offer)
        return await self.granter.give(thief, steal, duplicates) if duplicates else None

    def hints(self, thief: PeerId) -> tuple[PeerId, ...]:
        """Return some helpers that have queued tasks, so that `thief` can ask them for work."""
        if not self.scheduler.gate.allows_referrals or thief in self.retries.shunned:
            return ()
        avoiding = self.retries.avoiding(thief)

        def is_suitable(peer: PeerId) -> bool:
            held = self.scheduler.claims.table(peer)
            # A helper knows no preferences, and would hand over a task that avoids the thief.
            if any(task in held.get(stage, ()) for stage, task, _ in avoiding):
                return False
            # A helper is `suspect` if it is silent, or if its queued tasks are being duplicated.
            return not self._speculator.suspect(peer)

        return self._referrals.choose(thief, trio.current_time(), is_suitable)

    def _slots_of(self, peer: PeerId) -> int:
        """Return how many tasks a peer runs at once. Before its first heartbeat, we assume one."""
        if peer == self.scheduler.me:
            return self.scheduler.runner.slots.total
        slots, _ = self._slots_and_interval.get(peer, (1, BEAT_MS))
        # If a peer has 0 slots, other helpers normally steal its queued tasks. Under `--verify`
        # they can't. We then assume one slot, so that the tasks become late and get duplicates.
        return slots if self.scheduler.gate.allows_referrals else max(1, slots)

    def _count_running(self) -> Counter[int]:
        """Return the number of tasks that the helpers are running, by stage."""
        counts = Counter[int]()
        for peer in self.scheduler.claims.peers():
            counts.update(stage for stage, _, _ in self._speculator.running_on(peer))
        return counts

    def _surplus(self, peer: PeerId) -> int:
        """Return how many more tasks the peer holds than it can run at once."""
        return self.scheduler.claims.total(peer) - self._slots_of(peer)

    def wake_idle_peers(self) -> None:
        """Notify waiting peers that there are tasks.

        At most one peer is notified for each queued task. A waiting peer is also notified if it
        already has the data for a queued task, or if a task prefers it.
        """
        if not self._idle.parked:
            return
        queue = self.scheduler.runner.queue
        for peer in self._idle.unpark_oldest(max(1, queue.total)):
            self._wake_peer(peer)
        # `placed` has the stages whose tasks should run where their data is. `wants` is true for a
        # peer that is among the best places for one of those tasks.
        if queue.placed:
            for peer in self._idle.unpark_if(self._placement.locality.wants):
                self._wake_peer(peer)
        if queue.steering is not None:
            for peer in self._idle.unpark_if(lambda peer: bool(self.retries.awaiting(peer))):
                self._wake_peer(peer)

    def _wake_peer(self, peer: PeerId) -> None:
        if peer in self._standing:
            self._standing[peer].set()
        else:
            self._outgoing.post(peer, Poke(self.scheduler.job))

    def _check_epoch(self, epoch: int) -> None:
        if epoch != self.epoch:
            raise FencedError(
                f"the message names epoch {epoch}, but this leader's epoch is {self.epoch}"
            )

    # ---- slow helpers ----

    def _forecast(self, index: int) -> Forecast:
        """Return the `Forecast` that measures the machines' speeds for the stage with this index.

        Stages with the same name share one, because each map in a loop may be too short to measure.
        They must also need the same resources, or else different machines might run them.
        """
        stage = self.scheduler.ledger.stage(index)
        key = stage.name, stage.options.needs
        if key not in self._forecasts:
            self._forecasts[key] = Forecast(self._working_slots, self._completions.rate_of)
        return self._forecasts[key]

    def _working_slots(self, peer: PeerId) -> int:
        """Return the slots that a forecast counts on: 0 for a lost, resting or blocked helper."""
        if peer in self.retries.shunned:
            return 0
        if peer == self.scheduler.me:
            # `width` is the number of the job's tasks that this machine runs at once just now.
            return self.scheduler.runner.width
        return self._slots_of(peer) if peer in self._placement.asked else 0

    def _record_task_time(self, peer: PeerId, stage: int, task_s: float, size: float) -> None:
        if stage in self.scheduler.ledger:
            self._forecast(stage).record(peer, task_s, size, trio.current_time())

    def _quotas(self) -> Iterator[tuple[int, dict[PeerId, int]]]:
        """Yield each stage that has open tasks, with the quotas of slow and shunned machines."""
        ledger = self.scheduler.ledger
        # The number of stages and their number of tasks (`declared`) change when the job gets new
        # tasks. A forecast renews its quotas when this value changes.
        version = ledger.next_stage, sum(stage.declared for stage in ledger.live)
        open_task_count = ledger.unsettled
        now_s = trio.current_time()
        for stage in ledger.live:
            if stage.unsettled and self.scheduler.gate.allows_referrals:
                quotas = self._forecast(stage.index).quotas(open_task_count, version, now_s)
                for peer in self.retries.shunned:
                    if self.retries.shuns(peer, stage.options.needs):
                        quotas = {**quotas, peer: 0}
                yield stage.index, quotas

    def _enforce_quotas(self, reclaimer: Reclaimer) -> None:
        """Take back the tasks that slow helpers hold beyond their quotas.

        A helper may have stolen those from another helper, or got them before its speed was known.
        """
        claims = self.scheduler.claims
        for stage, quotas in self._quotas():
            holders = [peer for peer in self._slots_and_interval if claims.table(peer).get(stage)]
            # A holder that has sent no result yet is judged by how long it has held its tasks.
            self._forecast(stage).held_by(holders, trio.current_time())
            for peer, quota in quotas.items():
                excess = claims.held(peer, stage).count - quota
                if excess > 0 and (steal := self._placement.asked.get(peer)):
                    self._nursery.start_soon(reclaimer.relieve, peer, steal, excess)

    # ---- messages ----

    def handle(self, peer: PeerId, message: Message) -> None:
        """Handle a message about this job that needs no direct answer.

        Raises RefusedError, FencedError, BadSignature or CodecError if the message is not
        acceptable.
        """
        if self._is_barred(peer):
            raise RefusedError("the peer is quarantined")
        scheduler = self.scheduler
        granted = scheduler.granted
        match message:
            # The peer has got tasks from another peer, and proves that they stem from a leader.
            case GrantChain(chain=chain):
                granted.show(peer, chain)
                # A `replayer` exists after a takeover. It queues again the tasks that nobody claims
                # in time, so make it wait for the heartbeat that follows this proof.
                if scheduler.replayer is not None:
                    scheduler.replayer.expect_claim()
            # The peer answers our grant with this number. It has either declined or accepted it.
            case GrantTaken(number=number, declined=True):
                for stage, lo, hi in self.granter.declined(peer, number):
                    scheduler.claims.held(peer, stage).remove(lo, hi)
                    scheduler.gate.declined(TaskRange(stage, lo, hi))
                self._referrals.heard(peer)
                self.wake_idle_peers()
            case GrantTaken(number=number):
                task_ranges = self.granter.taken(peer, number)
                scheduler.claims.grant(peer, task_ranges, trio.current_time())
                self._referrals.heard(peer)
                scheduler.tallies[peer].stolen += sum(work.size for work in task_ranges)
            case Claims() if peer == scheduler.me:
                self._on_own_heartbeat(message)
            case Claims():
                self._on_heartbeat(peer, message)
            case Completed(signed=signed):
                if not self._policy.may_lead():
                    raise FencedError("this peer has stopped leading the job")
                # `exposure` flags the outside data that the tasks could read, for `--reuse`.
                self._completions.take(peer, signed, message.exposure)
            case Printed(lines=lines, dropped_bytes=dropped):
                lines = tuple(
                    (stage, index, fd, data)
                    for stage, index, fd, data in lines
                    if granted.allows(peer, stage, index, index + 1)
                )
                for stage, index, fd, data in lines:
                    scheduler.print_from(peer, stage, index, fd, data)
                if dropped > 0 and lines:
                    stage, index, _, _ = lines[-1]
                    name = self._policy.machines.name_of(peer)
                    text = (
                        f"({dropped} bytes of output on {name} were left out: "
                        "its tasks print too fast; print less, or write to a file)\n"
                    )
                    scheduler.print_from(peer, stage, index, 2, text.encode())
            # The peer has these blobs. If its own tasks have stored them, `tasks` has the pair
            # (stage, task number) for each, and the job's log records them. For mere copies,
            # `sizes` and `tasks` are empty, so the loop does nothing.
            case Have(blobs=blobs, sizes=sizes, tasks=tasks):
                for blob, size, task in zip(blobs[: limits.HAVE_MAX], sizes, tasks, strict=False):
                    # `counts` has the reference counts that `grid.discard` lowers.
                    self._data.counts.add(blob, task)
                    if granted.allows(peer, *task, task[1] + 1):
                        scheduler.recorder.stored(peer, task, blob, size, blob in message.files)
                self._record_blobs(peer, blobs[: limits.HAVE_MAX])
            # A `Relay` carries a nested call from one of the peer's workers, which `token`
            # identifies. If the peer may not hold tasks, that worker is ended. The reason "given
            # back" keeps this from counting as a failure of the worker's task.
            case Relay() if peer not in granted or self._policy.is_too_old(peer):
                self._calls.end(peer, message.token, "given back")
            case Relay():
                self._calls.relays.take(peer, message)
            case RelayClosed(token=token):
                self._calls.forget(peer, token)
            case _ if handler := self._handlers.get(type(message)):
                handler(peer, message, partial(self._outgoing.post, peer))
            case _:
                raise RefusedError(f"a leader does not accept {type(message).__name__} messages")

    def _on_own_heartbeat(self, message: Claims) -> None:
        """Handle a heartbeat that this machine sends to itself.

        It lists the tasks that are still running here from an earlier epoch. Unlike a helper's
        claims, these need no proof of a grant.
        """
        self._check_epoch(message.epoch)
        scheduler = self.scheduler
        scheduler.reruns.running(message.running)
        scheduler.claims.claim(scheduler.me, dict(message.held), trio.current_time())
        self._command_runs.heard_here(message.running)
        if tasks_to_drop := tuple(self._finished_tasks(message)):
            self._outgoing.post(scheduler.me, Drop(scheduler.job, self.epoch, tasks_to_drop))

    def _on_heartbeat(self, peer: PeerId, message: Claims) -> None:
        """Handle a helper's heartbeat.

        Record which tasks the helper holds and runs, and queue those that it has returned. Tell it
        to drop the tasks that are finished, or for which it can prove no grant.
        """
        self._check_epoch(message.epoch)
        if self._policy.is_too_old(peer):
            self.take_back(peer, message.held)
            return
        if message.installing:
            self.installing[peer] = None
            return
        self.installing.pop(peer, None)
        scheduler = self.scheduler
        # 1. Replace the peer's claims, believing only those for which it has a grant. The old
        # claims are kept for `_requeue`, because a peer can return only tasks that it held.
        held, unproven = scheduler.granted.sift(peer, message.held)
        previous_claims = scheduler.claims.table(peer)
        allows = partial(scheduler.granted.allows, peer)
        running = [
            (stage, task, attempt)
            for stage, task, attempt in message.running[:NOTED_MAX]
            if allows(stage, task, task + 1)
        ]
        scheduler.reruns.running(running)
        self._speculator.heard(peer, running)
        scheduler.claims.claim(peer, dict(held), trio.current_time())
        if scheduler.runner.runs_commands:
            self._command_runs.heard(peer, running)
        if message.returned:
            self._requeue(previous_claims, message.returned)
        # 2. Update the peer's slots and whether it seeks work. The interval between heartbeats
        # grows with the number of helpers, and `Beat` tells the peer of a change.
        _, previous_interval_ms = self._slots_and_interval.get(peer, (1, BEAT_MS))
        interval_ms = round(scheduler.claims.pace() * 1e3)
        self._slots_and_interval[peer] = (message.slots, interval_ms)
        self._referrals.heard(peer)
        # A peer with a task for each slot is busy. One with free slots may be staying away from the
        # leader (see `_sheds_requests`), so it is listed as idle although it hasn't asked.
        if self._surplus(peer) >= 0:
            self._idle.mark_busy(peer)
        elif self._sheds_requests:
            self._idle.add(peer)
        if interval_ms != previous_interval_ms:
            self._outgoing.post(peer, Beat(scheduler.job, interval_ms))
        # 3. `blocked` says why the peer can't run the job's tasks. Report it when it first appears.
        if message.blocked:
            self._placement.asked.pop(peer, None)
            if peer not in self.reasons:
                self._policy.on_blocked(peer, message.blocked[: limits.TEXT_MAX])
            self.reasons[peer] = message.blocked[: limits.TEXT_MAX]
        else:
            self.reasons.pop(peer, None)
        if message.lacks_room:
            self.lacking_room.add(peer)
        else:
            self.lacking_room.discard(peer)
        # 4. Note the blobs that the peer has downloaded, and tell it which tasks to drop.
        self._record_blobs(peer, message.have[: limits.HAVE_MAX])
        if tasks_to_drop := (*self._finished_tasks(message), *unproven):
            self._outgoing.post(peer, Drop(scheduler.job, self.epoch, tasks_to_drop))

    def _requeue(self, claimed: Mapping[int, RangeSet], returned: Iterable[StageRange]) -> None:
        """Queue the tasks that a helper had `claimed` and has `returned`.

        A task that also has a duplicate on another machine is left to that machine.
        """
        scheduler = self.scheduler
        claims = scheduler.claims
        returned_ranges = (
            (stage, *part)
            for stage, lo, hi in returned
            if stage in claimed and stage in scheduler.ledger and lo < hi
            for part in claimed[stage].intersect(lo, hi)
        )
        # Subtract the tasks that this machine or any helper still holds, and queue the rest.
        held_by_machine = [scheduler.runner.held(), *map(claims.table, claims.holders())]
        for stage, tasks in by_stage(returned_ranges, {}).items():
            for table in held_by_machine:
                for part in table.get(stage, ()):
                    tasks.remove(*part)
            for part in tasks:
                work = TaskRange(stage, *part)
                # Count a lost attempt for each task that had begun, queue the tasks, and tell the
                # gate, which under `--verify` must find another machine for them.
                scheduler.reruns.lost([work])
                self._command_runs.requeued([work])
                scheduler.run_again(work)
                scheduler.gate.declined(work)

    def rests(self, peer: PeerId) -> None:
        """Stop expecting a peer to run tasks or checks, until it asks for tasks again."""
        self._idle.remove(peer)
        self._placement.asked.pop(peer, None)
        self.resting[peer] = None
        self._command_runs.note_rest(peer)

    def take_back(self, peer: PeerId, held: Iterable[tuple[int, Iterable[Range]]]) -> None:
        """Tell a peer to drop the `held` tasks, and run all of its tasks elsewhere.

        The results that it has already sent remain valid.
        """
        if ranges := tuple((stage, tuple(parts)) for stage, parts in held):
            self._outgoing.post(peer, Drop(self.scheduler.job, self.epoch, ranges))
        self.lost(peer)

    def _finished_tasks(self, message: Claims) -> Iterator[tuple[int, tuple[Range, ...]]]:
        """Yield the tasks in a heartbeat that are already cancelled or finished, by stage."""
        # `dict` keeps only the last entry of a stage that is listed twice. That is the only entry
        # that `Granted.sift` has validated.
        for stage, ranges in dict(message.held).items():
            if self.scheduler.is_dropped(stage):
                yield stage, ranges
            # An unknown stage is skipped, because after a change of leader the restarted script may
            # not have opened the stage again yet.
            with suppress(RefusedError):
                settled = self.scheduler.ledger.stage(stage).settled
                if parts := tuple(part for held in ranges for part in settled.intersect(*held)):
                    yield stage, parts

    def _speculate(self, now_s: float) -> None:
        """Find late tasks, and offer duplicates of them to this machine and the waiting peers."""
        # Each arrival is a download of results, which is expected to end in `after_s` seconds.
        arrivals = self._completions.sweep()
        if self._blob_copies is not None:
            # Backup copies of blobs compete with results for the network, and a requested copy
            # can't be cancelled. They are therefore throttled even before results are delayed,
            # unless the network is known to be fast.
            is_slow = (self._data.bytes_per_s or 0) < SLOW_BYTES_PER_S
            is_behind = any(arrival.after_s > limits.HEARTBEAT_S for arrival in arrivals)
            self._blob_copies.set_congested(is_slow or is_behind)
        # An exclusive job (`--in-place`) must never run a task on two machines at once.
        if not self.scheduler.runner.is_exclusive and self._speculator.sweep(now_s, arrivals):
            self._duplicate_here()
            self.wake_idle_peers()

    def _duplicate_here(self) -> None:
        """Run duplicates of late tasks on this machine, if it has idle slots."""
        runner = self.scheduler.runner
        slots = runner.slots
        if (
            self._speculator.late
            and runner.has_no_backlog
            and (free_slots := slots.open_to(runner.party)) > 0
            and not (runner.shunned or self.retries.avoiding(self.scheduler.me))
        ):
            # Offer this machine's resources, but only the slots that this job (`party`) may take.
            for work in self._speculator.copies(
                self.scheduler.me, slots.offer._replace(cpus=free_slots)
            ):
                self.scheduler.run_again(work)

    def _record_blobs(self, peer: PeerId, blobs: Sequence[bytes]) -> None:
        """Record that a peer has these blobs. If the script has discarded any of them, tell the
        peer to delete those.
        """
        for blob in blobs:
            self._placement.holds(peer, blob)
        # The peer is now a known holder, so `discard` needs no further peers to tell.
        self.discard({blob: () for blob in blobs if blob in self._data.counts.freed})

    def holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers that have reported having the blob."""
        return self._placement.holders(blob)

    def discard(self, blobs: Mapping[bytes, Sequence[PeerId]]) -> None:
        """Tell peers to delete blobs.

        `blobs` maps each blob to the peers to tell. All other known holders of the blob are told
        too.
        """
        by_peer: dict[PeerId, list[bytes]] = {}
        for blob, peers in blobs.items():
            for peer in dict.fromkeys([*peers, *self._placement.discard(blob)]):
                by_peer.setdefault(peer, []).append(blob)
        by_peer.pop(self.scheduler.me, None)
        for peer, peer_blobs in by_peer.items():
            self._outgoing.post(peer, Discard(self.scheduler.job, tuple(peer_blobs)))

    # ---- housekeeping ----

    def lost(self, peer: PeerId) -> None:
        """Forget a peer whose connection has ended.

        The peer's tasks run again, unless it reconnects and claims them. Tasks that must not run
        twice at once stay claimed until the peer is sure to have stopped.
        """
        if not self.scheduler.runner.is_exclusive:
            self.scheduler.claims.lose(peer)
        self.granter.lost(peer)
        self._referrals.heard(peer)
        self._idle.remove(peer)
        self._slots_and_interval.pop(peer, None)
        self._placement.lose(peer)
        self.installing.pop(peer, None)
        self.resting.pop(peer, None)
        self._calls.lose(peer)

    def add_handlers(self, handlers: Mapping[type, MessageHandler]) -> None:
        """Pass further types of message to an extension."""
        self._handlers |= handlers

    async def run(self) -> None:
        """Do the background work, such as finding lost and late tasks, until cancelled."""
        self._nursery.start_soon(self._completions.run)
        self._nursery.start_soon(self._calls.relays.run)
        self._nursery.start_soon(self._placement.run)
        # Whenever a slot here becomes free, try to use it for a duplicate or a helper's spare task.
        on_free = self.scheduler.runner.slots.on_free
        callbacks = [self._duplicate_here]
        if self._reclaimer is not None:
            callbacks.append(self._reclaimer.look)
            self._nursery.start_soon(self._reclaimer.run)
        on_free.extend(callbacks)
        try:
            await self._sweep()
        finally:
            for callback in callbacks:
                on_free.remove(callback)

    async def _sweep(self) -> None:
        """Once per heartbeat, requeue lost tasks, duplicate late ones, and wake idle peers."""
        while True:
            await next_tick(limits.HEARTBEAT_S)
            now_s = trio.current_time()
            # 1. Expire unanswered grants and silent helpers' claims, and forget settled tasks.
            self.granter.expire(now_s)
            self.scheduler.sweep(now_s)
            self._placement.sweep()
            self._command_runs.sweep()
            self.retries.sweep()
            for stage in self.scheduler.ledger.live:
                self.scheduler.granted.trim(stage.index, stage.settled)
            # 2. Deal with late tasks and slow helpers.
            self._speculate(now_s)
            if self._reclaimer is not None:
                self._enforce_quotas(self._reclaimer)
            # 3. Let `--verify` look for machines to run its checks. One that rests or installs
            # packages will be available later, so the job must not fail for the lack of it.
            expects_more = (
                self.installing or self.resting or self.scheduler.runner.slots.rests_because
            )
            self.scheduler.gate.sweep(now_s, bool(expects_more))
            # 4. Wake idle peers if there are tasks for them, here or on other helpers.
            if self.scheduler.runner.queue:
                self.wake_idle_peers()
            # Peers that steal only from their neighbours may miss the last spare tasks. Wake one
            # for each such task, so that it asks the leader and gets a referral.
            self._spare_task_count = (
                self._referrals.spare(self._speculator.suspect) if self._sheds_requests else 0
            )
            for peer in self._idle.recall(self._spare_task_count):
                self._wake_peer(peer)
