"""Undoes a task's changes to its worker process, so that they don't affect the next task.

A task may change process-wide settings, such as the recursion limit, timers or `sys.stdout`.
Checking all of them takes microseconds, while a trivial task takes only a tenth of a microsecond. A
worker therefore checks about every half millisecond, which means after every task unless the tasks
are very short.

Some changes could alter the next task's result, so they can't wait for the next periodic check. The
functions that make such changes are patched to trigger a check right after the task. If a change
can't be undone, such as closing a standard stream's descriptor, the worker exits.

For example, a task calls `signal.alarm(60)` and returns. The patched function calls `touched`, so
the worker tests `Tidy.due` after the task, and `Tidy.put_right` cancels the alarm.

`PROCESS` is the table of all process-wide settings, which can read, compare and restore each one.
`Prints` is the worker's replacement for the standard streams.
"""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import Any

from grid.api import patches
from grid.api.session.setups import SETUPS
from grid.api.settings.process import PROCESS
from grid.api.settings.standard import Setting
from grid.ipc.phrases import command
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
"""The functions that change a setting and are patched only in workers.

The script's process doesn't need the patches, because it polls these settings at each call to the
`grid` API. A worker needs them, because polling after every task would be too slow.
"""
STARTERS = ("threading.Thread.start", "subprocess.Popen._execute_child")
"""The functions that start threads or programs. `finish` runs after a task that calls one."""


class Tidy:
    """Restores timers, tracing, standard streams and the settings in
    `grid.api.settings.process`.
    """

    def __init__(self, prints: Prints, touched: Callable[[], None]) -> None:
        """Install hooks that call `touched` whenever a task may have changed the process."""
        self._prints = prints
        # Only workers track these three settings. A `Setting` takes a function that reads it, one
        # that restores it, and the names of the functions whose calls mark it as changed. Other
        # settings are sent along with a task's calls, which `_pack_nothing` prevents for these.
        PROCESS.add(
            "timers",
            Setting(_timers, _set_timers, ("signal.alarm", "signal.setitimer"), pack=_pack_nothing),
        )
        # `sampled` means that the setting is read between tasks, and not at every `grid.submit`.
        PROCESS.add("tracing", Setting(_tracing, _set_tracing, pack=_pack_nothing, sampled=True))
        PROCESS.add(
            "descriptors",
            Setting(
                _descriptors, _refuse, ("os.close", "os.dup2", "os.closerange"), pack=_pack_nothing
            ),
        )
        for name in (*POLLED_SETTERS, *STARTERS):
            patches.notify(name, touched)
        PROCESS.touched = touched

    @property
    def due(self) -> bool:
        """True if the process has changed and must be restored."""
        # `installed` is false if a task has replaced `sys.stdout` or `sys.stderr`.
        return not (self._prints.installed and PROCESS.is_unchanged)

    def put_right(self) -> None:
        """Undo the tasks' changes. Raises an exception if a change can't be undone."""
        self._prints.install()
        PROCESS.restore()


def finish(alone: bool) -> None:
    """Wait for the threads that a task has left running, because they may still write or print.

    Python does the same when a program ends. Subprocesses are not waited for, because they may
    never exit.

    `alone` means that the worker has a private copy of the job's files. The files that a task
    writes there are collected when the task ends. A subprocess that is still running may write
    files too late for that, so a warning is printed.
    """
    # Threads that a `grid.setup` function has started (`SETUPS`) are meant to outlast tasks.
    for thread in threading.enumerate():
        if (
            not thread.daemon
            and thread not in (threading.main_thread(), threading.current_thread())
            and thread not in SETUPS.threads
            and not _serves_live_executor(thread)
        ):
            thread.join()
    # `subprocess._active` lists the `Popen` objects that were dropped while their program ran.
    for program in list(getattr(subprocess, "_active", None) or ()) if alone else ():
        if program.poll() is None:
            text = (
                command(*map(os.fsdecode, program.args))
                if isinstance(program.args, list | tuple)
                else program.args
            )
            print(
                "grid: a task ended while its subprocess was still running. "
                f"Files that this subprocess writes from now on are lost: {text}. "
                "To keep them, wait for the subprocess in the task",
                file=sys.stderr,
            )


def _serves_live_executor(thread: threading.Thread) -> bool:
    """Return True if the thread belongs to a live executor, and so would wait for work forever."""
    # This thread manages a process pool of concurrent.futures or of joblib.
    if type(thread).__name__ == "_ExecutorManagerThread":
        return True
    module: Any = sys.modules.get("concurrent.futures.thread")
    if thread not in getattr(module, "_threads_queues", ()):
        return False
    # Collect garbage first, so that an unreachable executor is not mistaken for a live one.
    gc.collect()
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
    """Return the (device, inode) of each standard stream's descriptor, or None if it is closed."""
    file_ids: list[tuple[int, int] | None] = []
    for fd in range(3):
        try:
            status = os.fstat(fd)
        except OSError:
            file_ids.append(None)
        else:
            file_ids.append((status.st_dev, status.st_ino))
    return file_ids


def _refuse(_value: Any) -> None:
    """Stand in for restoring the descriptors, which is impossible. The error ends the worker."""
    raise OSError("a task closed or replaced descriptor 0, 1 or 2")


def _pack_nothing(_value: Any, _base: Any) -> Any:
    return {}
