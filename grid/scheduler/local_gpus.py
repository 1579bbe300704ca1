"""Gives a job this machine's GPUs if it runs without a real grid.

Under `python job.py` and on a local grid, nobody has offered any GPU, and no other machine will
ever join. Finding the GPUs can take seconds, so that happens only when the job asks for one.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from grid.protocol.resources import GPUS_MAX
from grid.scheduler.scheduler import Scheduler
from grid.worker import gpu_devices
from grid.worker.slots import Slots

NO_GPUS: Final = (
    "no GPU was found here, so the tasks that ask for one run without it; "
    "if there are GPUs, list them in CUDA_VISIBLE_DEVICES"
)


async def offer_local_gpus(scheduler: Scheduler, slots: Slots, tell: Callable[[str], None]) -> None:
    """Offer all GPUs that this process may use. Further calls change nothing.

    From then on, a task that asks for more gets all of them, because it would wait forever. If
    there are none, `tell` gets a note for the user.
    """
    devices = await trio.to_thread.run_sync(gpu_devices.available, abandon_on_cancel=True)
    slots.gpus.devices = (devices or ())[:GPUS_MAX]
    if not devices and scheduler.gpus_max:
        tell(NO_GPUS)
    scheduler.gpus_max = len(slots.gpus.devices)
