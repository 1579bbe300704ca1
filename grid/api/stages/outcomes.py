"""The outcomes of calls, in the form in which the reader files them: still pickled.

Unpickling runs the user's code. It may import a module that another thread is importing, or fetch
a stored object from the peer, so it is left to the thread that asks for the result.
"""

from __future__ import annotations

import mmap
import os
import threading
import weakref
from typing import Any

from grid.api.channel.requests import Requests
from grid.api.errors import BY_KIND, RemoteTraceback, TaskError
from grid.api.pickling import serialize
from grid.ipc import wire

MAPPED_FILES_MAX = 128
"""Results that are memory maps at a time. Each holds a file descriptor, of which a process may have
as few as 256, so further results are read into memory."""
_mapped: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


class Outcome:
    """A value or an error that needs no unpickling. The subclasses are those that do."""

    def __init__(self, value: Any = None, error: BaseException | None = None) -> None:
        self.lock = threading.RLock()
        """Callers of `load` and `release` hold this, so that everything is unpickled once."""
        self.failed = error is not None
        self._value = value
        self._error = error

    def load(self, index: int) -> tuple[Any, BaseException | None]:
        """Return the value and the error of the task with this index. One of the two is None."""
        return self._value, self._error

    def release(self, index: int) -> None:
        """Forget the task's value, which its future has taken over."""


CANCELLED = Outcome()


class Failure(Outcome):
    """The error of one task: its own exception if that can be unpickled, else one of ours."""

    def __init__(self, failure: wire.Failure, body: bytes | bytearray) -> None:
        super().__init__()
        self.failed = True
        self._failure = failure
        self._body = body

    def load(self, index: int) -> tuple[Any, BaseException | None]:
        if self._error is None:
            self._error, self._body = _exception_of(self._failure, self._body), b""
        return None, self._error


class Values(Outcome):
    """The values of tasks [lo, hi), which follow the first `skip` values of a result segment."""

    def __init__(self, data: wire.Buffer, skip: int, lo: int, hi: int) -> None:
        super().__init__()
        self._data = data
        self._offset = skip - lo
        self._lo = lo
        self._hi = hi
        self._values: list[Any] | None = None
        self._singly = False

    def load(self, index: int) -> tuple[Any, BaseException | None]:
        if self._values is None and not self._singly:
            try:
                self._values = list(
                    serialize.load_results(
                        self._data, self._lo + self._offset, self._hi + self._offset
                    )
                )
                self._data = b""
            except Exception:  # One value can't be unpickled, and the others must not suffer.
                self._singly = True
        if self._values is not None:
            return self._values[index - self._lo], None
        try:
            return serialize.load_results(
                self._data, index + self._offset, index + self._offset + 1
            )[0], None
        except Exception as error:
            return None, error

    def release(self, index: int) -> None:
        if self._values is not None:
            self._values[index - self._lo] = None


def _exception_of(failure: wire.Failure, body: bytes | bytearray) -> BaseException:
    error = serialize.load_exception(body)
    if error is not None:
        if (
            error.__cause__ is not None
            or error.__context__ is not None
            or error.__suppress_context__
        ):
            return error  # It says itself what led to it.
    else:
        text = failure.message
        if failure.kind == "raised":
            text = f"{failure.type_name}: {text}" if text else failure.type_name
        error = BY_KIND.get(failure.kind, TaskError)(text)
    if failure.traceback:
        error.__cause__ = RemoteTraceback(failure.traceback)
    return error


def open_results(requests: Requests, body: bytes | bytearray, path: str) -> wire.Buffer:
    """Return the bytes of a result segment. If it is a file, remove that. Raises OSError."""
    if not path:
        return body
    data: wire.Buffer
    if len(_mapped) < MAPPED_FILES_MAX:
        data = serialize.map_file(path)
        if isinstance(data.obj, mmap.mmap):
            _mapped.add(data.obj)
    else:
        with open(path, "rb") as file:
            data = bytearray(os.fstat(file.fileno()).st_size)
            file.readinto(data)
    requests.unlink(path)
    return data
