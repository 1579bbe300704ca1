"""Queries the GPUs through NVIDIA's library NVML, and has the driver create their device files."""

from __future__ import annotations

import contextlib
import functools
import os
import subprocess
import sys
from typing import Final, NamedTuple

VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
"""The environment variable that lists the GPUs which a process may use, by number or by UUID."""
ORDER: Final = "CUDA_DEVICE_ORDER"
"""The environment variable that says how CUDA numbers the GPUs."""
BY_BUS: Final = "PCI_BUS_ID"
"""The value of `ORDER` with which CUDA numbers the GPUs as NVML and nvidia-smi do."""
BY_SPEED: Final = "FASTEST_FIRST"
"""CUDA's default for `ORDER`."""
DEVICE_FILES = ("/dev/nvidiactl", "/dev/nvidia-uvm")
"""The devices that every CUDA program opens, besides that of its GPU."""
CREATORS: Final = (
    ("nvidia-modprobe", "-u", "-c=0"),
    (sys.executable, "-I", "-S", "-c", "import ctypes; ctypes.CDLL('libcuda.so.1').cuInit(0)"),
)
"""The commands that create missing devices. The first is the driver's setuid helper, which loads
the module nvidia-uvm. The second starts CUDA, which creates whatever else it needs, and which
needs no helper if it runs as root.
"""
CREATE_S_MAX: Final = 20.0
"""The time limit for each of those commands. Waking a large machine's GPUs takes some seconds."""


class Card(NamedTuple):
    """One GPU, as NVML describes it."""

    uuid: str
    name: str
    memory_bytes: int
    """Zero if the driver doesn't say, as for a GPU that shares the machine's memory."""


@functools.cache
def cards() -> tuple[Card, ...] | None:
    """Return the GPUs in the order of their PCI addresses, or None if NVML can't list them.

    The first call can take seconds, because the driver may have to wake the GPUs.
    """
    try:
        import pynvml
    except ImportError:
        return None

    def card(index: int) -> Card:
        handle = pynvml.nvmlDeviceGetHandleByIndex(index)
        try:
            memory_bytes = int(pynvml.nvmlDeviceGetMemoryInfo(handle).total)
        except pynvml.NVMLError:
            memory_bytes = 0
        uuid = pynvml.nvmlDeviceGetUUID(handle)
        name = pynvml.nvmlDeviceGetName(handle)
        return Card(uuid, name, memory_bytes)

    try:
        pynvml.nvmlInit()
        try:
            return tuple(map(card, range(pynvml.nvmlDeviceGetCount())))
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError:
        return None


def create_devices() -> None:
    """Have the driver create the files in /dev that CUDA needs, if they are missing.

    On many machines they appear only when CUDA is first used after a boot. A sandboxed process
    can't make that happen, because it may not run setuid programs, and its /dev is fixed at its
    start. Failures are ignored, because the machine's GPUs may be of another make.
    """
    for command in CREATORS:
        if all(map(os.path.exists, DEVICE_FILES)):
            return
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            subprocess.run(
                command,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=CREATE_S_MAX,
                check=False,
            )
