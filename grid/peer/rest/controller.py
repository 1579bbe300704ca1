"""Stops and resumes this machine's work, and handles `grid pause` and `grid resume`.

A machine *rests*, which means that it runs no tasks, while it is paused, outside its hours, in use,
on battery or about to leave. A *borrowed* machine is one that must leave the grid by a set time
(`grid join --until`), such as a node of a Slurm allocation. `RestController` connects these parts:

    Reasons      decides whether the machine should rest now, and why
    Departure    is a borrowed machine's schedule: it first drains its tasks, and then leaves
    Slots        runs this machine's tasks
    Neighbours   tells connected peers whether this machine rests, and tracks which of them do
    Scripts      hands the jobs that this machine leads, with their scripts, to other machines

Only `RestController.apply` puts a change into effect. For example, `grid pause` stores a pause in
`Reasons`. `apply` then finds a new reason, stops the slots, sends `Resting` to the connected peers,
and looks for other leaders for the jobs that are led here.

`apply` is called after each command and each message, and every `CHECK_S` while anything depends on
the time, or any machine rests. A grid in which no machine ever rests polls nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.supervision import Supervisor
from grid.ipc.answers.machines import Rest
from grid.ipc.answers.values import Named
from grid.peer.control import Call
from grid.peer.rest.departure import Departure, Leave
from grid.peer.rest.neighbours import Neighbours
from grid.peer.rest.reasons import Pause, Reason, Reasons
from grid.peer.rest.scripts import Scripts
from grid.peer.takeover.orderly_stop import running_script
from grid.peer.takeover.replicated_run import ReplicatedRun
from grid.protocol.messages import Resting

if TYPE_CHECKING:
    from grid.peer.home import Home
    from grid.peer.machine import Machine
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

CHECK_S: Final = 1.0
"""The interval between checks of the time, and of the jobs that should move to another machine."""
ENDED_S: Final = 2.0
"""`grid pause` waits at most this long for the workers to exit, before it answers."""


class RestController:
    """The part of a peer that makes it rest, and that reacts when other machines rest."""

    def __init__(
        self,
        home: Home,
        profile: Profile,
        machine: Machine,
        mesh: Mesh,
        outgoing: OutgoingQueue,
        supervisor: Supervisor,
    ) -> None:
        self.neighbours = Neighbours(profile, mesh, outgoing)
        self.scripts = Scripts(self.neighbours, supervisor)
        self._reasons = Reasons(home.paused, profile.options, machine)
        self._slots = profile.slots
        self._jobs = profile.jobs
        self._profile = profile
        self._machine = machine
        self._supervisor = supervisor
        self._reason = Reason()
        """The reason that is in effect. `_reasons` computes the next one, and `apply` sets it."""
        self._watcher_wakeup = trio.lowlevel.ParkingLot()
        """`_watch` waits here between its checks."""
        until_s = profile.options.until_s
        self._departure = Departure(profile.started_s, until_s, machine.wall_s) if until_s else None
        """The schedule by which a borrowed machine leaves, or None for any other machine."""

    async def start(self, leave_files: Leave, leave_jobs: Leave, stop: Callable[[], None]) -> None:
        """Start the background work. Call this before the peer takes any task.

        The arguments are the steps of `grid leave`, which a borrowed machine takes by itself. They
        hand over its files in `grid://`, hand over its jobs, and stop the peer.
        """
        await self._reasons.look()
        self.apply()
        self._supervisor.keep(self._watch)

        # `Departure.run` calls `rest` at each of its steps. Its second argument tells it whether
        # any job still has a task runner on this machine.
        def rest(reason: Reason) -> None:
            self._reasons.departure = reason
            self._apply_and_wake_watcher()

        async def depart(departure: Departure) -> None:
            try:
                await departure.run(
                    rest, lambda: bool(self._slots.runners), leave_files, leave_jobs
                )
            finally:
                stop()

        if self._departure is not None:
            self._supervisor.start_soon(depart, self._departure)

    @property
    def is_paused(self) -> bool:
        """True while `grid pause` is in effect."""
        return self._reasons.pause is not None

    async def _watch(self) -> None:
        """Call `apply` regularly while something can change without a command or a message."""
        while True:
            # `neighbours.states` lists only the machines that rest, including this one.
            must_poll = self._reasons.can_change or self._departure or self.neighbours.states
            with trio.move_on_after(CHECK_S if must_poll else math.inf):
                await self._watcher_wakeup.park()
            await self._reasons.look()
            self.apply()

    def _apply_and_wake_watcher(self) -> None:
        """Apply a change now, and have `_watch` decide again whether it must poll."""
        self.apply()
        self._watcher_wakeup.unpark_all()

    def apply(self) -> None:
        """Start or stop resting as needed, and tell the connected peers and the jobs led here."""
        # `closes_s` is the time at which a borrowed machine ends its tasks. The slots need it on
        # trio's clock, which stops during a suspend, so it is converted again on each call.
        if self._departure is not None:
            left_s = self._departure.closes_s - self._machine.wall_s()
            is_hurried = self._departure.hurry.is_set()
            self._slots.closes_s = trio.current_time() + (0.0 if is_hurried else left_s)
        # A reason with an empty `text` means that the machine works, and restarts the slots.
        if (reason := self._reasons.current()) != self._reason:
            self._reason = reason
            self._slots.rest(*reason)
        # After `grid set --slots 0`, the machine has no reason to rest, but runs no tasks either.
        # It reports a rest, because leaders would otherwise still count on its former slots.
        rests = bool(reason.text) or (self._slots.was_resized and not self._slots.total)
        self._profile.is_draining = bool(self._reasons.departure.text)
        departs = self._profile.is_draining or self._profile.leaving
        self.neighbours.announce(Resting(rests or self._profile.leaving, departs))
        # The blobs that a job has on departing machines are copied to others. A job with replicas
        # also learns who rests. If this machine does, it offers the job to one of those replicas.
        for run in self._jobs.runs():
            run.copies.set_departing(self.neighbours.departing)
            if isinstance(run, ReplicatedRun):
                self._tell_who_rests(run)
                if self._gives_scripts_up:
                    self.scripts.offer(run)

    @property
    def _gives_scripts_up(self) -> bool:
        reason = self._reason
        return bool(reason.text) and (self._profile.is_draining or not reason.lets_tasks_finish)

    def _tell_who_rests(self, run: ReplicatedRun) -> None:
        """Tell a job to expect no work from the resting machines that might otherwise help it.

        All of them are named each time, because the job may have begun after their reports.
        """
        for peer in self.neighbours.states:
            if run.helpers and peer != self._jobs.me and run.candidates.may_run(peer, run.spec):
                run.helpers.rests(peer)

    def heard(self, peer: PeerId, message: Resting) -> None:
        """Handle another machine's report that it rests, or works again."""
        self.neighbours.note(peer, message)
        self._apply_and_wake_watcher()

    # ---- commands ----

    def declare(self, wiring: Wiring) -> None:
        """Handle the user's commands, and exchange reports of rests with other machines."""
        wiring.methods(self.pause, self.resume, self.depart)
        wiring.message(Resting, self.heard)
        wiring.on_up.append(lambda peer, hello: self.neighbours.up(peer))
        # Called with only a peer, `note` forgets that peer.
        wiring.on_down.append(self.neighbours.note)

    async def pause(self, call: Call) -> Rest:
        """Rest until the Unix time in the parameter "until_s", or else until `resume`.

        Running tasks are stopped and queued again, and the answer waits up to `ENDED_S` for that.
        With the parameter "finish", they and the scripts run to their end, and the answer comes at
        once.
        """
        self._set_pause(Pause(call.params.get("until_s"), bool(call.params.get("finish"))))
        freed = trio.lowlevel.ParkingLot()

        self._slots.on_free.append(freed.unpark_all)
        try:
            with trio.move_on_after(ENDED_S):
                while (
                    any(each.busy for each in self._slots.runners)
                    and not self._reason.lets_tasks_finish
                ):
                    await freed.park()
        finally:
            self._slots.on_free.remove(freed.unpark_all)
        return self._describe()

    async def resume(self, call: Call) -> Rest:
        """End the pause. The machine may still have other reasons to rest."""
        self._set_pause(None)
        return self._describe()

    async def depart(self, call: Call) -> None:
        """Make a borrowed machine leave at once. The peer's own process asks this on SIGTERM."""
        if self._departure is not None:
            self._departure.hurry.set()

    def _set_pause(self, pause: Pause | None) -> None:
        """Set or remove the pause. It takes effect even if saving it raises ControlError."""
        try:
            self._reasons.set_pause(pause)
        finally:
            self._apply_and_wake_watcher()

    def _describe(self) -> Rest:
        pause = self._reasons.pause
        until_s = pause.until_s if pause else None
        staying = [
            Named(run.job.hex(), run.spec.name)
            for run in self._jobs.runs()
            if isinstance(run, ReplicatedRun) and run.spec.is_script
            if running_script(run) and (self.scripts.stays(run) or not self._gives_scripts_up)
        ]
        task_slots = sum(runner.busy for runner in self._slots.runners)
        busy = self._slots.busy
        return Rest(pause is not None, until_s, self._reason.text, busy, task_slots, staying)
