"""Defines a machine's report of the resources that it offers, and of the jobs that hold them.

A machine sends its `Occupancy` on request. The report is only shown to users and added up for
`grid.slots()`, and no task is placed by it. Every list and text in it has a limit.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from grid.protocol import codec
from grid.protocol.job import PRIORITY_MAX
from grid.protocol.resources import GPUS_MAX, Resources

HOLDERS_MAX: Final = 32
"""The most jobs in one report. Those that hold the most are listed."""
TAGS_MAX: Final = 128
TEXT_CHARS_MAX: Final = 200
"""The longest tag, name or reason in a report."""

Amount = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Part = Annotated[float, msgspec.Meta(ge=0, le=1 << 36)]
Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
Id = Annotated[bytes, msgspec.Meta(max_length=32)]
Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class DeviceUse(codec.Struct, frozen=True):
    """The use of one GPU by the grid's processes, and by all others on its machine."""

    grid_bytes: Amount = 0
    owner_bytes: Amount = 0
    grid_utilization: Share | None = None
    """The share of time for which it worked for the grid, or None if the driver doesn't say."""
    owner_utilization: Share | None = None


class Device(codec.Struct, frozen=True):
    """One GPU. Its name is "" and its memory is 0 if the machine's driver doesn't tell them."""

    id: Text
    """The device, as CUDA_VISIBLE_DEVICES names it."""
    name: Text = ""
    memory_bytes: Amount = 0
    use: DeviceUse | None = None
    """Its current use, or None if the driver doesn't tell it."""
    withheld_because: Text = ""
    """The reason why some or all jobs don't get it, as words that follow its name, or ""."""

    @property
    def is_full(self) -> bool:
        """True if programs outside the grid compute on it, and hold over half of its memory."""
        owner_bytes = self.use.owner_bytes if self.use else 0
        return bool(self.withheld_because) and 0 < self.memory_bytes < 2 * owner_bytes


class Holder(codec.Struct, frozen=True):
    """A job that has running or queued tasks on the machine."""

    owner: Id
    job: Id
    priority: Annotated[int, msgspec.Meta(ge=-PRIORITY_MAX, le=PRIORITY_MAX)] = 0
    slots: Amount = 0
    memory_bytes: Amount = 0
    gpus: Part = 0.0
    held_s: Part = 0.0
    """The longest time for which one of the job's workers has been busy without a break. It is a
    duration, because the machines' clocks may differ.
    """
    queued: Amount = 0
    """The number of the job's tasks that wait on the machine."""
    awaited_slots: Amount = 0
    """The slots that one of these tasks needs, if the free slots are held back for it, or 0."""


class Load(codec.Struct, frozen=True):
    """The use of a machine's cores and memory by all its programs, and its peer's traffic."""

    cpu: Share
    """The share of time for which the cores were busy."""
    memory_used: Amount
    memory_total: Amount
    sent_bytes_per_s: Amount
    received_bytes_per_s: Amount
    grid_cpu: Share | None = None
    """The part of `cpu` that the peer and its descendants have used."""
    disk_free: Amount | None = None


class Occupancy(codec.Struct, frozen=True):
    """A machine's resources and their holders."""

    slots: Amount = 0
    busy: Amount = 0
    """The number of slots in use."""
    memory_bytes: Amount = 0
    gpus: Annotated[tuple[Device, ...], msgspec.Meta(max_length=GPUS_MAX)] = ()
    tags: Annotated[tuple[Text, ...], msgspec.Meta(max_length=TAGS_MAX)] = ()
    holders: Annotated[tuple[Holder, ...], msgspec.Meta(max_length=HOLDERS_MAX)] = ()
    rests_because: Text = ""
    """The reason why the machine starts no tasks, such as "paused", or "" if it starts them."""
    is_shared: bool = True
    """False if the machine runs only its own jobs."""
    is_whole: bool = True
    """False if the machine may offer more than is listed, because its tags exceed the limits."""
    until_s: codec.Time | None = None
    """The time by which a borrowed machine leaves."""
    load: Load | None = None
    """The current load, or None if the machine doesn't measure it, or has only just begun to."""
    idle_because: Text | None = None
    """The reason why the machine doesn't help with some job, or ""."""
    is_draining: bool | None = None
    """True if the machine starts no tasks because `until_s` is near."""

    @property
    def gpus_busy(self) -> float:
        """The number of GPUs that the holders use."""
        return round(sum((each.gpus for each in self.holders), 0.0), 6)

    @property
    def offer(self) -> Resources:
        """The resources that the machine is known to offer, including those in use."""
        return Resources(self.slots, self.memory_bytes, len(self.gpus), frozenset(self.tags))
