"""Reads the GPUs that this machine offers, and acts on what their driver reports.

Each reading updates the GPUs' conditions, by which jobs get a GPU or must give it back (see
`grid.worker.sharing.gpu_users`). It also shows whether the jobs use their GPUs (see `holders.py`).

For example, a colleague's resumable training holds GPU 0 when the machine's owner starts a program
on it. The next reading finds that process, and withholds the GPU. `Slots.evict` has the training
stopped in order. Its task is queued again, but this machine's offer to the job no longer covers it,
so another machine takes it.

The driver is never asked on a machine that offers no GPU. It is asked in another thread and with a
time limit, and while it doesn't answer, the last conditions stay in force.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from grid.ipc.answers.machines import Check, Checks
from grid.ipc.control_client import ControlError
from grid.peer.gpus.holders import UNRESERVED_S, Holder, Reading, lacks_devices, unused_warning
from grid.peer.gpus.scripts import QueuedScripts
from grid.platform import nvidia, resources
from grid.protocol.job import JobId
from grid.worker import gpu_devices
from grid.worker.sharing.gpu_users import Users

if TYPE_CHECKING:
    from dht.supervision import Nursery
    from grid.peer.control import Call
    from grid.peer.machine import Machine
    from grid.peer.members.profile import Profile
    from grid.peer.wiring import Wiring
    from grid.worker.sandbox.sandbox import Sandbox
    from grid.worker.sharing.gpus import Lease

READ_S: Final = 2.0
"""The interval between readings."""
WATCH_S: Final = 0.1
"""The interval while a lease is watched. A program that starts CUDA is listed for longer."""
BRIEF_S: Final = 1.0
"""A program that ends within this time is not judged, because too few readings have seen it."""
VERDICT_S: Final = 2.0
"""The longest that a task's result waits for a reading."""
SEARCH_S: Final = 30.0
"""The interval between searches for GPUs that were not found when the peer started."""

log = logging.getLogger(__name__)


@dataclass
class GpuMonitor:
    """The part of a peer that reads its GPUs."""

    profile: Profile
    machine: Machine
    sandbox: Sandbox | None
    nursery: Nursery
    on_resize: Callable[[], None]
    """A function that is called when the machine's GPUs in total have changed."""
    on_change: Callable[[], None]
    """A function that is called when the GPUs that some jobs can get have changed."""
    _users: dict[str, Users] = field(default_factory=dict, init=False)
    _lineages: dict[int, list[int]] = field(default_factory=dict, init=False)
    _has_searched: bool = field(default=False, init=False)
    _reading: trio.Lock = field(default_factory=trio.Lock, init=False)
    _wake: trio.Event = field(default_factory=trio.Event, init=False)

    def __post_init__(self) -> None:
        self._slots = self.profile.slots
        self._gpus = self._slots.gpus
        self._scripts = QueuedScripts(self.profile, self.nursery)

    def declare(self, wiring: Wiring) -> None:
        """Observe the machine's leases, and read its GPUs regularly."""
        self._gpus.observer = self
        self._gpus.owner = bytes(self.profile.membership.owner)
        self._gpus.stops_all_programs = bool(self.profile.options.when_idle)
        wiring.task(self._run)
        wiring.methods(self.try_gpus)

    async def checks(self) -> list[Check]:
        """Return the lines of `grid doctor` about the GPUs."""
        check = partial(gpu_devices.checks, self.profile.options.gpus, self._gpus.devices)
        return await trio.to_thread.run_sync(check, abandon_on_cancel=True)

    async def try_gpus(self, call: Call) -> Checks:
        """Try each offered GPU, for `grid doctor --gpu`."""
        # Imported here because few peers are ever asked.
        from grid.worker.gpu_trials import checks

        trials = partial(checks, self._gpus.devices, self.sandbox)
        return Checks(await trio.to_thread.run_sync(trials, abandon_on_cancel=True))

    def wake(self) -> None:
        """Read the GPUs at once, because there is a new lease or a new offer."""
        self._wake.set()

    async def verdict(self, lease: Lease, program_s: float | None) -> str:
        """End the watch of a lease whose task or script has ended. Return its warning, or "".

        `program_s` is the run time of a script or a command, and None for a Python function.
        """
        if lease.is_watched and (program_s is None or program_s >= BRIEF_S):
            with trio.move_on_after(VERDICT_S):
                await self.read(self._gpus.devices)
                if lease.is_watched:
                    lease.warning = unused_warning(program_s is not None, self._sites_of(lease))
        warning = lease.warning
        lease.is_watched, lease.warning = False, ""
        return warning

    async def script_started(self, job: bytes) -> None:
        """Warn the job of a script with `--gpus` if it soon has neither a GPU nor any calls."""
        await trio.sleep(UNRESERVED_S)
        self._scripts.warn_if_unreserved(JobId(job))

    async def script_ended(self, job: bytes, program_s: float) -> None:
        """Warn the job of a script without calls if it has not used its GPUs, or has had none."""
        reservation = self._slots.reservations.by_job.get(job)
        if reservation and reservation.lease:
            self._scripts.warn(JobId(job), await self.verdict(reservation.lease, program_s))
        else:
            self._scripts.warn_if_unreserved(JobId(job))

    async def _run(self) -> None:
        while True:
            with trio.move_on_after(self._interval_s()):
                await self._wake.wait()
            self._wake = trio.Event()
            if self._gpus.devices:
                await self.read(self._gpus.devices)
            else:
                await self.search()

    def _interval_s(self) -> float:
        if self._gpus.devices:
            return WATCH_S if any(lease.is_watched for lease in self._gpus.leases) else READ_S
        return math.inf if self.profile.options.gpus in (None, "none") else SEARCH_S

    async def search(self) -> None:
        """Offer the GPUs of the setting `--gpus`, if they can be found.

        `grid join` has checked a list that was typed, but a saved one may name a GPU that is gone.
        The peer runs all the same, because it may be a service that nobody is watching. The search
        is repeated, because the driver may only be slow after a boot.
        """
        text = self.profile.options.gpus or "none"
        if text == "none":
            return
        try:
            find = partial(gpu_devices.still_offered, text)
            devices = await trio.to_thread.run_sync(find, abandon_on_cancel=True)
        except ControlError as error:
            if not self._has_searched:
                log.warning("this machine offers no GPUs: %s; %s", error.message, error.hint)
        else:
            await self.read(devices)
            # `grid set` may have changed the setting meanwhile.
            if text == self.profile.options.gpus:
                self._gpus.devices = devices
                self.on_resize()
                self._apply()
        self._has_searched = True

    async def read(self, devices: tuple[str, ...]) -> None:
        """Update the conditions of these devices, and act on them.

        Call this before a device is offered, so that no job gets it while it is in use.
        """
        if not devices:
            return
        async with self._reading:
            held, leased = self._held(), self._leased()
            cards = await self.machine.cards()
            if cards is None:
                for lease in self._gpus.leases:
                    lease.is_watched = lease.is_watched and lacks_devices()
                self._settle_unknown(set())
                return
            cards = tuple(each for card in cards for each in card.partitions or [card])
            tags, outlook = self._slots.tags, self._outlook()
            self._find_ancestors(pid for card in cards for pid in card.processes or ())
            self._judge(devices, held | self._held())
            self._settle_unknown(leased | self._leased())
            foreign = {pid for device in devices for pid in self._foreign_on(device)}
            holders = [*self._holders()]
            reading = Reading(self._gpus, cards, self._lineages, foreign, holders, self._sites_of)
            reading.follow(trio.current_time())
            self._scripts.review()
            if self._slots.tags != tags:
                self.on_resize()
            if self._outlook() != outlook:
                self._apply()

    def _held(self) -> set[str]:
        """Return the devices that the grid's processes may use, by the names that CUDA has."""
        return {name for child in self._slots.pool.children() for name in child.cuda_devices}

    def _leased(self) -> set[str]:
        return {device for lease in self._gpus.leases for device in lease.devices}

    def _settle_unknown(self, leased: set[str]) -> None:
        """Let no device wait for another reading, except those in `leased`.

        An unknown process on any other belongs to no lease. It may be a script that has made its
        first call, and whose tasks would then wait for ever.
        """
        for device, condition in self._gpus.conditions.items():
            if device not in leased:
                self._gpus.conditions[device] = condition._replace(has_unknown=False)

    def _find_ancestors(self, pids: Iterable[int]) -> None:
        """Look up the ancestors of new processes. They are kept, as a dying one may lose them."""
        lineages = {}
        for pid in pids if nvidia.shares_process_ids() else ():
            if lineage := self._lineages.get(pid) or resources.lineage(pid):
                lineages[pid] = lineage
        self._lineages = lineages

    def _judge(self, devices: tuple[str, ...], held: set[str]) -> None:
        options = self.profile.options
        is_ours = {pid: os.getpid() in lineage for pid, lineage in self._lineages.items()}
        for device in devices:
            card = gpu_devices.card_of(device)
            if card is not None and device not in self._users:
                self._users[device] = Users(
                    device,
                    yields=options.yields_gpus is not False,
                    serves_owner=not options.when_idle,
                    sees_all=nvidia.shares_process_ids(),
                )
            if users := self._users.get(device):
                # A device that the driver has known and now lacks is lost.
                card = card or nvidia.Card("", is_lost=True)
                is_held = not held.isdisjoint([device, card.uuid])
                now_s = trio.current_time()
                self._gpus.conditions[device] = users.read(card, is_ours, is_held, now_s)

    def _foreign_on(self, device: str) -> Iterable[int]:
        return self._users[device].foreign if device in self._users else ()

    def _outlook(self) -> list[object]:
        """Return the facts that decide which jobs can get which GPU."""
        return [
            (
                each.report.withheld_because,
                each.serves_owner,
                each.has_unknown,
                each.attainable_bytes,
            )
            for each in self._gpus.conditions.values()
        ]

    def _apply(self) -> None:
        """Take GPUs back, start the tasks that now fit, and return those that no longer do."""
        self._slots.was_resized = True
        self._slots.evict(trio.current_time())
        self._slots.fill()
        self.on_change()

    def _sites_of(self, lease: Lease) -> Sequence[str]:
        return self._slots.pool.sites_of(lease.party.job.hex())

    def _holders(self) -> Iterator[Holder]:
        for runner in self._slots.runners:
            for worker in runner.workers:
                if worker.lease is not None:
                    is_busy = bool(worker.bundles)
                    yield Holder(worker.lease, worker.child.pid, is_busy, runner.runs_commands)
        for _, lease, process in self._scripts.running():
            yield Holder(lease, process.pid, is_busy=True, is_program=True)
