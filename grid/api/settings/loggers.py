"""Levels and handlers of a process's loggers, as tasks expect them.

A handler that writes to stdout, stderr or a file does so in a worker, too; files are appended to.
Other handlers (sockets, queues) are sent if they can be pickled. If not, there is one warning.
One that can't be made again in a worker says so there, when it gets its first record.
"""

from __future__ import annotations

import fcntl
import functools
import logging
import os
import pickle
import sys
from collections.abc import Mapping
from typing import Any

from grid.api.errors import warn
from grid.api.pickling import paths
from grid.api.pickling.pickler import cloud_dumps

Logging = tuple[int, bool, Mapping[str, tuple[Any, ...]]]
"""The level that `logging.disable` was given, whether warnings are logged, and by name what each
logger has of its own: level, propagate, disabled, filters, handlers.
"""
_PLAIN = (logging.NOTSET, True, False, (), ())

_LIVE = ("lock", "stream", "emit")
"""Attributes of handlers that belong to their process."""


def read_logging() -> Logging:
    """What this process has."""
    manager = logging.root.manager
    loggers: dict[str, Any] = {"": logging.root, **manager.loggerDict}
    found = {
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
    return manager.disable, _captures(), {name: own for name, own in found.items() if own != _PLAIN}


def apply_logging(value: Logging) -> None:
    """Make it so; loggers that `value` doesn't name are as new."""
    disable, captures, wanted = value
    manager = logging.root.manager
    for name in {**read_logging()[2], **wanted}:
        logger = logging.getLogger(name)
        level, logger.propagate, logger.disabled, logger.filters[:], logger.handlers[:] = (
            wanted.get(name, _PLAIN)
        )
        logger.setLevel(level)
    if captures != _captures():
        logging.captureWarnings(captures)
    manager.disable = disable
    # which makes all loggers forget what they knew of levels
    logging.root.setLevel(logging.root.level)


def pack_logging(value: Logging, _base: Any) -> Logging:
    """Return what travels. Loaded, it has handlers of the process that loads it."""
    disable, captures, loggers = value
    packed = {
        id(handler): _pack_handler(handler)
        for *_, handlers in loggers.values()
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
            for name, (*rest, handlers) in sorted(loggers.items())
        },
    )


def _captures() -> bool:
    return getattr(logging, "_warnings_showwarning", None) is not None


def _pack_handler(handler: logging.Handler) -> _Packed | None:
    state = {
        name: paths.portable(value) for name, value in vars(handler).items() if name not in _LIVE
    }
    try:
        stream = (
            None
            if isinstance(handler, logging.FileHandler)
            else _Standard.of(vars(handler).get("stream"))
        )
        cloud_dumps((type(handler), state))
    except Exception as error:
        warning = f"what tasks log doesn't reach the logging handler {type(handler).__qualname__}, which can't be sent"
        warn(f"{warning}: {error}", about=warning)
        return None
    if isinstance(handler, logging.FileHandler):
        _share(handler)
    return _Packed(type(handler), state, stream)


class _Packed:
    """Stands in a pickle for a handler. One that two loggers have stays one."""

    def __init__(self, *parts: Any) -> None:
        self._parts = parts

    def __reduce__(self) -> tuple[Any, ...]:
        return _load_handler, (self._parts[0].__qualname__, cloud_dumps(self._parts))


def _load_handler(name: str, data: bytes) -> logging.Handler:
    try:
        return _make_handler(*pickle.loads(data))
    # of any library that the script imports, whether tasks use it or not
    except Exception as error:
        return _Missing(
            f"what tasks log doesn't reach the logging handler {name}, which can't be loaded: {error}"
        )


class _Missing(logging.Handler):
    """Stands for a handler that this process can't have, and says so once."""

    def __init__(self, warning: str) -> None:
        super().__init__()
        self._loss = warning

    def emit(self, record: logging.LogRecord) -> None:
        warning, self._loss = self._loss, ""
        if warning:
            print(f"grid: {warning}", file=sys.stderr)


def _share(handler: logging.FileHandler) -> None:
    """Have this process append to its log, since tasks write to the same file."""
    if (
        handler.stream is None
        and handler.mode.startswith("w")
        and not getattr(handler, "_closed", False)
    ):
        handler.stream = handler._open()  # it would empty the file at its first record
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
        handler.mode = "a"  # the script's process has begun the file
        handler.stream = None
        handler.emit = functools.partial(_emit_and_close, handler)  # type: ignore[method-assign]
    elif stream is not None:
        handler.stream = stream  # type: ignore[attr-defined]
    return handler


def _emit_and_close(handler: logging.FileHandler, record: logging.LogRecord) -> None:
    """Write the record and close the file, which may be another one for the next task."""
    type(handler).emit(handler, record)
    if handler.stream is not None:
        handler.stream.close()
        handler.stream = None


class _Standard:
    """A process's stdout or stderr, whatever object stands for it at the moment."""

    def __init__(self, name: str) -> None:
        self._name = name

    @classmethod
    def of(cls, stream: Any) -> _Standard | None:
        """What stands for this stream in every process. Raises TypeError: it is this one's own."""
        if stream is None or isinstance(stream, _Standard):
            return stream
        for name in ("stdout", "stderr"):
            if stream is getattr(sys, name) or stream is getattr(sys, f"__{name}__"):
                return cls(name)
        # of a descriptor: a notebook's kernel keeps its terminal like this
        if isinstance(getattr(stream, "name", None), int):
            return cls("stderr")
        raise TypeError(f"it writes to {stream!r}")

    def write(self, text: str) -> int:
        return int(getattr(sys, self._name).write(text))

    def flush(self) -> None:
        getattr(sys, self._name).flush()
