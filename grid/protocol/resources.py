"""Describes cores, memory, GPUs and tags, both as a task needs them and as a machine offers them.

The messages that carry these amounts have fixed layouts, because other releases read them. Each
converts to `Resources`, and all decisions are made on that type.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple, TypeAlias

import msgspec

from grid.ipc import gpu_memory
from grid.ipc.units import GPUS_MAX as GPUS_MAX

Gpus: TypeAlias = Annotated[float, msgspec.Meta(ge=0, le=GPUS_MAX)]
"""A number of GPUs, as it is sent and stored. An amount below 1 is a part of one device."""
Lack: TypeAlias = Literal["tags", "gpus", "memory"]

UNLIMITED_BYTES: Final = 1 << 62
"""The free memory of a machine that sets no limit."""
ROUNDING: Final = 1e-9
"""The margin by which parts of a GPU may add up to more than 1, so that ten times 0.1 fits."""


class Resources(NamedTuple):
    """The resources that one task needs, that a job's tasks are using, or that a machine offers."""

    cpus: int = 1
    """The number of slots. By default, a machine has one slot for each core."""
    memory_bytes: int = 0
    """Zero means that a task declares no memory, or that a machine sets no limit."""
    gpus: float = 0.0
    tags: frozenset[str] = frozenset()
    """Labels of machines. Tags are not counted: any number of tasks may use one at a time."""

    def lacks(self, needs: Resources) -> Lack | None:
        """Return what a machine with this offer lacks for a task, or None if it can run the task.

        Cores are never lacking. A task that asks for more than the machine has takes all of them.
        """
        if not self.tags.issuperset(needs.tags):
            if not self.tags.issuperset(gpu_memory.other_tags(needs.tags)):
                return "tags"
            need_bytes = gpu_memory.need_in(needs.tags)
            if needs.gpus > sum(size >= need_bytes for size in gpu_memory.sizes_in(self.tags)):
                return "gpus"
        if needs.gpus > self.gpus:
            return "gpus"
        if 0 < self.memory_bytes < needs.memory_bytes:
            return "memory"
        return None

    def covers(self, needs: Resources) -> bool:
        """Return True if a machine with this offer can run a task with these needs."""
        return self.lacks(needs) is None

    def within(self, slots: int) -> Resources:
        """Return what a task with these needs takes on a machine with this many slots."""
        return self._replace(cpus=max(1, slots)) if self.cpus > slots else self

    def shortage(self, needs: Resources) -> Literal["gpus", "memory", "cpus"] | None:
        """Return what these free resources have too little of for a task, or None if it fits."""
        if needs.gpus > self.gpus + ROUNDING:
            return "gpus"
        if needs.memory_bytes > self.memory_bytes:
            return "memory"
        return "cpus" if needs.cpus > self.cpus else None

    def minus(self, needs: Resources) -> Resources:
        """Return what remains of these free resources beside a task."""
        memory_bytes = self.memory_bytes - needs.memory_bytes
        return Resources(self.cpus - needs.cpus, memory_bytes, self.gpus - needs.gpus)

    def plus(self, other: Resources) -> Resources:
        """Return the sum of two amounts in use."""
        memory_bytes = self.memory_bytes + other.memory_bytes
        return Resources(self.cpus + other.cpus, memory_bytes, self.gpus + other.gpus)
