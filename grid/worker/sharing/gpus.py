"""Assigns this machine's GPUs, whole or in parts, to worker processes.

A process that has used a GPU keeps memory on it until it exits, and CUDA reads its list of devices
only once. Devices are therefore *leased* to a worker from before its start until after its exit,
and not to a single task. If another job needs the device of an idle worker, that worker is ended
first.

A device may be *withheld*, as while a program outside the grid computes on it. It then goes only to
the jobs of the machine's owner, or to none (see `Condition`).

**The invariant.** The leases on a device never add up to more than 1.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from grid.ipc import gpu_memory
from grid.protocol.occupancy import Device
from grid.protocol.resources import ROUNDING, Resources
from grid.worker.sharing.turns import Party

TURN_FACTOR: Final = 4
"""A worker with tasks to run keeps its lease for this many times as long as its first task took.
That task usually includes loading a model. Without such a turn, two jobs on one GPU would do little
else than load their models.
"""
TURN_S_MAX: Final = 120.0
"""The longest such turn. A first task that takes longer is slow by itself."""
LOST: Final = "is lost, or admits no process"
SEES_ONE: Final = (
    "warning: the job got {} GPUs that include a MIG partition, so each of its processes sees only "
    "one of them. Ask for one GPU, or choose machines with whole GPUs by --tag"
)


class Tenant(Protocol):
    """The part of a worker that its lease uses."""

    gone: bool

    @property
    def idle(self) -> bool: ...
    def end(self, why: str) -> None: ...


@dataclass(slots=True, eq=False)
class Lease:
    """One worker's right to `amount` GPUs: several whole devices, or a part of one."""

    party: Party
    """The job to which the worker belongs."""
    amount: float
    devices: tuple[str, ...]
    since_s: float
    declared_bytes: int = 0
    """The memory that the worker has asked for on each device."""
    used_bytes: int = 0
    """The most memory that the worker had on one of the devices at the last reading."""
    utilization: float = 0.0
    """The highest share of time for which a device that the worker uses has worked for the grid."""
    is_watched: bool = True
    """True until the devices are known to be used, the job has been told, or nobody can tell."""
    watched_since_s: float = math.inf
    """The time of the first reading at which the holder was working."""
    warning: str = ""
    """A warning about the lease that the job has yet to get."""
    worker: Tenant | None = None
    """The worker, or None while it is starting."""
    turn_until_s: float | None = None
    """The end of the worker's turn (see `TURN_FACTOR`), or None before its first result."""

    @property
    def is_spare(self) -> bool:
        """True if the lease can be ended without interrupting a task."""
        return self.worker is not None and (self.worker.idle or self.worker.gone)

    @property
    def held_bytes(self) -> int:
        """The memory on each device that other claims can't have."""
        return max(self.declared_bytes, self.used_bytes)

    def worked(self, now_s: float) -> None:
        """Record that the worker has finished a task."""
        if self.turn_until_s is None:
            self.turn_until_s = self.since_s + min(TURN_FACTOR * (now_s - self.since_s), TURN_S_MAX)


class Condition(NamedTuple):
    """The state of one device, as far as it matters for leases. See `gpu_users.py`."""

    report: Device
    is_exclusive: bool = False
    """True if the device admits only one process, so that even a part of it takes all."""
    has_others: bool = False
    """True if a process outside the grid could compute on it, even if that is idle."""
    serves_owner: bool = True
    """False if not even the jobs of the machine's owner get it while it is withheld."""
    has_unknown: bool = False
    """True if it has a process that may or may not be the grid's. Once its leases have ended, the
    device waits for the next reading, which settles that.
    """
    is_partition: bool = False
    """True for a MIG partition, also if it is offered by the number of its GPU."""

    @property
    def attainable_bytes(self) -> int:
        """The memory that would be free without the grid's processes, or 0 if that is unknown."""
        use = self.report.use
        return self.report.memory_bytes - (use.owner_bytes if use else 0)


class Claim(NamedTuple):
    """The GPUs that a worker or a reservation needs."""

    party: Party
    amount: float
    memory_bytes: int = 0
    """The memory that must be free on each of them."""
    takes_full: bool = True
    """False if a device that `is_full` will do only if `memory_bytes` is known to fit on it."""

    @classmethod
    def of(cls, party: Party, needs: Resources, *, takes_full: bool = True) -> Claim:
        """Return the claim of a job's task with these needs."""
        return cls(party, needs.gpus, gpu_memory.need_in(needs.tags), takes_full)


class Observer(Protocol):
    """The part of the peer that watches the GPUs (see `grid.peer.gpus`)."""

    def wake(self) -> None: ...
    async def verdict(self, lease: Lease, program_s: float | None) -> str: ...
    async def script_started(self, job: bytes) -> None: ...
    async def script_ended(self, job: bytes, program_s: float) -> None: ...


class Gpus:
    """The GPUs that this machine offers, and their leases."""

    def __init__(self, devices: Iterable[str] = ()) -> None:
        self.devices = tuple(devices)
        """The offered devices, as CUDA_VISIBLE_DEVICES names them. If a device is removed from this
        tuple, its leases stay until their workers exit, but those workers get no further task.
        """
        self.leases: list[Lease] = []
        self.conditions: dict[str, Condition] = {}
        """The last known state of each device. One that has none counts as free."""
        self.owner = b""
        """The machine's owner."""
        self.stops_all_programs = False
        """True if even a program that is not resumable must give a withheld device back."""
        self.observer: Observer | None = None

    def _condition(self, device: str) -> Condition:
        return self.conditions.get(device) or Condition(Device(device))

    def _is_partition(self, device: str) -> bool:
        return device.startswith("MIG-") or self._condition(device).is_partition

    def reports(self) -> tuple[Device, ...]:
        """Describe the offered devices for `grid status`."""
        return tuple(self._condition(device).report for device in self.devices)

    def _is_open(self, device: str, owner: bytes) -> bool:
        condition = self._condition(device)
        is_exempt = condition.serves_owner and owner == self.owner
        return is_exempt or not condition.report.withheld_because

    def attainable(self, owner: bytes) -> list[int]:
        """Return the memory of each device that an owner's jobs can get by waiting their turn."""
        open_devices = (device for device in self.devices if self._is_open(device, owner))
        return [self._condition(device).attainable_bytes for device in open_devices]

    def wanted_back(self, lease: Lease) -> Device | None:
        """Return a device of the lease that is now withheld from its job, if there is one."""
        for device in lease.devices:
            if not self._is_open(device, lease.party.owner):
                return self._condition(device).report
        return None

    def evicts(self, lease: Lease, is_resumable: bool = False) -> Device | None:
        """Return the device that the lease's program must be stopped to give back, if any."""
        return self.wanted_back(lease) if is_resumable or self.stops_all_programs else None

    def offers(self, lease: Lease) -> bool:
        """Return True if all devices of the lease are still offered to its job."""
        is_offered = all(device in self.devices for device in lease.devices)
        return is_offered and not self.wanted_back(lease)

    def room(self, owner: bytes | None = None) -> float:
        """Return the most GPUs that one task could get now, or once idle workers have exited.

        The task belongs to `owner`. With None, only the devices that any task can get count.
        """
        free_parts = [
            1.0 - self._load(device, self._in_use())
            for device in self.devices
            if not self._condition(device).report.withheld_because
            or (owner is not None and self._is_open(device, owner))
        ]
        # A task gets whole devices, or else a part of a single one.
        return free_parts.count(1.0) or max([0.0, *free_parts])

    def has_room(self, claim: Claim) -> bool:
        """Return True if the claim can be met now, or once idle workers have exited."""
        return bool(self._find(claim, self._in_use()))

    def could_serve(self, claim: Claim) -> bool:
        """Return False if the claim waits for a program outside the grid to leave a full device."""
        usable = [each for each in self.devices if not self._is_too_full(claim, each)]
        return len(usable) >= claim.amount or len(usable) == len(self.devices)

    def _is_too_full(self, claim: Claim, device: str) -> bool:
        return self._condition(device).report.is_full and not (
            claim.takes_full or claim.memory_bytes
        )

    def take(self, claim: Claim, now_s: float) -> Lease | None:
        """Lease GPUs. If idle workers are in the way, end them and return None.

        The caller must try again after those workers have exited.
        """
        # Choose devices as if all idle workers had exited.
        wanted_devices = self._find(claim, self._in_use())

        def find_as_good(leases: list[Lease]) -> tuple[str, ...]:
            """Refuse to share with a program outside the grid only to spare an idle worker."""
            devices = self._find(claim, leases)
            is_worse = self._count_shared(devices) > self._count_shared(wanted_devices)
            return () if is_worse else devices

        if devices := find_as_good(self.leases):
            lease = Lease(claim.party, claim.amount, devices, now_s, claim.memory_bytes)
            if len(devices) > 1 and any(map(self._is_partition, devices)):
                lease.warning = SEES_ONE.format(len(devices))
            self.leases.append(lease)
            if self.observer is not None:
                self.observer.wake()
            return lease
        # End the idle workers on the chosen devices until the claim fits.
        remaining_leases = [
            each for each in self.leases if each.worker is None or not each.worker.gone
        ]
        for lease in list(remaining_leases):
            if find_as_good(remaining_leases):
                break
            if (
                lease.worker
                and lease.is_spare
                and any(each in wanted_devices for each in lease.devices)
            ):
                lease.worker.end("idle")
                remaining_leases.remove(lease)
        return None

    def release(self, leases: Iterable[Lease]) -> None:
        """End leases whose workers have exited. A lease may be released more than once."""
        ended = list(leases)
        self.leases = [lease for lease in self.leases if lease not in ended]

    def _in_use(self) -> list[Lease]:
        return [lease for lease in self.leases if not lease.is_spare]

    def _count_shared(self, devices: tuple[str, ...]) -> int:
        return sum(self._condition(device).has_others for device in devices)

    def _find(self, claim: Claim, leases: list[Lease]) -> tuple[str, ...]:
        """Return devices that have room for a claim beside `leases`, or () if there are none.

        Devices without programs from outside the grid come first. Among those, a part goes to the
        fullest device on which it fits, which keeps whole devices free. A claim of several takes
        MIG partitions last, because CUDA shows a process only one of them, and no GPU beside it.
        """

        def order(device: str) -> tuple[bool, bool, bool, float]:
            condition = self._condition(device)
            is_withheld = bool(condition.report.withheld_because)
            is_unfit = claim.amount > 1 and self._is_partition(device)
            return is_withheld, is_unfit, condition.has_others, -self._load(device, leases)

        fitting = sorted(
            (each for each in self.devices if self._fits(claim, each, leases)), key=order
        )
        count = math.ceil(claim.amount)
        return tuple(fitting[:count]) if len(fitting) >= count else ()

    def _fits(self, claim: Claim, device: str, leases: list[Lease]) -> bool:
        condition = self._condition(device)
        if not self._is_open(device, claim.party.owner) or self._is_too_full(claim, device):
            return False
        if condition.has_unknown and not self._load(device, self.leases):
            return False
        if claim.memory_bytes and condition.report.memory_bytes:
            taken_bytes = sum(each.held_bytes for each in leases if device in each.devices)
            if taken_bytes + claim.memory_bytes > condition.attainable_bytes:
                return False
        return self._load(device, leases) + min(1.0, claim.amount) <= 1 + ROUNDING

    def _load(self, device: str, leases: list[Lease]) -> float:
        """Return the part of a device that `leases` take."""
        load = sum(min(1.0, lease.amount) for lease in leases if device in lease.devices)
        return 1.0 if load and self._condition(device).is_exclusive else load
