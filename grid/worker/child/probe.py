"""Watches a task whose results have differed, for what would differ on honest machines, too.

A profile function sees each call, also of C functions, without changing what the task does. That
makes Python code several times slower, so only disputed tasks are probed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any, Final

from grid.api.verification import CHANCE, CLOCK, MACHINE, PROCESS

_NAMES: Final = {
    CLOCK: "time monotonic perf_counter process_time thread_time clock_gettime times now utcnow today strftime localtime gmtime "
    "ctime asctime getrusage getmtime getctime uuid1",
    PROCESS: "getpid getppid get_ident get_native_id id current_process current_thread",
    MACHINE: "gethostname uname getnode cpu_count sched_getaffinity sysconf getloadavg statvfs getuid getlogin getuser "
    "python_version getaddrinfo connect",
    CHANCE: "urandom getrandom listdir scandir start_new_thread start_joinable_thread fork fork_exec posix_spawn system "
    "mkstemp mkdtemp",
}
SOURCES: Final = {name: flag for flag, names in _NAMES.items() for name in names.split()}
"""Functions, by their bare names: to see too much only spares a liar its quarantine."""
BYSTANDERS: Final = frozenset({"grid", "importlib", "_frozen_importlib", "_frozen_importlib_external", "logging", "copy", "json"})
"""Packages whose own calls don't show in results."""


class Probe:
    """Calls a task's function. `reads`: the flags of what the last call has used."""

    def __init__(self, call: Callable[[Any], Any]) -> None:
        self.reads = 0
        self._call = call

    def __call__(self, item: Any) -> Any:
        self.reads, before = 0, sys.getprofile()
        sys.setprofile(self._see)
        try:
            return self._call(item)
        finally:
            sys.setprofile(before)

    def _see(self, frame: FrameType, event: str, function: Any) -> None:
        caller: FrameType | None = frame
        if event == "c_call":
            name = getattr(function, "__name__", "")
        elif event == "call":
            name, caller = frame.f_code.co_name, frame.f_back
        else:
            return
        flag = SOURCES.get(name.removesuffix("_ns"))
        if flag and caller is not None and str(caller.f_globals.get("__name__")).partition(".")[0] not in BYSTANDERS:
            self.reads |= flag
