"""The settings of the operating system and of Python: how each is read, applied and sent.

Where machines differ (PATH, a folder of the job), only what was added is sent.
"""

from __future__ import annotations

import _csv
import _locale
import contextlib
import decimal
import functools
import gc
import logging
import os
import pickle
import re
import resource
import signal
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

from grid.api.pickling import paths
from grid.api.pickling.pickler import cloud_dumps
from grid.api.settings.loggers import apply_logging, pack_logging, read_logging
from grid.platform import processes

Pack = Callable[[Any, Any], Any]


def _unchanged(value: Any, _base: Any) -> Any:
    return value


class Setting(NamedTuple):
    """One kind of setting."""

    read: Callable[[], Any]
    apply: Callable[[Any], Any]
    setters: tuple[str, ...] = ()
    """The functions that change it, as "module.name". They are patched to report their calls."""
    pack: Pack = _unchanged
    unpack: Pack = _unchanged
    """Make what travels and back, from the value and the same setting of a fresh process."""
    inherited: bool = False
    """A process has it from the one that starts it."""
    contextual: bool = False
    """It lies in a context variable, so it is read again when one has changed."""
    polled: bool = False
    """`glance` notices its changes, so a script's process doesn't patch its setters."""
    sampled: bool = False
    """It is too slow to read at each submit. It is read at each new stage, and between a worker's
    tasks.
    """


def polled_values() -> tuple[Any, ...]:
    """Return values of which one changes whenever a polled setting does, except for `decimal`.

    This runs at each submit, so it uses only lookups and C functions that make no system call.
    Lists and dictionaries are the live ones: copy them to compare them later.
    """
    return (
        sys.path,
        sys.argv,
        sys.getrecursionlimit(),
        sys.get_int_max_str_digits(),
        _TIME["tzname"],
        _TIME["timezone"],
        gc.isenabled(),
        gc.get_threshold(),
        socket.getdefaulttimeout(),
        _field_size_limit(),
        _DIALECTS,
        warnings.filters,
        _LOGGING["_nameToLevel"],
        _LOGGING["_logRecordFactory"],
        _LOGGING["_warnings_showwarning"],
    )


# the grid's own copy of this module has the values of when it was made
_TIME = vars(sys.modules["time"])
_LOGGING = vars(logging)
_DIALECTS = vars(_csv)["_dialects"]
_field_size_limit = _csv.field_size_limit  # a worker patches it


# ---- how single settings are read, applied and sent ----------------------------------------------

PER_MACHINE_VARIABLES = frozenset(
    {"PATH", "HOME", "USER", "LOGNAME", "SHELL", "TMPDIR", "LD_LIBRARY_PATH"}
)
"""Variables that each machine has its own of: what a script adds to one is added to the other's."""


Environment = dict[bytes, bytes]


def started_with() -> Environment:
    """Return the variables that this process was started with, without language and time zone."""
    pairs = processes.initial_environment().items()
    return {name: text for name, text in pairs if not name.startswith((b"LANG", b"LC_", b"TZ"))}


def _read_environment() -> Environment:
    """The variables; as bytes, for it takes a microsecond to decode each."""
    return dict(getattr(os.environ, "_data", None) or os.environb)


def _apply_environment(value: Environment) -> None:
    now = _read_environment()
    for name in now:
        if name not in value:
            del os.environb[name]
    os.environb.update({name: text for name, text in value.items() if now.get(name) != text})


def _pack_environment(value: Environment, base: Environment) -> Any:
    packed: dict[str, Any] = {}
    for key in sorted({**base, **value}):
        if value.get(key) != base.get(key):
            name, text, known = (
                os.fsdecode(key),
                os.fsdecode(value.get(key, b"")),
                os.fsdecode(base.get(key, b"")),
            )
            pieces = text.split(known) if known and name in PER_MACHINE_VARIABLES else [text]
            parts = [
                [paths.portable(part) for part in re.split(f"({os.pathsep})", piece)]
                for piece in pieces
            ]
            # see `set_sealed`
            parts = [
                ["".join(each)] if all(type(part) is str for part in each) else each
                for each in parts
            ]
            packed[name] = parts if key in value else None
    return packed


def _unpack_environment(packed: dict[str, Any], base: Environment) -> Environment:
    value = dict(base)
    for name, pieces in packed.items():
        key = os.fsencode(name)
        if pieces is None:
            value.pop(key, None)
        else:
            value[key] = os.fsencode(os.fsdecode(base.get(key, b"")).join(map("".join, pieces)))
    return value


def _time_zone() -> tuple[tuple[str, str], int]:
    return _TIME["tzname"], _TIME["timezone"]


def _read_folder() -> str | None:
    try:
        return os.getcwd()
    except OSError:  # it was removed
        return None


def _apply_folder(path: str | None) -> None:
    if path is not None:
        # below the job's own folders: the script may have made it
        if paths.portable(path) is not path:
            os.makedirs(path, exist_ok=True)
        os.chdir(path)


def _pack_path(value: list[str], base: list[str]) -> Any:
    """None stands for all that a fresh process has."""
    packed: list[Any] = []
    for entry in value:
        if entry not in base:
            packed.append(paths.portable(entry))
        elif None not in packed:
            packed.append(None)
    return packed


def _unpack_path(packed: list[str | None], base: list[str]) -> list[str]:
    return [entry for part in packed for entry in (base if part is None else [part])]


def _apply_arguments(value: list[str]) -> None:
    sys.argv[:] = value


def _apply_path(value: list[str]) -> None:
    sys.path[:] = value


getcontext = decimal.getcontext  # a worker patches it (grid/worker/child/tidy.py)


class _Decimal:
    """A copy of a decimal context, equal to another whatever signals were raised under them."""

    __slots__ = ("context", "prec", "rounding", "traps")

    def __init__(self, context: decimal.Context) -> None:
        self.context = context.copy()
        self.context.clear_flags()
        self.prec, self.rounding, self.traps = (
            self.context.prec,
            self.context.rounding,
            self.context.traps,
        )

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Decimal) and repr(other.context) == repr(self.context)

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> Any:
        return _Decimal, (self.context,)

    def is_current(self, now: decimal.Context) -> bool:
        """Whether what scripts change of a context is still like it."""
        return now.prec == self.prec and now.rounding == self.rounding and now.traps == self.traps


def _apply_levels(value: dict[str, int]) -> None:
    for name, level in value.items():
        logging.addLevelName(level, name)


def _apply_filters(value: list[Any]) -> None:
    warnings.filters[:] = value  # type: ignore[index]
    with warnings.catch_warnings():
        pass  # which makes Python look at the list anew


def _pack_filters(value: list[Any], _base: Any) -> list[Any]:
    """Pickle those apart whose category has to be imported."""
    return [
        entry if entry[2].__module__ == "builtins" else _PickledSeparately(entry) for entry in value
    ]


class _PickledSeparately:
    """Is loaded as the pickle of its value."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> tuple[Any, ...]:
        return bytes, (cloud_dumps(self._value),)


def _unpack_filters(packed: list[Any], _base: Any) -> list[Any]:
    filters = []
    for entry in packed:
        # no task gives a warning whose category it can't import
        with contextlib.suppress(ImportError, AttributeError):
            filters.append(pickle.loads(entry) if isinstance(entry, bytes) else entry)
    return filters


SIGNALS = tuple(
    number for number in range(1, signal.NSIG) if number not in (signal.SIGKILL, signal.SIGSTOP)
)
SIGNALS_SENT = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR1, signal.SIGUSR2)
"""Signals that tasks send to themselves. Handlers of others stay with the script."""


def _read_signals() -> dict[int, Any]:
    return {number: signal.getsignal(number) for number in SIGNALS}


class Handler:
    """The script's signal handler in a task. It is loaded when called, with the task's classes."""

    def __init__(self, handler: Callable[..., Any] | None, data: bytes = b"") -> None:
        self._handler, self._data = handler, data

    def __reduce__(self) -> tuple[Any, ...]:
        return Handler, (None, self._data or cloud_dumps(self._handler))

    def __call__(self, number: int, frame: Any) -> Any:
        return pickle.loads(self._data)(number, frame)


def _pack_signals(value: dict[int, Any], base: dict[int, Any]) -> dict[int, Any]:
    found = _pack_changed({number: value[number] for number in SIGNALS_SENT}, base)
    return {
        number: Handler(part) if getattr(part, "__module__", "") == "__main__" else part
        for number, part in found.items()
    }


def _apply_signals(value: dict[int, Any]) -> None:
    for number, handler in value.items():
        if handler is not None and signal.getsignal(number) != handler:
            signal.signal(number, handler)


LIMITS = tuple(
    sorted({value for name, value in vars(resource).items() if name.startswith("RLIMIT_")})
)


def _read_limits() -> dict[int, tuple[int, int]]:
    return {number: resource.getrlimit(number) for number in LIMITS}


def _apply_limits(value: dict[int, tuple[int, int]]) -> None:
    for number, limit in value.items():
        if resource.getrlimit(number) != limit:
            resource.setrlimit(number, limit)


def _unpack_limits(
    packed: dict[int, tuple[int, int]], base: dict[int, tuple[int, int]]
) -> dict[int, tuple[int, int]]:
    """Within what the machine allows; no hard limit goes down, for it would stay down."""
    found = dict(base)
    for number, (soft, _) in packed.items():
        hard = base[number][1] if number in base else soft
        known = soft if hard == resource.RLIM_INFINITY or 0 <= soft <= hard else hard
        found[number] = known, hard
    return found


def _pack_changed(value: dict[Any, Any], base: dict[Any, Any]) -> Any:
    return {key: part for key, part in value.items() if key not in base or base[key] != part}


def _unpack_changed(packed: dict[Any, Any], base: dict[Any, Any]) -> Any:
    return {**base, **packed}


def _apply_collector(value: tuple[bool, tuple[int, int, int]]) -> None:
    (gc.enable if value[0] else gc.disable)()
    gc.set_threshold(*value[1])


def _read_stack_size(size: Callable[[int], int] = threading.stack_size) -> int:
    """What new threads get. To ask for it sets it, too."""
    now = size(0)
    size(now)
    return now


CSV_BUILT_IN = frozenset({"excel", "excel-tab", "unix"})
"""Dialects that the csv module registers itself."""
CSV_FORMAT = (
    "delimiter",
    "doublequote",
    "escapechar",
    "lineterminator",
    "quotechar",
    "quoting",
    "skipinitialspace",
    "strict",
)


def _read_dialects() -> dict[str, dict[str, Any]]:
    names = sorted(set(_csv.list_dialects()) - CSV_BUILT_IN)
    return {
        name: {part: getattr(_csv.get_dialect(name), part) for part in CSV_FORMAT} for name in names
    }


def _apply_dialects(value: dict[str, dict[str, Any]]) -> None:
    for name in _read_dialects():
        if name not in value:
            _csv.unregister_dialect(name)
    for name, parts in value.items():
        _csv.register_dialect(name, **parts)


# ---- the table -----------------------------------------------------------------------------------

SYSTEM_SETTINGS: dict[str, Setting] = {
    "environment": Setting(
        _read_environment,
        _apply_environment,
        ("os.putenv", "os.unsetenv"),
        pack=_pack_environment,
        unpack=_unpack_environment,
    ),
    "time zone": Setting(_time_zone, lambda _: time.tzset(), polled=True),
    "locale": Setting(
        functools.partial(_locale.setlocale, _locale.LC_ALL, None),
        functools.partial(_locale.setlocale, _locale.LC_ALL),
        ("_locale.setlocale",),
    ),
    "folder": Setting(
        _read_folder,
        _apply_folder,
        ("os.chdir", "os.fchdir"),
        pack=lambda value, _: paths.portable(value),
        inherited=True,
    ),
    "path": Setting(
        lambda: list(sys.path),
        _apply_path,
        pack=_pack_path,
        unpack=_unpack_path,
        inherited=True,
        polled=True,
    ),
    "arguments": Setting(
        lambda: list(sys.argv),
        _apply_arguments,
        pack=lambda value, _: list(map(paths.portable, value)),
        polled=True,
    ),
    "umask": Setting(processes.umask, os.umask, ("os.umask",), inherited=True),
    "limits": Setting(
        _read_limits,
        _apply_limits,
        ("resource.setrlimit",),
        pack=_pack_changed,
        unpack=_unpack_limits,
        inherited=True,
    ),
    "priority": Setting(
        lambda: os.getpriority(os.PRIO_PROCESS, 0),
        lambda value: os.setpriority(os.PRIO_PROCESS, 0, value),
        inherited=True,
        sampled=True,
    ),
    "signals": Setting(
        _read_signals,
        _apply_signals,
        ("_signal.signal",),
        pack=_pack_signals,
        unpack=_unpack_changed,
    ),
}
"""What the operating system keeps for a process."""

PYTHON_SETTINGS: dict[str, Setting] = {
    "recursion limit": Setting(sys.getrecursionlimit, sys.setrecursionlimit, polled=True),
    "stack size": Setting(_read_stack_size, threading.stack_size, ("threading.stack_size",)),
    "digits": Setting(sys.get_int_max_str_digits, sys.set_int_max_str_digits, polled=True),
    "collector": Setting(
        lambda: (gc.isenabled(), gc.get_threshold()), _apply_collector, polled=True
    ),
    "decimal": Setting(
        lambda: _Decimal(getcontext()),
        lambda value: decimal.setcontext(value.context.copy()),
        polled=True,
    ),
    "socket timeout": Setting(socket.getdefaulttimeout, socket.setdefaulttimeout, polled=True),
    "csv field size": Setting(_field_size_limit, _field_size_limit, polled=True),
    "csv dialects": Setting(_read_dialects, _apply_dialects, polled=True),
    "warnings": Setting(
        lambda: list(warnings.filters),
        _apply_filters,
        pack=_pack_filters,
        unpack=_unpack_filters,
        polled=True,
    ),
    "names of levels": Setting(logging.getLevelNamesMapping, _apply_levels, polled=True),
    "log records": Setting(logging.getLogRecordFactory, logging.setLogRecordFactory, polled=True),
    "logging": Setting(
        read_logging,
        apply_logging,
        (
            "logging.Manager._clear_cache",
            "logging.Logger.addHandler",
            "logging.Logger.removeHandler",
            "logging.Filterer.addFilter",
            "logging.Filterer.removeFilter",
        ),
        pack=pack_logging,
    ),
}
"""What Python keeps."""
