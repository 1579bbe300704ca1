"""Queries the GPUs through NVIDIA's library NVML, and has the driver create their device files."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Container, Mapping
from typing import Any, Final, NamedTuple, TypeVar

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
ANSWER_S_MAX: Final = 10.0
"""The time limit for one reading. The first can take seconds, while the driver wakes the GPUs."""
SAMPLES_S: Final = 5.0
"""A reading includes the driver's samples of each process's activity from this much time."""
HOST_PID_NAMESPACE: Final = "pid:[4026531836]"
"""The name of Linux's initial PID namespace, whose number is a constant of the kernel."""
WSL_DEVICE: Final = "/dev/dxg"
"""Under WSL2, the GPUs belong to Windows, and are reached through this device."""

T = TypeVar("T")


class Card(NamedTuple):
    """One GPU or MIG partition, as NVML describes it. None means that the driver doesn't say."""

    uuid: str
    name: str = ""
    memory_bytes: int = 0
    """Zero if the driver doesn't say, as for a GPU that shares the machine's memory."""
    is_lost: bool = False
    """True if no process can compute on it, as after it has fallen off the bus."""
    is_exclusive: bool = False
    """True if only one process at a time can compute on it."""
    partitions: tuple[Card, ...] = ()
    used_bytes: int = 0
    utilization: float | None = None
    """The share of the last second or so in which it was working."""
    processes: Mapping[int, int] | None = None
    """The memory of each process that can compute on it."""
    activity: Mapping[int, float] | None = None
    """The highest recent utilization by each process that has had any."""
    drawing: Container[int] = ()
    """The processes that also draw. Many programs of a desktop could compute, but never do."""


class _Reading(threading.Thread):
    """One query of all GPUs.

    A call of NVML can't be interrupted, and may never return if a GPU has failed. The thread is
    therefore a daemon, and no further one starts until it has ended.
    """

    def __init__(self) -> None:
        super().__init__(name="NVML", daemon=True)
        self.cards: tuple[Card, ...] | None = None
        self.deadline_s = time.monotonic() + ANSWER_S_MAX

    def run(self) -> None:
        with contextlib.suppress(ImportError):
            import pynvml

            with contextlib.suppress(pynvml.NVMLError):
                self.cards = _query_all(pynvml)


_lock = threading.Lock()
_reading: _Reading | None = None
_latest: tuple[Card, ...] | None = None
_newest_cuda: tuple[int, int] | None = None


def read() -> tuple[Card, ...] | None:
    """Return the GPUs in the order of their PCI addresses, or None if NVML doesn't list them.

    This function blocks for at most `ANSWER_S_MAX`, and not at all while the driver hangs.
    """
    global _reading, _latest
    with _lock:
        if _reading is None or not _reading.is_alive():
            _reading = _Reading()
            _reading.start()
        _reading.join(max(0.0, _reading.deadline_s - time.monotonic()))
        _latest = _latest if _reading.cards is None else _reading.cards
        return _reading.cards


def cards() -> tuple[Card, ...] | None:
    """Return the last successful result of `read`, without asking the driver."""
    return _latest


def newest_cuda() -> tuple[int, int] | None:
    """Return the newest version of CUDA that the driver supports, if a `read` has told it."""
    return _newest_cuda


def shares_process_ids() -> bool:
    """Return True if the driver's process ids are sure to be those of this process's system.

    In a container the driver may give the host's ids, and under WSL2 those of Windows.
    """
    with contextlib.suppress(OSError):
        is_host = os.readlink("/proc/self/ns/pid") == HOST_PID_NAMESPACE
        return is_host and not os.path.exists(WSL_DEVICE)
    return False


def _query_all(nvml: Any) -> tuple[Card, ...]:
    # NVML stays initialized, because the driver may otherwise have to wake the GPUs each time.
    if _latest is None:
        nvml.nvmlInit()
    global _newest_cuda
    if version := _optional(nvml, nvml.nvmlSystemGetCudaDriverVersion):
        _newest_cuda = version // 1000, version % 1000 // 10
    found = []
    # The count includes the GPUs that are lost, and those that this process may not use.
    for index in range(nvml.nvmlDeviceGetCount()):
        try:
            handle = nvml.nvmlDeviceGetHandleByIndex(index)
            found.append(_with_partitions(nvml, handle, _query(nvml, handle)))
        except nvml.NVMLError:
            found.append(Card("", is_lost=True))
    return tuple(found)


def _optional(nvml: Any, function: Callable[..., T], *arguments: object) -> T | None:
    """Make a query that some GPUs or drivers can't answer. Raises NVMLError if the GPU is lost."""
    try:
        return function(*arguments)
    except nvml.NVMLError_GpuIsLost:
        raise
    # Not every failure is an NVMLError. pynvml has another class for a function that an old driver
    # lacks, and raises UnicodeDecodeError for the names that some drivers give under WSL2.
    except Exception:
        return None


def _query(nvml: Any, handle: object) -> Card:
    memory = _optional(nvml, nvml.nvmlDeviceGetMemoryInfo, handle)
    mode = _optional(nvml, nvml.nvmlDeviceGetComputeMode, handle)
    rates = _optional(nvml, nvml.nvmlDeviceGetUtilizationRates, handle)
    processes = _optional(nvml, _processes, nvml, handle)
    drawing = _optional(nvml, nvml.nvmlDeviceGetGraphicsRunningProcesses, handle)
    return Card(
        uuid=nvml.nvmlDeviceGetUUID(handle),
        name=_optional(nvml, nvml.nvmlDeviceGetName, handle) or "",
        memory_bytes=memory.total if memory else 0,
        is_lost=mode == nvml.NVML_COMPUTEMODE_PROHIBITED,
        is_exclusive=mode == nvml.NVML_COMPUTEMODE_EXCLUSIVE_PROCESS,
        used_bytes=memory.used if memory else 0,
        utilization=min(1.0, rates.gpu / 100) if rates else None,
        processes=processes,
        activity=_optional(nvml, _activity, nvml, handle) if processes else None,
        drawing={process.pid for process in drawing or ()},
    )


def _with_partitions(nvml: Any, handle: object, card: Card) -> Card:
    current_mode, _pending_mode = _optional(nvml, nvml.nvmlDeviceGetMigMode, handle) or (0, 0)
    if current_mode != nvml.NVML_DEVICE_MIG_ENABLE:
        return card
    # The indices of the partitions may have gaps.
    handles = [
        _optional(nvml, nvml.nvmlDeviceGetMigDeviceHandleByIndex, handle, index)
        for index in range(nvml.nvmlDeviceGetMaxMigDeviceCount(handle))
    ]
    partitions = tuple(_query(nvml, each) for each in handles if each)
    return card._replace(partitions=partitions, is_lost=not partitions)


def _processes(nvml: Any, handle: object) -> dict[int, int] | None:
    listed = nvml.nvmlDeviceGetComputeRunningProcesses(handle)
    # Under WSL2, the list may be empty although processes are computing.
    if not listed and os.path.exists(WSL_DEVICE):
        return None
    return {process.pid: process.usedGpuMemory or 0 for process in listed}


def _activity(nvml: Any, handle: object) -> dict[int, float]:
    since_us = int((time.time() - SAMPLES_S) * 1e6)
    activity: dict[int, float] = {}
    # NVML reports the absence of samples as an error.
    with contextlib.suppress(nvml.NVMLError_NotFound):
        for sample in nvml.nvmlDeviceGetProcessUtilization(handle, since_us):
            if sample.smUtil:
                activity[sample.pid] = max(activity.get(sample.pid, 0.0), sample.smUtil / 100)
    return activity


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
