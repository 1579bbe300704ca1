"""Asks NVIDIA's driver about this machine's GPUs, through its management library NVML."""

from __future__ import annotations

import functools
from typing import Final, NamedTuple

VISIBLE: Final = "CUDA_VISIBLE_DEVICES"
"""The environment variable that lists the GPUs which a process may use, by number or by UUID."""
ORDER: Final = "CUDA_DEVICE_ORDER"
"""The environment variable that says how CUDA numbers the GPUs."""
BY_BUS: Final = "PCI_BUS_ID"
"""The value of `ORDER` with which CUDA numbers the GPUs as NVML and nvidia-smi do."""
BY_SPEED: Final = "FASTEST_FIRST"
"""CUDA's default for `ORDER`."""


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
        uuid, name = pynvml.nvmlDeviceGetUUID(handle), pynvml.nvmlDeviceGetName(handle)
        return Card(uuid, name, memory_bytes)

    try:
        pynvml.nvmlInit()
        try:
            return tuple(map(card, range(pynvml.nvmlDeviceGetCount())))
        finally:
            pynvml.nvmlShutdown()
    except pynvml.NVMLError:
        return None
