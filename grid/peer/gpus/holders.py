"""Works out whether the holders of leases use their GPUs, and words the warning if they don't.

A job that computes on the CPU by mistake gives no error, and keeps a GPU from others for hours. A
lease is therefore *watched* until a reading of the driver lists one of its holder's processes. A
holder that is still watched after `UNUSED_S`, or at its end, is warned.

A false warning would teach users to ignore true ones. The watch thus also ends if the driver can't
tell, or lists a process that might be the holder's.
"""

from __future__ import annotations

import glob
import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from grid.platform import nvidia
from grid.platform.features import HAS_PROC
from grid.worker import gpu_devices
from grid.worker.sandbox import visible
from grid.worker.sharing.gpus import Gpus, Lease

UNUSED_S: Final = 120.0
"""The time after which a holder that is still running is warned. Loading data may take a while."""
UNRESERVED_S: Final = 20.0
"""The time after which a watched script without a GPU and without calls is warned."""
CUDA_RUNTIME: Final = re.compile(r"nvidia_cuda_runtime\w*-([0-9]{1,3})\.")

TASK_UNUSED: Final = (
    "warning: a task held a GPU without using it. The usual cause is a device that is chosen at "
    'the top of the script, which has no GPU, as in DEVICE = "cuda" if torch.cuda.is_available() '
    'else "cpu". Choose it inside the task, and check that the package is no CPU build'
)
PROGRAM_UNUSED: Final = (
    "warning: the program held a GPU without using it. The usual causes are a CPU build of its "
    "package, a driver that is too old for that package, or an option that selects the CPU. To "
    "test the GPU, type on its machine: grid doctor --gpu"
)
OTHER_GPU: Final = (
    "warning: the job computes on a GPU that was not assigned to it. Don't change "
    "CUDA_VISIBLE_DEVICES: the job's own GPU is always cuda:0"
)
NOT_RESERVED: Final = (
    "warning: no GPU was reserved for the script, because --gpus applies to its calls, and it has "
    "made none. To give the script itself a GPU, submit it with -d or --resumable"
)
NO_DEVICE: Final = (
    "warning: the job got a GPU on a machine that offers one, but has no GPU device, so it can "
    "only have used the CPU. To see why, type there: grid doctor --gpu"
)


class Holder(NamedTuple):
    """A process of a job that has a lease."""

    lease: Lease
    pid: int
    is_busy: bool
    is_program: bool
    """True for a script or a command, and False for a worker that runs Python functions."""


def unused_warning(is_program: bool, sites: Iterable[str] = ()) -> str:
    """Return the warning for a holder whose lease is still watched. `sites` has its packages."""
    if lacks_devices():
        return NO_DEVICE
    # The libraries of a later minor version still work with the driver.
    if (driver := nvidia.newest_cuda()) and (needed := _cuda_in(sites)) > driver[0]:
        return (
            f"warning: the job held a GPU without using it. Its packages are built for CUDA "
            f"{needed}, but the driver there supports only up to {driver[0]}.{driver[1]}. "
            f"Install builds for CUDA {driver[0]}, or update the driver"
        )
    return PROGRAM_UNUSED if is_program else TASK_UNUSED


def _cuda_in(sites: Iterable[str]) -> int:
    """Return the major version of CUDA that packages from PyPI bring with them, or 0."""
    names = (name for site in sites for name in glob.glob("*.dist-info", root_dir=site))
    return max((int(match[1]) for match in map(CUDA_RUNTIME.match, names) if match), default=0)


def lacks_devices() -> bool:
    """Return True if no process can be using a GPU here, whatever the machine offers."""
    has_driver = nvidia.cards() is not None
    return HAS_PROC and not (has_driver or visible.matching(visible.GPU_DEVICES))


@dataclass
class Reading:
    """One reading of the driver, with what is known about the processes in it."""

    gpus: Gpus
    cards: Sequence[nvidia.Card]
    """All GPUs and partitions of the machine, whether or not they are offered."""
    lineages: Mapping[int, Sequence[int]]
    """Each listed process with its ancestors, except those whose ids aren't valid here."""
    foreign: Collection[int]
    holders: Sequence[Holder]
    sites_of: Callable[[Lease], Iterable[str]] = lambda lease: ()
    """Returns the folders of the packages of a lease's job."""

    def follow(self, now_s: float) -> None:
        """Record in each lease what its holder uses, and any warning that is due."""
        holder_pids = {holder.pid for holder in self.holders}
        attributed = {pid for pid, line in self.lineages.items() if holder_pids.intersection(line)}
        for holder in self.holders:
            lease = holder.lease
            pids = {pid for pid in attributed if holder.pid in self.lineages[pid]}
            uses = [self._use(device, pids, attributed) for device in lease.devices]
            lease.used_bytes = max(use or 0 for use in uses)
            used = (each for each, use in zip(lease.devices, uses, strict=True) if use is not None)
            lease.utilization = max(map(self._utilization, used), default=0.0)
            lease.is_watched &= all(use is None for use in uses)
            if not (lease.is_watched and holder.is_busy):
                continue
            lease.watched_since_s = min(lease.watched_since_s, now_s)
            if any(pids.intersection(card.processes or ()) for card in self.cards):
                lease.warning = OTHER_GPU
            elif now_s > lease.watched_since_s + UNUSED_S:
                lease.warning = unused_warning(holder.is_program, self.sites_of(lease))
            lease.is_watched = not lease.warning

    def _utilization(self, device: str) -> float:
        condition = self.gpus.conditions.get(device)
        use = condition.report.use if condition else None
        return (use.grid_utilization if use else None) or 0.0

    def _use(self, device: str, pids: set[int], attributed: set[int]) -> int | None:
        """Return the memory that `pids` may be using on a device, or None if they surely use none.

        The grid's memory that is attributed to no holder is divided among the device's leases.
        """
        card = gpu_devices.card_of(device)
        condition = self.gpus.conditions.get(device)
        if card is None or condition is None or condition.report.use is None:
            return 0
        sizes = card.processes or {}
        suspects = {pid for pid in sizes if pid not in attributed and pid not in self.foreign}
        if card.processes is not None and not suspects and pids.isdisjoint(sizes):
            return None
        other_bytes = condition.report.use.grid_bytes - sum(sizes.get(pid, 0) for pid in attributed)
        sharers = sum(device in holder.lease.devices for holder in self.holders)
        return sum(sizes.get(pid, 0) for pid in pids) + max(0, other_bytes) // sharers
