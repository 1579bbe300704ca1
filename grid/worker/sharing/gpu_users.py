"""Works out who uses a GPU, from the driver's readings: the grid, or programs outside it.

The driver lists the processes that can compute on a GPU. Some programs of a desktop are among
them, and count only while they work harder than drawing takes. A process is *foreign* if it is
proved not to be the grid's, in one of two ways:

- Its id is valid on this system, and it doesn't descend from the peer.
- It was listed while no process of the grid could use the GPU.

In a container and under WSL2, only the second way is open, because the driver's ids are those of
the host. Any other process is *unknown*, and is treated as the grid's. A wrong guess the other way
would make a job give its GPU back to itself, again and again.

A GPU is withheld from jobs while a foreign process has computed on it within `IDLE_S`. A notebook
that its user has left open therefore counts only as used memory.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from grid.platform.nvidia import Card
from grid.protocol.occupancy import TEXT_CHARS_MAX, Device, DeviceUse
from grid.worker.sharing.gpus import LOST, Condition

IDLE_S: Final = 600.0
"""A foreign process that has not computed for this long no longer withholds its GPU."""
BUSY_UTILIZATION: Final = 0.5
"""Drawing a desktop takes far less than this. So much work therefore shows that a process computes,
even if it also draws or the driver hides it.
"""
HIDDEN_S: Final = 30.0
"""A hidden process withholds its GPU for this long, which bridges the pauses of a training."""
IN_USE: Final = "is in use by a program outside the grid"


@dataclass
class Users:
    """The history of one GPU's processes."""

    device: str
    yields: bool
    """False if foreign processes withhold the GPU from no job (`--no-yield-gpus`)."""
    serves_owner: bool
    """False if they withhold it from the jobs of the machine's owner too (`--when-idle`)."""
    sees_all: bool
    """False if the driver may hide the processes of other containers."""
    foreign: dict[int, float] = field(default_factory=dict, init=False)
    """The foreign processes, each with the last time at which it was computing."""
    _hidden_until_s: float = field(default=-math.inf, init=False)
    _was_held: bool = field(default=False, init=False)
    _owner_bytes: int = field(default=0, init=False)

    def read(
        self, card: Card, is_ours: Mapping[int, bool], is_held: bool, now_s: float
    ) -> Condition:
        """Take a new reading, and return the GPU's condition.

        `is_ours` has the processes whose ids are valid here, and says which descend from the peer.
        `is_held` is True if any process of the grid was allowed to use the GPU during the reading.
        """
        processes = card.processes or {}
        self.foreign = {
            pid: self._last_active_s(pid, card, is_held, now_s)
            for pid in processes
            if pid in self.foreign or not is_ours.get(pid, is_held)
        }
        # The utilization covers the last second or so, in which the grid may still have worked.
        is_busy = (card.utilization or 0) >= BUSY_UTILIZATION and not (is_held or self._was_held)
        if is_busy and not processes and (card.processes is None or not self.sees_all):
            self._hidden_until_s = now_s + HIDDEN_S
        self._was_held = is_held
        is_computing = now_s < self._hidden_until_s or any(
            now_s < active_s + IDLE_S for active_s in self.foreign.values()
        )
        # In the exclusive mode, even an idle process keeps all others out.
        is_locked = card.is_exclusive and bool(self.foreign)
        why = IN_USE if self.yields and (is_locked or is_computing) else ""
        report = Device(
            self.device,
            card.name[:TEXT_CHARS_MAX],
            card.memory_bytes,
            None if card.is_lost else self._use(card, is_held, is_computing),
            LOST if card.is_lost else why,
        )
        return Condition(
            report,
            card.is_exclusive,
            has_others=is_computing or any(pid not in card.drawing for pid in self.foreign),
            serves_owner=self.serves_owner and not (is_locked or card.is_lost),
            has_unknown=any(pid not in is_ours and pid not in self.foreign for pid in processes),
            is_partition=card.uuid.startswith("MIG-"),
        )

    def _last_active_s(self, pid: int, card: Card, is_held: bool, now_s: float) -> float:
        """Return the last time at which a foreign process computed.

        A new process that doesn't draw has just done so. So has any for which the driver gives no
        utilization at all, as on a MIG partition.
        """
        draws = pid in card.drawing
        last_s = self.foreign.get(pid, -math.inf if draws else now_s)
        work = card.utilization if card.activity is None else card.activity.get(pid, 0.0)
        is_active = work is None or (work >= BUSY_UTILIZATION if draws else work > 0)
        if card.activity is None and (is_held or self._was_held):
            # The work may be the grid's own, so it wakes no process that has been idle.
            is_active &= now_s < last_s + IDLE_S
        return now_s if is_active else last_s

    def _use(self, card: Card, is_held: bool, is_computing: bool) -> DeviceUse:
        """Divide the GPU's memory and work between the grid and all other programs."""
        own = {pid: size for pid, size in (card.processes or {}).items() if pid not in self.foreign}
        if is_held and (card.processes is None or 0 in own.values()):
            # The driver gives no sizes, so all growth since the grid took the GPU counts as its.
            self._owner_bytes = min(self._owner_bytes, card.used_bytes)
        else:
            self._owner_bytes = max(0, card.used_bytes - sum(own.values()))
        grid_bytes = card.used_bytes - self._owner_bytes
        if card.utilization is None:
            return DeviceUse(grid_bytes, self._owner_bytes)
        if card.activity is not None:
            grid_share = min(card.utilization, sum(card.activity.get(pid, 0.0) for pid in own))
        else:
            grid_share = card.utilization if grid_bytes and not is_computing else 0.0
        return DeviceUse(grid_bytes, self._owner_bytes, grid_share, card.utilization - grid_share)
