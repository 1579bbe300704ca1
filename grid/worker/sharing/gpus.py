"""Assigns this machine's GPUs, whole or in parts, to worker processes.

A process that has used a GPU keeps memory on it until it exits, and CUDA reads its list of devices
only once. Devices are therefore *leased* to a worker from before its start until after its exit,
and not to a single task. If another job needs the device of an idle worker, that worker is ended
first.

**The invariant.** The leases on a device never add up to more than 1.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Protocol

from grid.protocol.resources import ROUNDING
from grid.worker.sharing.turns import Party

TURN_FACTOR: Final = 4
"""A worker with tasks to run keeps its lease for this many times as long as its first task took.
That task usually includes loading a model. Without such a turn, two jobs on one GPU would do little
else than load their models.
"""
TURN_S_MAX: Final = 120.0
"""The longest such turn. A first task that takes longer is slow by itself."""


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
    worker: Tenant | None = None
    """The worker, or None while it is starting."""
    turn_until_s: float | None = None
    """The end of the worker's turn (see `TURN_FACTOR`), or None before its first result."""

    @property
    def is_spare(self) -> bool:
        """True if the lease can be ended without interrupting a task."""
        return self.worker is not None and (self.worker.idle or self.worker.gone)

    def worked(self, now_s: float) -> None:
        """Record that the worker has finished a task."""
        if self.turn_until_s is None:
            self.turn_until_s = self.since_s + min(TURN_FACTOR * (now_s - self.since_s), TURN_S_MAX)


class Gpus:
    """The GPUs that this machine offers, and their leases."""

    def __init__(self, devices: Iterable[str] = ()) -> None:
        self.devices = tuple(devices)
        """The offered devices, as CUDA_VISIBLE_DEVICES names them. If a device is removed from this
        tuple, its leases stay until their workers exit, but those workers get no further task.
        """
        self.leases: list[Lease] = []

    def offers(self, lease: Lease) -> bool:
        """Return True if all devices of the lease are still offered."""
        return all(device in self.devices for device in lease.devices)

    @property
    def room(self) -> float:
        """The most GPUs that one task could get now, or once idle workers have exited."""
        free_parts = [1.0 - load for load in self._loads(self._in_use()).values()]
        # A task gets whole devices, or else a part of a single one.
        return free_parts.count(1.0) or max([0.0, *free_parts])

    def has_room(self, amount: float) -> bool:
        """Return True if `amount` GPUs are free, or will be once idle workers have exited."""
        return bool(self._find(amount, self._in_use()))

    def take(self, party: Party, amount: float, now_s: float) -> Lease | None:
        """Lease `amount` GPUs. If idle workers are in the way, end them and return None.

        The caller must try again after those workers have exited.
        """
        if devices := self._find(amount, self.leases):
            self.leases.append(lease := Lease(party, amount, devices, now_s))
            return lease
        # Choose devices as if all idle workers had exited, and end those on them until it fits.
        wanted_devices = self._find(amount, self._in_use())
        remaining_leases = [
            each for each in self.leases if each.worker is None or not each.worker.gone
        ]
        for lease in list(remaining_leases):
            if self._find(amount, remaining_leases):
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

    def _find(self, amount: float, leases: list[Lease]) -> tuple[str, ...]:
        """Return devices that have room for `amount` beside `leases`, or () if there are none.

        A part goes to the fullest device on which it fits, which keeps whole devices free.
        """
        loads = self._loads(leases)
        fitting = [each for each, load in loads.items() if load + min(1.0, amount) <= 1 + ROUNDING]
        fitting.sort(key=lambda device: -loads[device])
        count = math.ceil(amount)
        return tuple(fitting[:count]) if len(fitting) >= count else ()

    def _loads(self, leases: list[Lease]) -> dict[str, float]:
        """Return the part of each device that `leases` take."""
        return {
            device: sum(min(1.0, lease.amount) for lease in leases if device in lease.devices)
            for device in self.devices
        }
