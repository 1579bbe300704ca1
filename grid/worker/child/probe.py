"""Detects whether a task uses inputs that can legitimately differ between machines.

With `--verify`, a task runs on several machines, and different results suggest that one machine is
dishonest. But a task that reads the clock or the host name gives different results on honest
machines too. A disputed task is therefore run again under a `Probe`, which reports the kinds of
such input that the task used.

The probe is a profile function (`sys.setprofile`). It sees every call, including calls of C
functions, without changing the task's behaviour. It makes Python code several times slower, which
is why only disputed tasks are probed.

Each kind of input is one bit: `CLOCK`, `MACHINE` (such as the host name or a process id), `CHANCE`
(randomness, threads or the order of files), `LOCAL` (the machine's files and settings) and
`NUMERIC` (rounding that depends on the processor).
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
    CLOCK: "time monotonic perf_counter process_time thread_time clock_gettime times now utcnow "
    "today strftime localtime gmtime "
    "ctime asctime getrusage getmtime getctime uuid1",
    MACHINE: "gethostname uname getnode cpu_count sched_getaffinity sysconf getloadavg statvfs "
    "getuid getlogin getuser "
    "python_version getaddrinfo connect getpid getppid get_ident get_native_id id "
    "current_process current_thread",
    CHANCE: "urandom getrandom listdir scandir start_new_thread start_joinable_thread fork "
    "fork_exec posix_spawn system "
    "mkstemp mkdtemp",
    LOCAL: "fromtimestamp timestamp astimezone mktime getlocale setlocale getpwuid platform which",
    NUMERIC: "sin cos tan tanh exp log",
}
SOURCES: Final = {name: flag for flag, names in _NAMES.items() for name in names.split()}
"""Maps function names to flags. Each of these functions can return varying results, and its flag
says which kind of input it reads.

Names are compared without their modules, so an unrelated function can match. That does little harm:
at worst, a dishonest machine is excused instead of being excluded from the job.
"""
IGNORED_PACKAGES: Final = frozenset(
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
"""The packages whose internal calls are ignored, because they don't affect a task's result."""
_TAKE_PATHS: Final = frozenset(
    {"exists", "isfile", "isdir", "getsize", "stat", "is_file", "is_dir", "read_table", "dataset"}
)
"""The functions that access the path in their first argument without calling Python's `open`."""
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
"""An environment variable is assumed to differ between machines if its name ends with one of these
strings.
"""
_NOW: Final = frozenset({"now", "utcnow", "today"})
"""Names and strings that make pandas or numpy read the clock. An example is the "now" in
`numpy.datetime64("now")`. The profile function sees no call in these cases, so we look for these
words in the user's code instead.
"""


class Probe:
    """A wrapper around a task's function that records which varying inputs the function uses.

    After each call, `reads` holds the flags of those inputs. `common` lists the folders whose
    contents are the same on all machines. The folders on `sys.path` count as common too.
    """

    _hooked = False

    def __init__(self, call: Callable[[Any], Any], common: Iterable[str] = ()) -> None:
        self.reads = 0
        self._call = call
        # For each user function that was called, this holds the function's globals and their
        # fingerprint (see `_state`) at the first call.
        self._globals: dict[CodeType, tuple[dict[str, Any], object]] = {}
        self._common_folders = tuple(
            os.path.join(folder, "") for folder in (*common, *sys.path) if folder
        )
        # An audit hook can't be removed, so all probes share one.
        if not Probe._hooked:
            Probe._hooked = True
            sys.addaudithook(Probe._audit)

    def __call__(self, item: Any) -> Any:
        self.reads, previous_profiler = 0, sys.getprofile()
        sys.setprofile(self._on_profile_event)
        try:
            return self._call(item)
        finally:
            sys.setprofile(previous_profiler)
            # `NUMERIC` marks arithmetic that can round differently on different processors. The
            # operators of numpy don't appear as calls. If numpy has been imported, we therefore
            # assume that the task used them.
            if "numpy" in sys.modules:
                self.reads |= NUMERIC
            # A task that has changed a global makes later results depend on this worker's history.
            if any(_state(code, names) != state for code, (names, state) in self._globals.items()):
                self.reads |= LOCAL
            self._globals.clear()

    @staticmethod
    def _audit(event: str, arguments: tuple[Any, ...]) -> None:
        # The active probe is the one whose bound method is this thread's profile function.
        if event == "open" and isinstance(
            probe := getattr(sys.getprofile(), "__self__", None), Probe
        ):
            probe._see_path(arguments[0])

    def _see_path(self, path: object) -> None:
        """Set the `LOCAL` flag if `path` is absolute and lies outside the `common` folders.

        The flag means that the task depends on this machine's own files or settings.
        """
        if isinstance(path, str | bytes | PurePath):
            text = os.fsdecode(path)
            if (
                text.startswith("/")
                and not f"{text}/".startswith(self._common_folders)
                and ".pyc" not in text
            ):
                self.reads |= LOCAL

    def _check_frame(self, frame: FrameType, name: str) -> None:
        """Inspect a Python call's arguments, and record the globals of a user's function."""
        code = frame.f_code
        if name in _TAKE_PATHS and code.co_argcount:
            self._see_path(frame.f_locals.get(code.co_varnames[0]))
        # A profile function can't see the arguments of a C function such as `os.stat`. We read them
        # from the frame of the Python wrapper that `grid.api.patches` puts around it.
        elif name == FORWARDER_NAME and frame.f_locals["function"] == os.stat:
            self._see_path(next(iter(frame.f_locals["args"]), None))
        # This is a lookup in `os.environ`.
        elif name == "__getitem__" and frame.f_globals is vars(os):
            if str(frame.f_locals.get("key")).endswith(_VARIABLES):
                self.reads |= LOCAL
        # `random.seed()` without an argument takes its seed from the operating system.
        elif (
            name == "seed"
            and frame.f_globals.get("__name__") == "random"
            and frame.f_locals.get("a") is None
        ):
            self.reads |= CHANCE
        # The rest applies only to the first call of each of the user's own functions. The standard
        # library and installed packages lie below a folder such as "python3.12".
        if (
            "/python3." in code.co_filename
            or code.co_name == "<module>"
            or _is_ignored(frame)
            or code in self._globals
        ):
            return
        self._globals[code] = frame.f_globals, _state(code, frame.f_globals)
        if not _NOW.isdisjoint((*code.co_names, *code.co_consts)):
            self.reads |= CLOCK

    def _on_profile_event(self, frame: FrameType, event: str, function: Any) -> None:
        caller: FrameType | None = frame
        if event == "c_call":
            name = getattr(function, "__name__", "")
        elif event == "call":
            name = frame.f_code.co_name
            caller = frame.f_back
            self._check_frame(frame, name)
        else:
            return
        flag = SOURCES.get(name.removesuffix("_ns"))
        if flag and caller is not None and not _is_ignored(caller):
            self.reads |= flag


def _is_ignored(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] in IGNORED_PACKAGES


def _state(code: CodeType, names: dict[str, Any]) -> object:
    """Return a fingerprint of the globals that a function uses.

    The fingerprint changes if the function rebinds a global or resizes a container. Such changes
    persist in the worker, so a later task's result can depend on which tasks ran there before.
    """
    return [
        (id(value), isinstance(value, list | dict | set) and len(value))
        for value in map(names.get, code.co_names)
    ]
