"""Puts a worker's process right after a task that has changed it, for the next task.

Reading all settings takes microseconds, and a trivial task takes a tenth of one. So a worker looks
about every half millisecond, which means after every task unless its tasks are very short. It also
looks right after a task that has called a patched setter. Setters are patched if a leaked change
could alter the next task's result. What can't be undone, such as a closed descriptor, ends the
worker.
"""

from __future__ import annotations

import gc
import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

from grid.api import patches
from grid.api.settings.process import PROCESS
from grid.api.settings.standard import Setting
from grid.worker.child.prints import Prints

TIMERS = (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF)
POLLED_SETTERS = (
    "sys.setrecursionlimit",
    "sys.set_int_max_str_digits",
    "decimal.getcontext",
    "decimal.setcontext",
    "socket.setdefaulttimeout",
    "_csv.field_size_limit",
    "_csv.register_dialect",
    "_csv.unregister_dialect",
    "warnings.simplefilter",
    "warnings.filterwarnings",
    "warnings.resetwarnings",
)
"""These change settings that a script's process polls at each call. A worker can't afford to."""
STARTERS = ("threading.Thread.start", "subprocess.Popen._execute_child")
"""After a task that calls one of these, `finish` looks for what is still running."""


class Tidy:
    """What a task may change in its process: `grid.api.settings.process`, timers, streams."""

    def __init__(self, prints: Prints, touched: Callable[[], None]) -> None:
        """`touched` is called whenever a task may have left something to put right."""
        self._prints = prints
        prints.touched = touched
        PROCESS.add(
            "timers",
            Setting(_timers, _set_timers, ("signal.alarm", "signal.setitimer"), pack=_nothing),
        )
        PROCESS.add("tracing", Setting(_tracing, _set_tracing, pack=_nothing, sampled=True))
        PROCESS.add(
            "descriptors",
            Setting(_descriptors, _refuse, ("os.close", "os.dup2", "os.closerange"), pack=_nothing),
        )
        for name in (*POLLED_SETTERS, *STARTERS):
            patches.notify(name, touched)
        PROCESS.touched = touched

    @property
    def due(self) -> bool:
        """Whether there is something to put right."""
        return not (self._prints.installed and PROCESS.right)

    def put_right(self) -> None:
        """Undo what tasks have changed. Raises what can't be undone."""
        self._prints.install()
        PROCESS.put_right()


def finish(alone: bool) -> None:
    """Wait for the threads that a task has left running, as Python does at its end: they may write
    files, or print.

    `alone`: nobody will see what a program writes that the task has left running, which may never
    end: it is told.
    """
    for thread in threading.enumerate():
        if (
            not thread.daemon
            and thread not in (threading.main_thread(), threading.current_thread())
            and not _is_kept(thread)
        ):
            thread.join()
    for program in list(getattr(subprocess, "_active", None) or ()) if alone else ():
        if program.poll() is None:
            text = (
                shlex.join(map(os.fsdecode, program.args))
                if isinstance(program.args, list | tuple)
                else program.args
            )
            print(
                f"grid: a task ended before what it started, whose files are lost from now on: {text}",
                file=sys.stderr,
            )


def _is_kept(thread: threading.Thread) -> bool:
    """Whether the thread belongs to a pool that is still there: it waits for more work."""
    # of a pool of processes: Python's own, or joblib's
    if type(thread).__name__ == "_ExecutorManagerThread":
        return True
    module: Any = sys.modules.get("concurrent.futures.thread")
    if thread not in getattr(module, "_threads_queues", ()):
        return False
    gc.collect()  # else a pool that nobody has any more may seem to be there
    return any(
        type(pool) is module.ThreadPoolExecutor and thread in pool._threads
        for pool in gc.get_objects()
    )


def _timers() -> tuple[tuple[float, float], ...]:
    return tuple(map(signal.getitimer, TIMERS))


def _set_timers(value: tuple[tuple[float, float], ...]) -> None:
    for timer, times in zip(TIMERS, value, strict=True):
        signal.setitimer(timer, *times)


def _tracing() -> tuple[Any, Any]:
    return sys.gettrace(), sys.getprofile()


def _set_tracing(value: tuple[Any, Any]) -> None:
    sys.settrace(value[0])
    sys.setprofile(value[1])


def _descriptors() -> list[tuple[int, int] | None]:
    """What the standard streams' descriptors lead to."""
    found: list[tuple[int, int] | None] = []
    for fd in range(3):
        try:
            status = os.fstat(fd)
        except OSError:
            found.append(None)
        else:
            found.append((status.st_dev, status.st_ino))
    return found


def _refuse(_value: Any) -> None:
    raise OSError("a task closed or replaced descriptor 0, 1 or 2")


def _nothing(_value: Any, _base: Any) -> Any:
    return {}
