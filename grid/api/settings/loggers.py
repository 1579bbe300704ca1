"""Gives a job's tasks the same logging configuration as its script.

`standard.py` registers these functions as the "logging" setting, which is sent with the script's
calls. The setting covers each logger's level, filters and handlers. Handlers are treated as
follows:

- A handler that writes to stdout or stderr writes to the worker's stream of that name.
- A handler that writes to a file appends to that file in the worker.
- Any other handler, such as one for a socket or a queue, is sent if it can be pickled. Otherwise
  the script prints one warning.
- If a worker can't unpickle a handler, it prints a warning when the handler gets its first record.
"""

from __future__ import annotations

import fcntl
import functools
import logging
import os
import pickle
import sys
import warnings
from collections.abc import Mapping
from typing import Any

from grid.api.call_types import Reduced
from grid.api.errors import tell, warn
from grid.api.pickling import paths
from grid.api.pickling.pickler import cloud_dumps
from grid.api.settings.advice import use_setup

Logging = tuple[int, bool, Mapping[str, tuple[Any, ...]]]
"""A logging configuration, which consists of three parts:

1. The level that was passed to `logging.disable`.
2. A flag that says if `logging.captureWarnings` is on.
3. The tuple (level, propagate, disabled, filters, handlers) of each configured logger, by name.
"""
_PLAIN = (logging.NOTSET, True, False, (), ())
"""The tuple of a logger that has not been configured."""

_LIVE = ("lock", "stream", "emit")
"""These attributes of a handler are valid only in its own process, so they are not sent."""


def read_logging() -> Logging:
    """Return this process's logging configuration."""
    manager = logging.root.manager
    loggers: dict[str, Any] = {"": logging.root, **manager.loggerDict}
    configs = {
        name: (
            logger.level,
            logger.propagate,
            logger.disabled,
            tuple(logger.filters),
            tuple(logger.handlers),
        )
        for name, logger in loggers.items()
        if isinstance(logger, logging.Logger)
    }
    return (
        manager.disable,
        _captures(),
        {name: config for name, config in configs.items() if config != _PLAIN},
    )


def apply_logging(value: Logging) -> None:
    """Apply a logging configuration, and reset the loggers that it doesn't mention."""
    disable, captures, configs = value
    manager = logging.root.manager
    # Visit the loggers that are configured now, and those that are to be.
    for name in {**read_logging()[2], **configs}:
        logger = logging.getLogger(name)
        level, logger.propagate, logger.disabled, logger.filters[:], logger.handlers[:] = (
            configs.get(name, _PLAIN)
        )
        logger.setLevel(level)
    if captures != _captures():
        logging.captureWarnings(captures)
    manager.disable = disable
    # Each logger caches its enabled levels. Setting any level clears all those caches, so that the
    # new configuration takes effect.
    logging.root.setLevel(logging.root.level)


def pack_logging(value: Logging, _base: Any) -> Logging:
    """Return a picklable form of the configuration. Unpickling it rebuilds the handlers."""
    disable, captures, configs = value
    packed = {
        id(handler): _pack_handler(handler)
        for *_, handlers in configs.values()
        for handler in handlers
    }
    return (
        disable,
        captures,
        {
            name: (
                *rest,
                tuple(part for handler in handlers if (part := packed[id(handler)]) is not None),
            )
            for name, (*rest, handlers) in sorted(configs.items())
        },
    )


def _captures() -> bool:
    # A script can suspend the capture, as `catch_warnings(record=True)` does.
    return getattr(warnings.showwarning, "__module__", None) == "logging"


def _pack_handler(handler: logging.Handler) -> _Packed | None:
    """Return a handler's picklable form, or warn and return None if it can't be sent."""
    # `portable` makes a path in the job's folder refer to the worker's copy of that folder.
    state = {
        name: paths.portable(value) for name, value in vars(handler).items() if name not in _LIVE
    }
    try:
        stream = (
            None
            if isinstance(handler, logging.FileHandler)
            else _Standard.of(vars(handler).get("stream"))
        )
        # This is only a trial. `_Packed` makes the pickle that is sent.
        cloud_dumps((type(handler), state))
    except Exception as error:
        # Nothing is lost with a handler that discards its records, such as one of pytest's.
        if type(handler).handle is logging.NullHandler.handle:
            return _Packed(logging.NullHandler, vars(logging.NullHandler()), None)
        warning = (
            f"the tasks' log records won't reach the logging handler {type(handler).__qualname__}, "
            "which can't be sent to workers"
        )
        warn(
            f"{warning}: {error}. {use_setup('If tasks need the handler, add it')}",
            about=warning,
        )
        return None
    if isinstance(handler, logging.FileHandler):
        _share(handler)
    return _Packed(type(handler), state, stream)


class _Packed:
    """Represents a handler in a pickle. A handler that two loggers share is rebuilt only once."""

    def __init__(self, *parts: Any) -> None:
        self._parts = parts
        """The arguments of `_make_handler`: the class, the attributes and the stream."""

    def __reduce__(self) -> Reduced:
        return _load_handler, (self._parts[0].__qualname__, cloud_dumps(self._parts))


def _load_handler(name: str, data: bytes) -> logging.Handler:
    try:
        return _make_handler(*pickle.loads(data))
    # The handler may come from any library that the script imports, even a library that tasks never
    # use. A failure to load the handler must therefore not make the tasks fail.
    except Exception as error:
        return _Missing(
            f"the tasks' log records won't reach the logging handler {name}, "
            f"which can't be loaded: {error}. {use_setup('If tasks need the handler, add it')}"
        )


class _Missing(logging.Handler):
    """Replaces a handler that can't be loaded here, and prints a warning at the first record."""

    def __init__(self, warning: str) -> None:
        super().__init__()
        self._loss = warning

    def emit(self, record: logging.LogRecord) -> None:
        warning = self._loss
        self._loss = ""
        if warning:
            tell(warning)


def _share(handler: logging.FileHandler) -> None:
    """Switch the handler's file to append mode, because tasks write to the same file."""
    if (
        handler.stream is None
        and handler.mode.startswith("w")
        and not getattr(handler, "_closed", False)
    ):
        # The handler was created with `delay=True`. Open its file now, because opening it at the
        # first record would erase the tasks' lines.
        handler.stream = handler._open()
    if handler.stream is not None:
        descriptor = handler.stream.fileno()
        fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | os.O_APPEND)


def _make_handler(
    kind: type[logging.Handler], state: dict[str, Any], stream: _Standard | None
) -> logging.Handler:
    handler = kind.__new__(kind)
    vars(handler).update(state)
    handler.createLock()
    if isinstance(handler, logging.FileHandler):
        # The script's process has already created the file, so it must not be truncated.
        handler.mode = "a"
        handler.stream = None
        handler.emit = functools.partial(_emit_and_close, handler)  # type: ignore[method-assign]
    elif stream is not None:
        handler.stream = stream  # type: ignore[attr-defined]
    return handler


def _emit_and_close(handler: logging.FileHandler, record: logging.LogRecord) -> None:
    """Write the record and close the log file.

    Between tasks, the worker updates its copy of the job's folder, which may replace the log file.
    A stream that was kept open would then still write to the old file.
    """
    type(handler).emit(handler, record)
    if handler.stream is not None:
        handler.stream.close()
        handler.stream = None


class _Standard:
    """A picklable stream that forwards to the current `sys.stdout` or `sys.stderr`."""

    def __init__(self, name: str) -> None:
        self._name = name

    @classmethod
    def of(cls, stream: Any) -> _Standard | None:
        """Return the picklable equivalent of a standard stream, or None if `stream` is None.

        Raises TypeError for any other stream, because it exists only in this process.
        """
        if stream is None or isinstance(stream, _Standard):
            return stream
        for name in ("stdout", "stderr"):
            if stream is getattr(sys, name) or stream is getattr(sys, f"__{name}__"):
                return cls(name)
        # A notebook's kernel keeps its original terminal as a stream whose name is a file
        # descriptor. Treat such a stream as stderr.
        if isinstance(getattr(stream, "name", None), int):
            return cls("stderr")
        raise TypeError(f"it writes to {stream!r}")

    def write(self, text: str) -> int:
        return int(getattr(sys, self._name).write(text))

    def flush(self) -> None:
        getattr(sys, self._name).flush()
