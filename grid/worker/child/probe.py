"""Watches a task whose results have differed, for what would differ on honest machines, too.

A profile function sees each call, also of C functions, without changing what the task does. That
makes Python code several times slower, so only disputed tasks are probed.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from pathlib import PurePath
from types import CodeType, FrameType
from typing import Any, Final

from grid.api.patches import FORWARDER_NAME
from grid.ipc.verification import CHANCE, CLOCK, LOCAL, MACHINE, NUMERIC

_NAMES: Final = {
    CLOCK: "time monotonic perf_counter process_time thread_time clock_gettime times now utcnow today strftime localtime gmtime "
    "ctime asctime getrusage getmtime getctime uuid1",
    MACHINE: "gethostname uname getnode cpu_count sched_getaffinity sysconf getloadavg statvfs getuid getlogin getuser "
    "python_version getaddrinfo connect getpid getppid get_ident get_native_id id current_process current_thread",
    CHANCE: "urandom getrandom listdir scandir start_new_thread start_joinable_thread fork fork_exec posix_spawn system "
    "mkstemp mkdtemp",
    LOCAL: "fromtimestamp timestamp astimezone mktime getlocale setlocale getpwuid platform which",
    NUMERIC: "sin cos tan tanh exp log",
}
SOURCES: Final = {name: flag for flag, names in _NAMES.items() for name in names.split()}
"""Functions, by their bare names: to see too much only spares a liar its quarantine."""
BYSTANDERS: Final = frozenset(
    {
        "grid",
        "importlib",
        "_frozen_importlib",
        "_frozen_importlib_external",
        "logging",
        "copy",
        "json",
    }
)
"""Packages whose own calls don't show in results."""
_TAKE_PATHS: Final = frozenset(
    {"exists", "isfile", "isdir", "getsize", "stat", "is_file", "is_dir", "read_table", "dataset"}
)
"""Functions that look at their first argument, a path, without Python's `open`."""
_VARIABLES: Final = (
    "HOME",
    "USER",
    "LOGNAME",
    "HOSTNAME",
    "PATH",
    "TZ",
    "LANG",
    "TMPDIR",
    "_THREADS",
    "_DEVICES",
)
"""How the names of environment variables end that differ between machines."""
_NOW: Final = frozenset({"now", "utcnow", "today"})
"""Words by which a script has pandas or numpy read the clock, with no call that can be seen."""


class Probe:
    """Calls a task's function. `reads`: the flags of what the last call has used.

    common: the folders that hold the same on all machines, besides those of modules.
    """

    _hooked = False

    def __init__(self, call: Callable[[Any], Any], common: Iterable[str] = ()) -> None:
        self.reads = 0
        self._call = call
        # of the script's functions, as they were
        self._globals: dict[CodeType, tuple[dict[str, Any], object]] = {}
        self._common = tuple(os.path.join(folder, "") for folder in (*common, *sys.path) if folder)
        if not Probe._hooked:  # a hook can't be removed
            Probe._hooked = True
            sys.addaudithook(Probe._audit)

    def __call__(self, item: Any) -> Any:
        self.reads, before = 0, sys.getprofile()
        sys.setprofile(self._see)
        try:
            return self._call(item)
        finally:
            sys.setprofile(before)
            self.reads |= NUMERIC * ("numpy" in sys.modules)  # its operators are no calls
            self.reads |= LOCAL * any(
                _state(code, names) != state for code, (names, state) in self._globals.items()
            )
            self._globals.clear()

    @staticmethod
    def _audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and isinstance(
            probe := getattr(sys.getprofile(), "__self__", None), Probe
        ):
            probe._see_path(arguments[0])

    def _see_path(self, path: object) -> None:
        if isinstance(path, str | bytes | PurePath):
            text = os.fsdecode(path)
            if (
                text.startswith("/")
                and not f"{text}/".startswith(self._common)
                and ".pyc" not in text
            ):
                self.reads |= LOCAL

    def _see_frame(self, frame: FrameType, name: str) -> None:
        code = frame.f_code
        if name in _TAKE_PATHS and code.co_argcount:
            self._see_path(frame.f_locals.get(code.co_varnames[0]))
        # a profiler sees no arguments of C functions
        elif name == FORWARDER_NAME and frame.f_locals["function"] == os.stat:
            self._see_path(next(iter(frame.f_locals["args"]), None))
        elif name == "__getitem__" and frame.f_globals is vars(os):
            self.reads |= LOCAL * str(frame.f_locals.get("key")).endswith(_VARIABLES)
        elif name == "seed" and frame.f_globals.get("__name__") == "random":
            self.reads |= CHANCE * (frame.f_locals.get("a") is None)
        if (
            "/python3." in code.co_filename
            or code.co_name == "<module>"
            or _is_bystander(frame)
            or code in self._globals
        ):
            return
        self._globals[code] = frame.f_globals, _state(code, frame.f_globals)
        self.reads |= CLOCK * (not _NOW.isdisjoint((*code.co_names, *code.co_consts)))

    def _see(self, frame: FrameType, event: str, function: Any) -> None:
        caller: FrameType | None = frame
        if event == "c_call":
            name = getattr(function, "__name__", "")
        elif event == "call":
            name, caller = frame.f_code.co_name, frame.f_back
            self._see_frame(frame, name)
        else:
            return
        flag = SOURCES.get(name.removesuffix("_ns"))
        if flag and caller is not None and not _is_bystander(caller):
            self.reads |= flag


def _is_bystander(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in BYSTANDERS


def _state(code: CodeType, names: dict[str, Any]) -> object:
    """Return what changes when a function sets or fills its globals, which its worker keeps for
    later tasks.
    """
    return [
        (id(value), isinstance(value, list | dict | set) and len(value))
        for value in map(names.get, code.co_names)
    ]
