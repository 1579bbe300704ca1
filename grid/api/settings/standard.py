"""Defines how each setting of the operating system and of Python is read, sent and applied.

A setting is process-wide state that a script may change and that its tasks rely on, such as the
environment variables or the recursion limit. `process.py` uses the two tables at the end of this
file to give workers the same settings as the script.

Some values, such as PATH and `sys.path`, differ between machines from the start. Only the script's
additions to them are sent, and a worker combines those with its own baseline. The baseline is the
value that the setting has in a fresh process of the job.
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
from collections.abc import Callable, Container
from typing import Any, NamedTuple, TypeAlias

from grid.api.call_types import Function, Reduced
from grid.api.pickling import paths
from grid.api.pickling.pickler import cloud_dumps
from grid.api.settings import locales, warning_hooks, withheld
from grid.api.settings.loggers import apply_logging, pack_logging, read_logging
from grid.api.settings.warning_hooks import FORWARDED
from grid.ipc.secrets import has_login, is_secret_variable
from grid.platform import processes

Converter = Callable[[Any, Any], Any]

_Limits: TypeAlias = dict[int, tuple[int, int]]
"""The soft and the hard limit of each resource."""

_Handlers: TypeAlias = dict[int, Any]
"""The handler of each signal."""


def _unchanged(value: Any, _base: Any) -> Any:
    return value


class Setting(NamedTuple):
    """The functions that read, send and apply one setting, and the way to detect its changes."""

    read: Callable[[], Any]
    apply: Callable[[Any], Any]
    setters: tuple[str, ...] = ()
    """The dotted names of the functions that change the setting. These functions are patched, so
    that a call to them marks the setting as changed.
    """
    pack: Converter = _unchanged
    """Takes the calling process's value and baseline. Returns the form that is sent to workers,
    or {} if there is nothing to send.
    """
    unpack: Converter = _unchanged
    """Takes the form that was sent, and the worker's baseline. Returns the value to apply."""
    inherited: bool = False
    """True if a child process gets the setting from its parent automatically."""
    contextual: bool = False
    """True if the setting lives in a context variable. Such a setting is read whenever the
    `contextvars` context changes.
    """
    polled: bool = False
    """True if changes are detected by polling (see `polled_values`). The script's process then
    doesn't need to patch any setter.
    """
    sampled: bool = False
    """True if the setting is too slow to read at every `grid.submit`. It is read only when a
    function is sent to the workers, and between a worker's tasks.
    """


def polled_values() -> tuple[Any, ...]:
    """Return a tuple that changes whenever any polled setting other than `decimal` changes.

    This runs at every submit, so it uses only lookups and C functions that make no system call. The
    lists and dictionaries in the tuple are the live objects, so copy them for a later comparison.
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
        warnings.showwarning,
        _WARNINGS["_showwarnmsg_impl"],
        _LOGGING["_nameToLevel"],
        _LOGGING["_logRecordFactory"],
        _LOGGING["_warnings_showwarning"],
    )


# In the grid's own modules, the name `time` refers to a private copy of that module (see
# `import_hook.py`). The copy is never updated, so the time zone is read from the real module.
_TIME = vars(sys.modules["time"])
_LOGGING, _WARNINGS = vars(logging), vars(warnings)
_DIALECTS = vars(_csv)["_dialects"]
# Keep the original function, because workers patch it to detect changes by tasks.
_field_size_limit = _csv.field_size_limit


# ---- how single settings are read, applied and sent ----

PER_MACHINE_VARIABLES = frozenset(
    (
        "PATH",
        "HOME",
        "USER",
        "LOGNAME",
        "SHELL",
        "TMPDIR",
        "LD_LIBRARY_PATH",
        "NO_PROXY",
        "no_proxy",
    )
)
"""The variables whose values differ between machines. Text that a script adds to such a variable is
added to the worker's own value.
"""


Environment = dict[bytes, bytes]

PINNED: Environment = {}
"""The variables by which this machine has assigned GPUs to this process. They override a caller's
values, which refer to another machine or to another process's GPUs.
"""


def started_with(sent: Container[str]) -> Environment:
    """Return the part of this process's initial environment that is not sent to workers.

    They do get the locale, the time zone, the variables in `sent`, and the names of secrets. The
    result has an empty `SHELL` marker, so that even an unchanged environment is packed.
    """
    return {withheld.SHELL: b""} | {
        name: text
        for name, text in processes.initial_environment().items()
        if not name.startswith((b"LANG", b"LC_", b"TZ"))
        and os.fsdecode(name) not in sent
        and not is_secret_variable(os.fsdecode(name))
        and (not has_login(text) or withheld.is_per_machine(name, text))
    }


def _read_environment() -> Environment:
    """Return the environment as bytes, because decoding takes a microsecond for each variable."""
    return dict(getattr(os.environ, "_data", None) or os.environb) | withheld.markers


def _apply_environment(value: Environment) -> None:
    # The markers are dropped first, because they are not real variables that could be removed.
    withheld.markers.clear()
    for name in _read_environment().keys() - value.keys():
        del os.environb[name]
    withheld.receive(value)
    current = _read_environment()
    os.environb.update({name: text for name, text in value.items() if current.get(name) != text})


def _pack_environment(value: Environment, base: Environment) -> Any:
    """Return the variables that differ from `base`, with None for those that were removed.

    The value of a per-machine variable is split wherever its baseline occurs, and the worker joins
    the pieces with its own baseline. Each piece is split again at `os.pathsep`, into a list of
    parts. A part may be a path in the script's folder or the working folder. Such a path is made
    portable, so that it refers to the worker's copy of that folder.

    For example, a script changes PATH from "/bin" to "/opt/x:/bin". This is packed as
    `[["/opt/x:"], [""]]`, and a worker whose own PATH is "/usr/bin" gets "/opt/x:/usr/bin".
    """
    packed: dict[str, Any] = {}
    for key in sorted({**base, **value}):
        if value.get(key) != base.get(key):
            name = os.fsdecode(key)
            text = os.fsdecode(value.get(key, b""))
            base_text = os.fsdecode(base.get(key, b""))
            pieces = (
                text.split(base_text) if base_text and name in PER_MACHINE_VARIABLES else [text]
            )
            parts = [
                [paths.portable(part) for part in re.split(f"({os.pathsep})", piece)]
                for piece in pieces
            ]
            # Rejoin the parts if none is a portable path. The text may contain the value of one of
            # the job's secret environment variables. The pickler keeps such a value out of pickles,
            # but only if the value is not split between parts (see `paths.set_secrets`).
            for index, piece_parts in enumerate(parts):
                if all(type(part) is str for part in piece_parts):
                    parts[index] = ["".join(piece_parts)]
            packed[name] = parts if key in value else None
    return packed


def pack_without_secrets(sealed: Container[bytes], value: Environment, base: Environment) -> Any:
    """Pack the environment of a connected process. Its workers start with `sealed`."""
    # An unchanged variable is not sent anyway, and a per-machine one loses its original text.
    unchanged = dict(value.items() & base.items())
    kept = {*map(os.fsdecode, unchanged), *PER_MACHINE_VARIABLES}
    names = sorted(
        name
        for name in unchanged
        if name not in sealed and not withheld.is_per_machine(name, value[name])
    )
    marker = {withheld.SHELL: withheld.MARK.join(names)}
    return _pack_environment(withheld.replace_secrets(value, kept) | marker, base)


def _unpack_environment(packed: dict[str, Any], base: Environment) -> Environment:
    """Undo `_pack_environment`, and give the locale variables values that work on this machine."""
    value = dict(base)
    for name, pieces in packed.items():
        key = os.fsencode(name)
        if pieces is None:
            value.pop(key, None)
        else:
            value[key] = os.fsencode(os.fsdecode(base.get(key, b"")).join(map("".join, pieces)))
    return value | locales.usable_variables(value) | PINNED


def _read_folder() -> str | None:
    try:
        return os.getcwd()
    # The working directory has been removed.
    except OSError:
        return None


def _apply_folder(path: str | None) -> None:
    if path is not None:
        # `portable` returns a new object only for a path within the job's folders. The script may
        # have created that subfolder, so the worker's copy may lack it.
        if paths.portable(path) is not path:
            os.makedirs(path, exist_ok=True)
        os.chdir(path)


def _pack_path(value: list[str], base: list[str]) -> Any:
    """Return the script's additions to `sys.path`, with one None in place of the baseline."""
    packed: list[Any] = []
    for entry in value:
        if entry not in base:
            packed.append(paths.portable(entry))
        elif None not in packed:
            packed.append(None)
    return packed


def _unpack_path(packed: list[str | None], base: list[str]) -> list[str]:
    entries = []
    for part in packed:
        if part is None:
            entries += base
        else:
            entries.append(part)
    return entries


def _apply_arguments(value: list[str]) -> None:
    sys.argv[:] = value


def _apply_path(value: list[str]) -> None:
    sys.path[:] = value


# Keep the original function, because workers patch it to detect changes.
getcontext = decimal.getcontext


class _Decimal:
    """A copy of a decimal context. Comparisons ignore the flags that arithmetic has raised."""

    __slots__ = ("context", "prec", "rounding", "traps")

    def __init__(self, context: decimal.Context) -> None:
        self.context = context.copy()
        self.context.clear_flags()
        self.prec = self.context.prec
        self.rounding = self.context.rounding
        self.traps = self.context.traps

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Decimal) and repr(other.context) == repr(self.context)

    __hash__ = None  # type: ignore[assignment]

    def __reduce__(self) -> Any:
        return _Decimal, (self.context,)

    def is_current(self, now: decimal.Context) -> bool:
        """Return True if the context `now` has this copy's precision, rounding and traps."""
        return now.prec == self.prec and now.rounding == self.rounding and now.traps == self.traps


def _apply_levels(value: dict[str, int]) -> None:
    for name, level in value.items():
        logging.addLevelName(level, name)


def _apply_filters(value: list[Any]) -> None:
    warnings.filters[:] = value  # type: ignore[index]
    with warnings.catch_warnings():
        # Entering and leaving the block makes Python notice that the filters have changed.
        pass


def _pack_filters(value: list[Any], _base: Any) -> list[Any]:
    """Give a warning filter its own pickle if the filter's category has to be imported.

    A worker can then skip a filter that it can't load, and still apply the others.
    """
    # A filter is the tuple (action, message, category, module, line).
    return [
        entry if entry[2].__module__ == "builtins" else _PickledSeparately(entry) for entry in value
    ]


class _PickledSeparately:
    """A wrapper that is unpickled as bytes, which are the pickle of the wrapped value."""

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> Reduced:
        return bytes, (cloud_dumps(self._value),)


def _unpack_filters(packed: list[Any], _base: Any) -> list[Any]:
    filters = []
    for entry in packed:
        # If a category can't be imported here, no task can issue it, so its filter isn't needed.
        with contextlib.suppress(ImportError, AttributeError):
            filters.append(pickle.loads(entry) if isinstance(entry, bytes) else entry)
    unpacked = []
    for action, text, sent_category, *module_and_line in filters:
        category = (
            _ByName.of(sent_category) if sent_category.__module__ == "__main__" else sent_category
        )
        unpacked.append((action, text, category, *module_and_line))
    return unpacked


class _ByName(type):
    """The metaclass of a filter's category that stands for a class of the script.

    A worker has several copies of such a class, one for each function that uses it. The filter must
    match all of them, so it compares their names.
    """

    @classmethod
    def of(cls, kind: type) -> type:
        names = {"__module__": kind.__module__, "__qualname__": kind.__qualname__}
        return cls(kind.__name__, (Warning,), names)

    def __subclasscheck__(cls, other: type) -> bool:
        name = cls.__module__, cls.__qualname__
        return any((base.__module__, base.__qualname__) == name for base in other.__mro__)


SIGNALS = tuple(
    number for number in range(1, signal.NSIG) if number not in (signal.SIGKILL, signal.SIGSTOP)
)
SIGNALS_SENT = (signal.SIGALRM, signal.SIGVTALRM, signal.SIGPROF, signal.SIGUSR1, signal.SIGUSR2)
"""The signals whose handlers are sent to workers, because a task may send these signals to itself.
The script's handlers for other signals apply only to the script.
"""


class Handler:
    """Wraps a signal handler that the script has defined, for use in a worker.

    The handler is unpickled only when the signal arrives, so that it uses the same classes as the
    running task.
    """

    def __init__(self, handler: Function | None, data: bytes = b"") -> None:
        self._handler = handler
        self._data = data

    def __reduce__(self) -> Reduced:
        return Handler, (None, self._data or cloud_dumps(self._handler))

    def __call__(self, number: int, frame: Any) -> Any:
        return pickle.loads(self._data)(number, frame)


def _pack_signals(value: _Handlers, base: _Handlers) -> _Handlers:
    handlers = _pack_changed({number: value[number] for number in SIGNALS_SENT}, base)
    return {
        number: Handler(handler) if getattr(handler, "__module__", "") == "__main__" else handler
        for number, handler in handlers.items()
    }


def _apply_signals(value: _Handlers) -> None:
    for number, handler in value.items():
        # None stands for a handler that C code has installed, which Python can't install again.
        if handler is not None and signal.getsignal(number) != handler:
            signal.signal(number, handler)


LIMITS = tuple(
    sorted({value for name, value in vars(resource).items() if name.startswith("RLIMIT_")})
)


def _apply_limits(value: _Limits) -> None:
    for number, limit in value.items():
        if resource.getrlimit(number) != limit:
            resource.setrlimit(number, limit)


def _unpack_limits(packed: _Limits, base: _Limits) -> _Limits:
    """Return the caller's soft resource limits, capped at this machine's hard limits.

    Hard limits are never lowered, because a worker could not raise them again.
    """
    limits = dict(base)
    for number, (soft, _) in packed.items():
        hard = base[number][1] if number in base else soft
        capped_soft = soft if hard == resource.RLIM_INFINITY or 0 <= soft <= hard else hard
        limits[number] = capped_soft, hard
    return limits


def _pack_changed(value: dict[Any, Any], base: dict[Any, Any]) -> Any:
    return {key: part for key, part in value.items() if key not in base or base[key] != part}


def _apply_collector(value: tuple[bool, tuple[int, int, int]]) -> None:
    (gc.enable if value[0] else gc.disable)()
    gc.set_threshold(*value[1])


def _read_stack_size(size: Callable[[int], int] = threading.stack_size) -> int:
    """Return the stack size for new threads.

    `threading.stack_size` resets the size whenever it is queried, so the size is set again
    afterwards.
    """
    size_bytes = size(0)
    size(size_bytes)
    return size_bytes


CSV_BUILT_IN = frozenset({"excel", "excel-tab", "unix"})
"""The dialects that the csv module registers itself."""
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


# ---- the table ----

_ENVIRONMENT_SETTERS = tuple(
    f"os.{name}" for name in ("putenv", "unsetenv", "_clearenv") if hasattr(os, name)
)
"""From Python 3.15 on, `os.environ.clear()` calls `_clearenv` instead of `unsetenv`."""
SYSTEM_SETTINGS: dict[str, Setting] = {
    "environment": Setting(
        _read_environment,
        _apply_environment,
        _ENVIRONMENT_SETTERS,
        pack=_pack_environment,
        unpack=_unpack_environment,
    ),
    # `tzset` needs no value. It reads the variable TZ, which comes with the environment.
    "time zone": Setting(
        lambda: (_TIME["tzname"], _TIME["timezone"]), lambda _: time.tzset(), polled=True
    ),
    "locale": Setting(
        functools.partial(_locale.setlocale, _locale.LC_ALL, None),
        functools.partial(_locale.setlocale, _locale.LC_ALL),
        ("_locale.setlocale",),
        unpack=locales.usable_setting,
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
        lambda: {number: resource.getrlimit(number) for number in LIMITS},
        _apply_limits,
        ("resource.setrlimit",),
        pack=_pack_changed,
        unpack=_unpack_limits,
        inherited=True,
    ),
    "priority": Setting(
        lambda: os.getpriority(os.PRIO_PROCESS, 0),
        lambda value: os.setpriority(os.PRIO_PROCESS, 0, value),
        # These are nice values, so a larger one is a lower priority. A peer's worker starts with a
        # positive one, and may not reduce it.
        unpack=lambda value, base: max(value, base) if base > 0 else value,
        inherited=True,
        sampled=True,
    ),
    "signals": Setting(
        lambda: {number: signal.getsignal(number) for number in SIGNALS},
        _apply_signals,
        ("_signal.signal",),
        pack=_pack_signals,
        unpack=lambda packed, base: {**base, **packed},
    ),
}
"""The settings that relate to the operating system, by name."""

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
    "warning hooks": Setting(
        warning_hooks.read,
        warning_hooks.apply,
        # The value is True if the process intercepts warnings, as with its own `showwarning`. Its
        # workers then send theirs to it, and have the value `FORWARDED`. The setting is sent
        # only if the caller has a hook or began with one.
        pack=lambda value, base: bool(value) if value or base in (True, FORWARDED) else {},
        unpack=lambda packed, _: FORWARDED if packed else False,
        polled=True,
    ),
    "names of levels": Setting(logging.getLevelNamesMapping, _apply_levels, polled=True),
    "log records": Setting(logging.getLogRecordFactory, logging.setLogRecordFactory, polled=True),
    "logging": Setting(
        read_logging,
        apply_logging,
        (
            # `Logger.setLevel` and `logging.disable` both call this private method.
            "logging.Manager._clear_cache",
            "logging.Logger.addHandler",
            "logging.Logger.removeHandler",
            "logging.Filterer.addFilter",
            "logging.Filterer.removeFilter",
        ),
        pack=pack_logging,
    ),
}
"""The settings of the interpreter and its standard library, by name."""
