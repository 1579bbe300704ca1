"""Holds the results and errors of calls in pickled form until the caller asks for them.

One thread, the reader, receives all results from the grid, so it must never block. Unpickling runs
the user's code and can block: it may import a module that another thread is importing, or fetch a
stored object. The reader therefore only wraps the bytes in an `Outcome`. The thread that wants the
result calls `Outcome.load`.

Results arrive in segments. A segment holds the pickled results of consecutive tasks.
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
from grid.api.stages.setup_hints import add_hint
from grid.ipc import wire
from grid.ipc.watching import task_notes

MAPPED_FILES_MAX = 128
"""The largest number of result files that are memory-mapped at a time. Each mapping holds a file
descriptor, and a process may be limited to 256 descriptors. Further result files are read into
memory instead.
"""
_mapped: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


class Outcome:
    """The value or the error of a call. The subclasses unpickle theirs on first use."""

    def __init__(self, value: Any = None, error: BaseException | None = None) -> None:
        self.lock = threading.RLock()
        """Callers of `load` and `release` must hold this lock, so that nothing is unpickled
        twice.
        """
        self.failed = error is not None
        self._value = value
        self._error = error

    def load(self, index: int) -> tuple[Any, BaseException | None]:
        """Return the pair (value, None) or (None, error) for the task with this index."""
        return self._value, self._error

    def release(self, index: int) -> None:
        """Drop the reference to a task's value, after its future has taken the value."""


CANCELLED = Outcome()


class Failure(Outcome):
    """The error of one task.

    It loads as the task's own exception if that can be unpickled, and as a TaskError otherwise.
    """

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
    """The results of the tasks [lo, hi).

    `data` is a segment whose first `skip` values belong to other tasks.
    """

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
            # One of the values can't be unpickled. Load them one by one instead, so that only that
            # value's future fails.
            except Exception:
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
        add_hint(error)
    else:
        text = failure.message
        if failure.kind == "raised":
            text = f"{failure.type_name}: {text}" if text else failure.type_name
        error = BY_KIND.get(failure.kind, TaskError)(text)
    traceback, note = task_notes.split(failure.traceback)
    if note:
        task_notes.add(error, note)
    # If the exception has its own chain of causes, we must not overwrite it.
    has_chain = error.__cause__ is not None or error.__context__ is not None
    if traceback not in ("", failure.message) and not has_chain and not error.__suppress_context__:
        error.__cause__ = RemoteTraceback(traceback)
    return error


def open_results(requests: Requests, body: bytes | bytearray, path: str) -> wire.Buffer:
    """Return the bytes of a segment of results, which is in `body` or else in the file `path`.

    The file is removed afterwards. Raises OSError if it can't be read.
    """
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
