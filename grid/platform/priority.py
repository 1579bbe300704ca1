"""Lowers the CPU and disk priority of a process, so that the machine's user comes first.

On Linux, a nice value ranks a process only among the others in its scheduling group. Most
distributions make each session such a group, called an *autogroup*, and give all autogroups the
same weight. Every worker has a session of its own, so nice alone would change nothing. The
autogroup has a nice value too, and that is lowered as well.

If the process is in a cgroup with the cpu controller, that cgroup takes the place of the autogroup.
Nice then works against everything else in the cgroup. The cgroup's own weight is not ours to set,
except in the unit that `grid join --service` installs.

Other systems have only POSIX's nice value, which is enough there.
"""

from __future__ import annotations

import functools
import math
import os
from contextlib import suppress
from typing import Final

import psutil

from grid.platform import capacity
from grid.platform.features import optional, read_kernel_file

NICE: Final = 10
"""A process with this nice value gets a tenth of a core that a normal process wants too. At 19 it
would get a seventieth, and a task would hardly advance on a busy machine.
"""
NICE_MAX: Final = 19
NICE_STEP: Final = 1.25
"""Linux divides a weight by this factor for each step of nice."""
SESSIONS_WEIGHT: Final = 0.2
"""The weight of one lowered session for each core, together, as a fraction of a normal session's.

A session's weight is spread over all of its busy threads. With a fixed nice value, the workers of a
large machine would therefore outweigh a user who wants all of its cores.
"""
DISK_LEVEL: Final = 7
"""The lowest level of the normal class of disk priorities. The idle class would let a program that
keeps the disk busy stall a task for seconds at each read.
"""


def lower(pid: int) -> bool:
    """Lower the priority of a process, of its session, and of what it starts from now on.

    A priority is never raised, and the caller's own session is left alone. Return False if the call
    must be repeated: Linux lets ordinary users change one autogroup every 100 ms, machine-wide.
    """
    assert pid > 0, f"{pid} is not the id of another process"
    try:
        if os.getpriority(os.PRIO_PROCESS, pid) < NICE:
            os.setpriority(os.PRIO_PROCESS, pid, NICE)
            if normal_class := optional(psutil, "IOPRIO_CLASS_BE"):
                with suppress(psutil.Error):
                    process = psutil.Process(pid)
                    if process.ionice().ioclass != psutil.IOPRIO_CLASS_IDLE:
                        process.ionice(normal_class, DISK_LEVEL)
        if os.getsid(pid) != os.getsid(0):
            _lower_autogroup(f"/proc/{pid}/autogroup")
    except BlockingIOError:
        return False
    except OSError:
        # The process has ended, or it runs a setuid program.
        pass
    return True


@functools.cache
def _session_nice() -> int:
    # Counting the cores reads the table of mounts, which is too slow to repeat for every worker.
    return min(NICE_MAX, round(math.log(capacity.cpus() / SESSIONS_WEIGHT, NICE_STEP)))


def _lower_autogroup(path: str) -> None:
    # The file reads "/autogroup-25 nice 0". It is empty or missing if there is no autogroup.
    if words := read_kernel_file(path).split():
        nice = _session_nice()
        if int(words[-1]) < nice:
            with open(path, "wb", buffering=0) as file:
                # `file.write` would hide EAGAIN, by returning None.
                os.write(file.fileno(), b"%d" % nice)
