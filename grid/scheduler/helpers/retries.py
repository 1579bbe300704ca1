"""Chooses the machine for a task that runs again, so that one bad machine can't fail a whole job.

**The problem.** A machine on which everything crashes is the first to ask for more. Under plain
work stealing, it would take most tasks, and then use up their retries.

**The approach.** `grid.ipc.attempts` decides whether a task runs again. Such a task gets a
*preference*: the machines that should run it.

- A retry prefers machines on which the task has not failed.
- SIGILL usually means that a processor is too old for a program. The task then gets one *trial* on
  another machine, which uses no retry. If it succeeds there, the first machine is *banned* from the
  job. Other signals depend on the input, and ban no machine.
- A queued command that fails on a machine without its submitter's shared folders runs once on a
  member that has them. That uses no retry either.
- A resumable program that has exceeded a machine's limit, such as `--scratch`, would do so again
  there. It waits for another machine, and fails if none is left.
- A command that rests have stopped repeatedly prefers machines that don't rest.

If the leader is among the preferred machines, the task is the next to leave its queue. Otherwise it
is *parked* outside the queue. In both cases, a preferred helper gets it with its next request.

**The invariant.** No task waits for a machine that won't take it. Each sweep derives the
preferences anew from the machines that fit the task, and an empty one means any machine. Only a
trial and a command that lacks folders or room wait without a time limit, because the alternative is
to fail. A ban likewise applies only to tasks that another machine fits.

For example, task 7 dies of SIGILL on the leader A while B is busy. It is parked until B asks for
work. B's result bans A, whose remaining tasks all go to B. Had B died of SIGILL too, that would
have been an ordinary failure.

A job that needs its placeholders *shuns* the machines that can't watch them, as if they were
banned, but only while a machine that can is connected and works.

A job with `--verify` has no preferences, because its gate decides who runs which task.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from grid.ipc import wire
from grid.ipc.attempts import COMMAND, Cause, may_repeat
from grid.ipc.phrases import LINE_CHARS_MAX
from grid.ipc.ranges import RangeSet, TaskRange
from grid.protocol import codec, limits, remarks
from grid.worker.task_queue import STEAL_RANGES_MAX

if TYPE_CHECKING:
    from grid.protocol.messages import Steal
    from grid.protocol.resources import Resources
    from grid.scheduler.helpers.machines import MachineFacts
    from grid.scheduler.scheduler import Scheduler
    from grid.scheduler.tasks.dispatcher import Post
    from grid.storage.stored_blobs import Task

NOTE: Final = "banned"
"""The key under which the job's log lists the banned machines, for later leaders."""
RETRY_WAIT_S: Final = 5.0
"""A retry waits this long for another machine, in which time an idle one can set the job up. It
waits longer only if its machine has failed several tasks and finished none.
"""
STEADY_WAIT_S: Final = 600.0
"""A command waits this long for a machine that doesn't rest. One that rests may still finish it."""
TRIALS_MAX: Final = 8
"""A machine that has caused this many open trials is treated as banned until some have ended. It
could otherwise crash a million tasks during the first trial.
"""
PREFERENCES_MAX: Final = 256
"""Further retries get no preference, because each request for tasks searches the whole table."""
BANNED: Final = (
    "a task died there of SIGILL (illegal instruction), and succeeded on another machine. "
    "Its processor is probably too old for the program"
)


@dataclass(slots=True)
class _Preference:
    """The history of a task that runs again, and the machines that should run it next."""

    since_s: float = 0.0
    """The time at which its latest run ended."""
    failed_on: list[PeerId] = field(default_factory=list)
    """The machines on which it has failed. The latest is last."""
    crashed_on: list[PeerId] = field(default_factory=list)
    """Those of them on which it has died of SIGILL."""
    exceeded_on: list[PeerId] = field(default_factory=list)
    """Those of them whose limits it has exceeded, if it is a resumable program."""
    has_failed: bool = False
    """True if the task is a command that has been told to report its failure as a result."""
    wants_shares: bool = False
    """True if the task is a command that has failed on a machine without the shared folders."""
    wants_steady: bool = False
    is_surveying: bool = False
    """True while the machines are being asked what they offer."""
    places: list[PeerId] | None = None
    """The preferred machines. It is empty if any will do, and None while that is undecided."""

    @property
    def is_trial(self) -> bool:
        """True if the task has died of SIGILL, and has yet to end on any other machine."""
        return len(self.crashed_on) == 1 and self.failed_on[-1] == self.crashed_on[0]

    def allows(self, peer: PeerId) -> bool:
        """Return True if the peer may start the task now."""
        return self.places is not None and (not self.places or peer in self.places)


@dataclass(eq=False)
class MachinePreferences:
    """The preferences and bans of one job.

    `asked` has the helpers' latest requests for tasks, and `unable` has the helpers that can't run
    the job. `wake_idle_peers` makes the waiting helpers ask again.
    """

    _scheduler: Scheduler
    _facts: MachineFacts
    _asked: Mapping[PeerId, Steal]
    _unable: Container[PeerId]
    _wake_idle_peers: Callable[[], None]
    _nursery: trio.Nursery

    def __post_init__(self) -> None:
        self.banned = codec.decode_note(self._scheduler.notes, NOTE, list[PeerId]) or []
        self.shunned: list[PeerId] = []
        """The machines that get none of the tasks which another can run."""
        self.parked: dict[Task, None] = {}
        self._runner = self._scheduler.runner
        self._preferences: dict[Task, _Preference] = {}
        self._offers: dict[PeerId, Resources] = {}
        """The resources of each machine that can run the job, now or when it is back."""
        self._has_surveyed = False
        self._trials = Counter[PeerId]()
        """The number of open trials that each machine has caused."""
        self._covered: set[Resources] = set()
        """The needs of the tasks that the `shunned` machines don't get."""
        if self.banned:
            self._nursery.start_soon(self._survey, _Preference())
        # This machine must not begin a command before the first sweep.
        if self._has_unwatched():
            self._look_at_machines()

    # ---- runs that end ----

    def excuses(self, peer: PeerId, task: Task, failure: wire.Failed) -> bool:
        """Return True if a failure may be the machine's fault, and so uses up no retry."""
        is_sigill = failure.cause is Cause.ILLEGAL_INSTRUCTION
        return (is_sigill or failure.kind != wire.DIED) and self._moves(peer, task, is_sigill)

    def would_recur(self, peer: PeerId, task: Task, failure: wire.Failed) -> bool:
        """Return True if a task has now exceeded the limits of every machine that fits it."""
        if not self._is_over_limit(failure):
            return False
        self._look_at_machines()
        fitting = self._fitting(self._runner.store.stages[task[0]].needs)
        return {*fitting} <= {peer, *self._preferences.get(task, _Preference()).exceeded_on}

    def _is_over_limit(self, failure: wire.Failed) -> bool:
        return self._runner.is_resumable and failure.cause is Cause.OVER_LIMIT

    def _moves(self, peer: PeerId, task: Task, is_sigill: bool) -> bool:
        """Return True if a task that has failed on `peer` gets a second chance elsewhere."""
        runner = self._runner
        is_machines_fault = is_sigill or (runner.runs_commands and self._facts.missing_shares(peer))
        if not (is_machines_fault and self._scheduler.gate.allows_referrals):
            return False
        self._look_at_machines()
        needs = runner.store.stages[task[0]].needs
        others = [each for each in self._fitting(needs) if each != peer]
        if not is_sigill:
            return bool(self._with_shares(others))
        # Crashes count once for each machine, because a helper may have passed the task back to
        # one on which it has crashed before. Those on a shunned machine don't count.
        crashed_on = self._preferences.get(task, _Preference()).crashed_on
        times = 1 if self.shuns(peer, needs) else len({peer, *crashed_on})
        return bool(others) and may_repeat(COMMAND, Cause.ILLEGAL_INSTRUCTION, times)

    def _with_shares(self, peers: list[PeerId]) -> list[PeerId]:
        return [peer for peer in peers if not self._facts.missing_shares(peer)]

    def ask(self, peer: PeerId, question: wire.MayRetry, post: Post) -> None:
        """Tell a failed command on `peer` whether it will run again. See `wire.MayRetry`."""
        self._nursery.start_soon(self._answer, peer, question, post)

    async def _answer(self, peer: PeerId, question: wire.MayRetry, post: Post) -> None:
        is_first_lack = self._facts.missing_shares(peer) and not self._has_surveyed
        if question.is_sigill or is_first_lack:
            self._has_surveyed = True
            await self._facts.survey()
        error = "" if self._will_retry(peer, question) else "the failure is final"
        post(wire.Reply(question.id, error), b"")

    def _will_retry(self, peer: PeerId, question: wire.MayRetry) -> bool:
        scheduler = self._scheduler
        task = index, number = question.stage, question.index
        is_granted = scheduler.granted.allows(peer, index, number, number + 1)
        if not is_granted or index not in scheduler.ledger:
            return False
        if self._moves(peer, task, question.is_sigill):
            if not question.is_sigill:
                self._tell_lack(peer, question)
            return True
        preference = self._preferences.get(task)
        if preference is None or not (preference.crashed_on or preference.wants_shares):
            return False
        # A trial has raised the command's attempt number, but has used no retry.
        stage = scheduler.ledger.stage(index)
        times = stage.attempts.get(number, 0) + 1
        if may_repeat(COMMAND, Cause.ERROR, times, stage.options.retries):
            return True
        # The failure will arrive as a result, which must not be mistaken for a success.
        preference.has_failed = True
        return False

    def _tell_lack(self, peer: PeerId, question: wire.MayRetry) -> None:
        """Show the first failure for lack of folders in the job's status and its stderr."""
        key = remarks.key(remarks.FAILED_ONCE)
        if not any(each.wants_shares for each in self._preferences.values()):
            machine, folders = self._facts.name_of(peer), self._facts.missing_shares(peer)
            error = question.error[:LINE_CHARS_MAX]
            text = remarks.failed_once(self._facts.job, "a command", machine, folders, error)
            self._scheduler.recorder.note(key, text.encode(errors="backslashreplace"))
            self._scheduler.recorder.tell(key, text)

    def failed(self, peer: PeerId, task: Task, failure: wire.Failed) -> None:
        """Give a preference to a task that is about to be queued again after a failure."""
        is_sigill = failure.cause is Cause.ILLEGAL_INSTRUCTION
        # The crashes of a shunned machine need no further trials.
        if is_sigill and self.shuns(peer, self._runner.store.stages[task[0]].needs):
            return
        is_excused = self.excuses(peer, task, failure)
        has_room = task in self._preferences or len(self._preferences) < PREFERENCES_MAX
        if is_sigill or is_excused or has_room:
            preference = self._renew(task, needs_survey=is_sigill)
            preference.wants_shares |= is_excused and not is_sigill
            preference.failed_on = [*(each for each in preference.failed_on if each != peer), peer]
            if is_sigill and peer not in preference.crashed_on:
                preference.crashed_on.append(peer)
            if self._is_over_limit(failure):
                preference.exceeded_on.append(peer)
            self._look_at_machines()
            self._place(task, preference)

    def prefer_steady(self, task: Task) -> None:
        """Make a task prefer the machines that don't rest."""
        preference = self._renew(task, needs_survey=True)
        preference.wants_steady = True
        self._place(task, preference)

    def _renew(self, task: Task, needs_survey: bool) -> _Preference:
        """Begin a task's wait for a preferred machine, and return its preference."""
        preference = self._preferences.setdefault(task, _Preference())
        preference.since_s = trio.current_time()
        if needs_survey:
            preference.is_surveying = True
            self._nursery.start_soon(self._survey, preference)
        self._runner.queue.steering = self._scheduler.preferences = self
        return preference

    async def _survey(self, preference: _Preference) -> None:
        await self._facts.survey()
        preference.is_surveying = False
        self.sweep()

    def completed(self, peer: PeerId, stage: int, lo: int, hi: int) -> None:
        """Take the results of tasks [lo, hi), and ban the machines on which those had crashed."""
        for task in self._within(TaskRange(stage, lo, hi)):
            preference = self._preferences.pop(task)
            self.parked.pop(task, None)
            crashed_on = [] if preference.has_failed else preference.crashed_on
            if peer not in crashed_on and peer not in self.banned:
                for machine in crashed_on:
                    self._ban(machine)

    def _ban(self, peer: PeerId) -> None:
        if peer not in self.banned:
            self.banned.append(peer)
            recorder = self._scheduler.recorder
            recorder.note(NOTE, codec.encode(self.banned))
            text = f"{self._facts.name_of(peer)} gets no more of this job: {BANNED}"
            recorder.tell(f"{NOTE} {peer.hex()}", text)
            self._look_at_machines()

    # ---- choosing machines ----

    def sweep(self) -> None:
        """Derive the waiting tasks' preferences anew. Call this once per heartbeat."""
        if not (self._preferences or self.banned or self.shunned or self._has_unwatched()):
            return
        for task in [task for task in self._preferences if self._scheduler.is_over(*task)]:
            del self._preferences[task]
            self.parked.pop(task, None)
        self._look_at_machines()
        for task, preference in self._preferences.items():
            if self._is_waiting(task):
                self._place(task, preference)
        if not self._preferences:
            self._runner.queue.steering = self._scheduler.preferences = None
        self._runner.slots.fill()
        if self.parked or self._runner.queue:
            self._wake_idle_peers()

    def _look_at_machines(self) -> None:
        """Update which machines can run the job, and which of them are shunned."""
        me = self._scheduler.me
        requested = {peer: steal.offer for peer, steal in self._asked.items()}
        offers = {**self._offers, **requested, **self._facts.offers(), me: self._runner.slots.offer}
        present = {peer: offer for peer, offer in offers.items() if self._facts.state_of(peer)}
        self._offers = {
            peer: offer
            for peer, offer in {**self._facts.absent(), **present}.items()
            if offer.cpus and peer not in self._unable
        }
        trials = (each for each in self._preferences.values() if each.is_trial)
        self._trials = Counter(each.crashed_on[0] for each in trials)
        suspects = self.banned + [peer for peer, n in self._trials.items() if n >= TRIALS_MAX]
        # Such machines could otherwise fail a million commands, and each would need a preference.
        if sum(each.wants_shares for each in self._preferences.values()) >= PREFERENCES_MAX:
            suspects += filter(self._facts.missing_shares, self._offers)
        others = [offer for peer, offer in self._offers.items() if peer not in suspects]
        self._covered = {
            needs
            for needs in self._runner.store.needs
            if any(offer.covers(needs) for offer in others)
        }
        if unwatched := self._unwatched(suspects):
            suspects += unwatched
            self._covered.add(self._facts.needs)
        self.shunned = suspects if self._covered else []
        self._runner.shunned = self._covered if me in suspects else set()

    def _has_unwatched(self) -> bool:
        return not all(self._facts.can_watch().values())

    def _unwatched(self, suspects: list[PeerId]) -> list[PeerId]:
        """Return the machines that must leave the job to those which can watch placeholders."""
        can_watch = self._facts.can_watch() if self._scheduler.gate.allows_referrals else {}
        able = (peer for peer in can_watch if peer not in suspects and peer not in self._unable)
        if not any(can_watch[peer] and self._works(peer) for peer in able):
            return []
        return [peer for peer in can_watch if not can_watch[peer]]

    def shuns(self, peer: PeerId, needs: Resources) -> bool:
        """Return True if a machine must get no tasks with these needs."""
        return peer in self.shunned and needs in self._covered

    def _fitting(self, needs: Resources) -> list[PeerId]:
        return [
            peer
            for peer, offer in self._offers.items()
            if offer.covers(needs) and not self.shuns(peer, needs)
        ]

    def _works(self, peer: PeerId) -> bool:
        state = self._facts.state_of(peer)
        return state is not None and not state.rests

    def _choose(self, stage: int, preference: _Preference) -> list[PeerId] | None:
        """Return the new value of `preference.places`."""
        if not self._scheduler.gate.allows_referrals:
            return []
        if preference.is_surveying or stage not in self._scheduler.ledger:
            return None
        places = self._fitting(self._runner.store.stages[stage].needs)
        untried = [peer for peer in places if peer not in preference.exceeded_on]
        if preference.exceeded_on and untried:
            return untried
        if preference.wants_shares and (sharers := self._with_shares(places)):
            return sharers
        if preference.is_trial:
            places = [peer for peer in places if peer not in preference.crashed_on]
        else:
            places = list(filter(self._works, places))
        # Each test narrows the choice, unless it would leave no machine.
        tests: list[Callable[[PeerId], bool]] = [
            lambda peer: peer not in preference.crashed_on and peer not in self._trials,
            self._works,
            lambda peer: not preference.wants_steady or self._facts.is_steady(peer),
            lambda peer: peer not in preference.failed_on,
            lambda peer: peer not in preference.failed_on[-1:],
        ]
        for test in tests:
            places = list(filter(test, places)) or places
        return places if self._is_worth_waiting(preference, places) else []

    def _is_worth_waiting(self, preference: _Preference, places: list[PeerId]) -> bool:
        scheduler = self._scheduler
        wait_s = STEADY_WAIT_S if preference.wants_steady else RETRY_WAIT_S
        if preference.is_trial or trio.current_time() < preference.since_s + wait_s:
            return True
        tallies = (scheduler.tallies[peer] for peer in preference.failed_on[-1:])
        looks_broken = any(tally.executed > 1 and not tally.done for tally in tallies)
        # A machine that is working on this job takes the task as soon as it has a free slot.
        return looks_broken and any(
            self._runner.busy if peer == scheduler.me else scheduler.claims.total(peer)
            for peer in places
        )

    # ---- the queue (see `task_queue.Steering`) ----

    def _within(self, work: TaskRange) -> list[Task]:
        """Return the tasks of `work` that have a preference."""
        stage, lo, hi = work
        return [task for task in self._preferences if task[0] == stage and lo <= task[1] < hi]

    def _is_waiting(self, task: Task) -> bool:
        return task in self.parked or self._runner.queue.has(*task)

    def _place(self, task: Task, preference: _Preference) -> None:
        """Choose a task's machines. If it is waiting, park it or queue it accordingly."""
        preference.places = self._choose(task[0], preference)
        if self._is_waiting(task):
            self.parked.pop(task, None)
            self._runner.put_back(_range_of(task))

    def pushed(self, work: TaskRange) -> None:
        """Park those of the newly queued tasks that this machine should not run."""
        for task in self._within(work):
            if not self._preferences[task].allows(self._scheduler.me):
                self._runner.queue.remove(*_range_of(task))
                self.parked[task] = None

    def first(self, stage: int, queued: RangeSet) -> int | None:
        """Return a queued task of the stage that prefers this machine, if there is one."""
        tasks = (task for task, each in self._preferences.items() if each.places)
        return next(
            (number for index, number in tasks if index == stage and number in queued), None
        )

    def held(self) -> list[TaskRange]:
        """Return the parked tasks."""
        return list(map(_range_of, self.parked))

    # ---- requests for tasks ----

    def awaiting(self, peer: PeerId) -> list[Task]:
        """Return the waiting tasks that prefer this machine."""
        return [
            task
            for task, preference in self._preferences.items()
            if peer in (preference.places or ()) and self._is_waiting(task)
        ]

    def take(self, thief: PeerId, steal: Steal) -> list[TaskRange]:
        """Remove and return enough of the tasks that prefer a helper to fill its slots."""
        taken: list[TaskRange] = []
        free_slots = float(steal.slots)
        for task in self.awaiting(thief)[:STEAL_RANGES_MAX]:
            stage = self._runner.store.stages.get(task[0])
            if free_slots > 0 and stage is not None and steal.offer.covers(stage.needs):
                # Short tasks share a slot, as many as it runs before the helper's next request.
                task_s = stage.pace.per_task_s or limits.STEAL_LOW_WATER_S
                free_slots -= min(1.0, task_s / limits.STEAL_LOW_WATER_S)
                taken.append(_range_of(task))
                self.parked.pop(task, None)
                self._runner.queue.remove(*taken[-1])
        return sorted(taken)

    def avoiding(self, peer: PeerId) -> list[TaskRange]:
        """Return the tasks that this machine should not get, wherever they are."""
        preferences = self._preferences.items()
        return [_range_of(task) for task, each in preferences if not each.allows(peer)]


def _range_of(task: Task) -> TaskRange:
    stage, number = task
    return TaskRange(stage, number, number + 1)
