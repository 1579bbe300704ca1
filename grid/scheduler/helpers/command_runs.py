"""Follows the running commands of a batch job, and tells the user each time that one starts over.

Each machine lists its running commands in its heartbeats. A *run* begins when it is first listed,
and *ends* when it is no longer listed or its machine is lost. That alone is no restart, because the
command's result may be on its way, or its machine may reconnect. An ended run is therefore told
only when its command is queued again or begins again. A retry is told at once.

The leader may be lost too, often together with a command. It therefore keeps the runs in a note in
the job's log. Its successor treats them as ended, until their machines list them again.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Final

import msgspec

from dht.core.identity import PeerId
from grid.ipc.attempts import Cause
from grid.protocol import codec, limits, restarts
from grid.scheduler.restart_record import RestartRecord

if TYPE_CHECKING:
    from grid.ipc import wire
    from grid.ipc.ranges import TaskRange
    from grid.scheduler.helpers.machines import MachineFacts
    from grid.scheduler.helpers.retries import MachinePreferences
    from grid.scheduler.scheduler import Scheduler
    from grid.scheduler.tasks.reruns import Run
    from grid.storage.stored_blobs import Task

NOTE: Final = "command-runs"
"""The key of the note that holds `_Noted`."""
NOTED_MAX: Final = 256
"""The note lists this many runs, beginning with the oldest. That keeps it below 16 KB."""
NOTE_AGAIN_S: Final = 60.0
"""An unchanged note is renewed at this interval. If the job then stands still for hours, its next
leader knows within a minute for how long the commands had run.
"""
SHORT_S: Final = 10.0
SHORT_LINES_MAX: Final = 10
"""A run that is shorter than `SHORT_S` costs little, so it gets a line only among a job's first
restarts. Later ones are only counted.
"""
LINES_MAX: Final = 500
"""The most lines that one leader tells. Each takes one of the log's limited keys."""
ERROR_CHARS_MAX: Final = 80
"""A retry's line quotes this much of the error."""


class _Run(msgspec.Struct, array_like=True):
    """One run of a command. Its times are Unix times."""

    peer: bytes
    task: tuple[int, int]
    began_s: float
    why: str = ""
    """The cause that its end would have, if its machine has said that it rests or leaves."""
    ended_s: float | None = None
    is_stopped: bool = False
    """True if its machine has confirmed its end, which is otherwise only presumed."""
    has_files: bool = False
    """True if the command has run for long, and has written files."""


class _Noted(codec.Struct, frozen=True):
    """The state that a leader leaves to its successor."""

    at_s: float
    runs: list[_Run]
    rested: list[tuple[tuple[int, int], int]]
    """Each unfinished command that rests have stopped, with the number of those stops."""


class CommandRuns:
    """The runs of one batch job's commands, as its leader knows them."""

    def __init__(
        self,
        scheduler: Scheduler,
        facts: MachineFacts,
        retries: MachinePreferences,
        end_shell: Callable[[str], None],
    ) -> None:
        self._end_shell = end_shell
        self._scheduler = scheduler
        self._facts = facts
        self._retries = retries
        self._runs: dict[Task, _Run] = {}
        """The latest run of each unfinished command that has begun, oldest first."""
        self._inherited: list[Run] = []
        """The commands that this machine still runs from an earlier term of leadership."""
        self._restarts = RestartRecord(scheduler.recorder, scheduler.notes)
        self._lines = 0
        self._noted: tuple[bytes, float] = codec.encode(([], [])), 0.0
        """The content of the latest `NOTE`, and its time."""
        if noted := codec.decode_note(scheduler.notes, NOTE, _Noted):
            self._inherit(noted)

    def _inherit(self, noted: _Noted) -> None:
        for run in noted.runs:
            run.ended_s = run.ended_s or min(time.time(), noted.at_s + NOTE_AGAIN_S)
            self._runs[run.task] = run
        for task, count in noted.rested:
            self._count_rests(task, count)

    def _count_rests(self, task: Task, count: int) -> None:
        if self._scheduler.ledger.rest(task, count):
            self._retries.prefer_steady(task)

    def heard(self, peer: PeerId, running: Iterable[Run]) -> None:
        """Take the list of all commands that a machine is running."""
        listed = {(stage, number): None for stage, number, _ in running}
        self.note_rest(peer)
        for run in self._runs_on(peer):
            if run.task in listed and not run.is_stopped:
                # The run may have survived the loss of its connection, or of its leader.
                run.ended_s = None
            elif run.ended_s is None:
                run.ended_s, run.is_stopped = time.time(), True
                run.why = run.why or Cause.STOPPED
        for task in listed:
            if (earlier := self._runs.get(task)) and earlier.ended_s is not None:
                # A heartbeat that was overtaken may have left out a shell that still runs.
                if self._scheduler.runner.is_shell and earlier.peer == peer != self._scheduler.me:
                    earlier.ended_s, earlier.is_stopped, earlier.why = None, False, ""
                else:
                    self._tell_interruption(earlier)
            if task not in self._runs:
                self._runs[task] = _Run(peer, task, time.time())

    def wrote_files(self, task: Task) -> None:
        """Note that a command which has run for long has written files."""
        if (run := self._runs.get(task)) is not None:
            run.has_files = True

    def fell_back(self, task: Task) -> None:
        """Note that a resumable program's own failure is the cause of its coming restart."""
        if (run := self._runs.get(task)) is not None:
            run.why = Cause.SAW_FAILURE

    def _runs_on(self, peer: PeerId) -> list[_Run]:
        return [run for run in self._runs.values() if run.peer == peer]

    def note_rest(self, peer: PeerId) -> None:
        """If a machine rests or is about to leave, make that the cause of its runs' ends."""
        if (state := self._facts.state_of(peer)) and state.rests:
            for run in self._runs_on(peer):
                run.why = Cause.LEFT if state.departs else Cause.RESTED

    def requeued(self, works: Iterable[TaskRange]) -> None:
        """Tell the restarts among tasks that are about to be queued again."""
        for stage, lo, hi in works:
            for (index, number), run in list(self._runs.items()):
                if index == stage and lo <= number < hi:
                    self._tell_interruption(run)
        # The next leader must not tell the same restarts again.
        self._save_runs()

    def retried(self, peer: PeerId, task: Task, failure: wire.Failed) -> None:
        """Tell the restart of a command that has failed."""
        now_s = time.time()
        run = self._runs.pop(task, None) or _Run(peer, task, now_s)
        # The death of a worker comes without a duration.
        lost_s = max(0, failure.elapsed_us) / 1e6 or now_s - run.began_s
        error = "".join(filter(str.isprintable, failure.message[:ERROR_CHARS_MAX]))
        self._tell(task, peer, f"reported its failure ({error})", now_s, lost_s)

    def _tell_interruption(self, run: _Run) -> None:
        del self._runs[run.task]
        if self._scheduler.is_over(*run.task):
            return
        peer = PeerId(run.peer)
        why = run.why or Cause.LOST
        ended_s = run.ended_s or time.time()
        lost_s = max(0.0, ended_s - run.began_s)
        # A machine may repeat a command's beginning for its own ends, as in a plain copy of its
        # folder. That is no news unless it has cost time.
        if why != Cause.STOPPED or lost_s >= SHORT_S or self._scheduler.runner.is_shell:
            self._tell(run.task, peer, why, ended_s, lost_s)
        if run.has_files:
            self._scheduler.recorder.tell(*restarts.RESUMABLE_HINT)
        if why == Cause.RESTED and not self._scheduler.runner.is_resumable:
            self._count_rests(run.task, 1)

    def _tell(self, task: Task, peer: PeerId, why: str, at_s: float, lost_s: float) -> None:
        """Record a restart, and give it a line in the job's stderr unless there are too many."""
        if self._scheduler.runner.is_shell:
            self._end_shell(f"{self._facts.name_of(peer)} {why}")
            return
        recorder = self._scheduler.recorder
        total = self._scheduler.commands.total if self._scheduler.commands else 1
        what = f"command {task[1] + 1:,} of {total:,}" if total > 1 else "the command"
        is_resumable = self._scheduler.runner.is_resumable
        machine = self._facts.name_of(peer)
        restart = restarts.Restart(what, at_s, machine, why, 0.0 if is_resumable else lost_s)
        self._restarts.add(restart)
        count = self._restarts.total.count
        if is_resumable:
            # The next attempt has its own line, in the right place among the program's output.
            self._restarts.save()
        elif count <= SHORT_LINES_MAX or (lost_s >= SHORT_S and self._lines < LINES_MAX):
            self._lines += 1
            self._restarts.save()
            recorder.tell(f"{NOTE} {count} {task}", restarts.sentence(restart))
        else:
            recorder.tell(NOTE, "not all further restarts get a line, but grid status counts them")

    def sweep(self) -> None:
        """Find the runs that have ended, and update the notes. Call this once per heartbeat."""
        scheduler = self._scheduler
        self.heard_here()
        for task, run in list(self._runs.items()):
            peer = PeerId(run.peer)
            if run.ended_s is None and peer != scheduler.me and not scheduler.claims.total(peer):
                run.ended_s = time.time()
            is_queued = scheduler.runner.queue.has(*task) or task in self._retries.parked
            if scheduler.is_over(*task):
                del self._runs[task]
            elif is_queued and run.ended_s is not None:
                self._tell_interruption(run)
        self._restarts.save()
        self._save_runs()

    def changed_here(self) -> None:
        """Note that a command on this machine has begun or was stopped."""
        self.heard_here()
        self._save_runs()

    def heard_here(self, inherited: Iterable[Run] | None = None) -> None:
        """Take this machine's runs. `inherited` lists those that began in an earlier term."""
        scheduler = self._scheduler
        if not scheduler.runner.runs_commands:
            return
        if inherited is not None:
            self._inherited = list(inherited)
        if not scheduler.claims.total(scheduler.me):
            self._inherited = []
        self.heard(scheduler.me, [*scheduler.runner.running(), *self._inherited])

    def _save_runs(self) -> None:
        """Note the runs in the log if they have changed. Brief ones are left out, unless their
        machine is stopping them, or they are shells, which the next leader must know to end.
        """
        now_s = time.time()
        is_over = self._scheduler.is_over
        brief_s = 0.0 if self._scheduler.runner.is_shell else limits.HEARTBEAT_S
        runs = [
            run
            for run in self._runs.values()
            if now_s - run.began_s >= brief_s or run.why in (Cause.LEFT, Cause.RESTED)
        ]
        rests = self._scheduler.ledger.rests
        rested = [(task, count) for task, count in rests.items() if not is_over(*task)]
        noted = _Noted(now_s, runs[:NOTED_MAX], rested[:NOTED_MAX])
        content = codec.encode((noted.runs, noted.rested))
        old_content, old_s = self._noted
        if content != old_content or (runs and now_s > old_s + NOTE_AGAIN_S):
            self._noted = content, now_s
            self._scheduler.recorder.note(NOTE, codec.encode(noted))
