"""Holds the results and errors of calls in pickled form until the caller asks for them.

One thread, the reader, receives all results from the grid, so it must never block. Unpickling runs
the user's code and can block: it may import a module that another thread is importing, or fetch a
stored object. The reader therefore only wraps the bytes in an `Outcome`. The thread that wants the
result calls `Outcome.load`.

Results arrive in segments. A segment holds the pickled results of consecutive tasks. A dependent
call has another call's future as an argument. It gets that result still pickled, so a segment is
needed even after its values were read. The classes divide the work as follows:

- `Outcome` is the base class. By itself, it holds a value or an error that needs no unpickling.
- `Failure` holds one task's pickled error.
- `PickledSegment` holds a segment's bytes, in memory or in a file, and serves dependent calls.
- `Values` unpickles a `PickledSegment` for the caller, and refers to it as `kept`.

For example, take `a = grid.submit(f)`. `a.result()` loads its value from a `Values`, and then keeps
only the `PickledSegment`. A later `grid.submit(g, a)` gets its argument from that segment, so it
sees the original value even if the script has changed the loaded one.
"""

from __future__ import annotations

import contextlib
import io
import mmap
import os
import pickle
import weakref
from _thread import RLock
from typing import Any, TypeAlias

from grid.api.call_types import Body
from grid.api.channel import open_stages
from grid.api.channel.requests import Requests
from grid.api.errors import BY_KIND, GridError, RemoteTraceback, TaskError, with_cause
from grid.api.folders import effects, outside_writes
from grid.api.pickling import placeholders, serialize
from grid.api.pickling.values import OUT_OF_BAND_BYTES
from grid.api.refs import Ref
from grid.api.session.session import Session
from grid.ipc import wire
from grid.ipc.attempts import Cause
from grid.ipc.segment_format import CHUNK, HEAD
from grid.ipc.watching import task_notes

MAPPED_FILES_MAX = 128
"""The largest number of result files that are memory-mapped at a time. Each mapping holds a file
descriptor, and a process may be limited to 256 descriptors. Further result files are read into
memory instead.
"""
_mapped: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()
LOADED_SEGMENTS_MAX = 32
"""The number of segments that stay in memory beside their loaded values. Further ones are spilled
to files, so that a script that keeps many futures doesn't hold each result twice.
"""
SPILL_BYTES_MIN = 8 << 10
"""A smaller segment always stays in memory, because a file would save little."""
_unspilled: weakref.WeakSet[PickledSegment] = weakref.WeakSet()
"""The segments that count towards `LOADED_SEGMENTS_MAX`."""
Loaded: TypeAlias = tuple[Any, BaseException | None]
"""A call's value and its error. At least one of them is None."""
Refs: TypeAlias = list[Ref[Any]]
"""The stored objects that a dependent call needs."""


class Outcome:
    """The value or the error of a call. The subclasses unpickle theirs on first use."""

    kept: Outcome | None = None
    """The outcome that a future keeps in place of this one once it has taken its value. Only
    `Values` has one: its `PickledSegment`.
    """

    def __init__(self, value: Any = None, error: BaseException | None = None) -> None:
        self.lock = RLock()
        """Callers of `load` and `release` must hold this lock, so that nothing is unpickled
        twice.
        """
        self.failed = error is not None
        """True if the call itself failed. `load` may return an error even if it didn't."""
        self._value = value
        self._error = error

    def load(self, index: int) -> Loaded:
        """Return the pair (value, None) or (None, error) for the task with this index."""
        return self._value, self._error

    def release(self, index: int) -> None:
        """Drop the reference to a task's value, after its future has taken the value."""

    def files(self, index: int) -> list[Any]:
        """Return the task's changes to files, which arrive with its value. Raises GridError."""
        return []

    def argument_segment(self, index: int, refs: Refs) -> bytes:
        """Return a one-item segment that unpickles as a task's value, for a dependent call.

        The item is the value itself, or its location in a blob. `placeholders.filled` puts the
        segment in place of the future among the call's arguments.

        A Ref for each blob that the call will need is added to `refs`. Raises GridError if the
        value can't be stored. Errors from pickling and unpickling propagate.
        """
        value, error = self.load(index)
        if error is not None:
            raise error
        return placeholders.segment_of(value)


CANCELLED = Outcome()
"""The outcome of every cancelled call. It is recognized by its identity."""


class Failure(Outcome):
    """The error of one task.

    It loads as the task's own exception if that can be unpickled, and as a TaskError otherwise.
    """

    def __init__(self, failure: wire.Failure, body: Body) -> None:
        super().__init__()
        self.failed = True
        self._failure = failure
        self._body = body

    def load(self, index: int) -> Loaded:
        if self._error is None:
            self._error = _exception_of(self._failure, self._body)
            self._body = b""
        return None, self._error


class PickledSegment(Outcome):
    """A segment of results as it has arrived, which any later call may need as an argument.

    The segment is `body`, or else the file `path`. The file is removed when no future needs it any
    more. The value of the task `index` is at the position `index + offset`.
    """

    _splitter: placeholders.Splitter | None = None
    """Cuts single values out of the segment. It is cached only while the segment is in memory."""
    _blob_ref: Ref[Any] | None = None
    """The blob that holds the whole segment, once a dependent call has needed a large value from
    it.
    """

    def __init__(self, session: Session, body: Body, path: str, offset: int) -> None:
        self.failed = False
        self.offset = offset
        self._session = session
        self._body = body
        self._path = path
        self.size = os.stat(path).st_size if path else len(body)
        self._is_from_peer = bool(path)
        """True if the peer wrote the file, and False if there is none or `maybe_spill` wrote it."""
        if path:
            self._remove_when_freed(path)

    def _remove_when_freed(self, path: str) -> None:
        """Have the file at `path` removed when this object is freed."""
        session = self._session
        weakref.finalize(self, session.flusher.soon, _Removal(session, path)).atexit = False

    def maybe_spill(self) -> None:
        """Move the segment to a file, if it is large and too many others are in memory.

        Call this once the values are unpickled, because the segment is rarely needed after that.
        If the file can't be written, the segment stays in memory.
        """
        if len(self._body) < SPILL_BYTES_MIN:
            return
        if len(_unspilled) < LOADED_SEGMENTS_MAX:
            _unspilled.add(self)
            return
        with contextlib.suppress(GridError):
            self._path = self._session.requests.spool([self._body])
            self._remove_when_freed(self._path)
            self._body = b""
            self._splitter = None

    def open(self) -> wire.Buffer:
        """Return the segment, in memory that the caller may change. Raises OSError."""
        if self._path:
            return open_file(self._path)
        # An unpickled array of at least `OUT_OF_BAND_BYTES` shares the memory that we return. The
        # caller may write to it, but dependent calls must get the original value, so we return a
        # copy. A smaller segment can't hold such an array.
        return self._body if self.size < OUT_OF_BAND_BYTES else bytearray(self._body)

    def _view(self) -> wire.Buffer:
        """Return the segment without copying it, for reading only. Raises GridError."""
        try:
            return self._body or serialize.map_file(self._path)
        except OSError as error:
            raise GridError(
                f"a future's result can't be read: {error}. Submit its call again"
            ) from error

    def files(self, index: int) -> list[Any]:
        return effects.in_segment(self._view())[index + self.offset].files

    def argument_segment(self, index: int, refs: Refs) -> bytes:
        splitter = self._splitter or placeholders.Splitter(self._view())
        if not self._path:
            self._splitter = splitter
        # A small value is copied into the dependent call's arguments.
        if (small_segment := splitter.small(index + self.offset)) is not None:
            refs += _refs_in(small_segment)
            return small_segment
        # For a large value, the segment is stored once as a blob, and the call gets its location.
        if self._blob_ref is None:
            self._blob_ref = Ref(self._store(), self.size)
            # Under `grid.connect`, this deletes the blob once nothing refers to the Ref any more.
            self._session.dependents.discard_later(self._blob_ref)
        refs.append(self._blob_ref)
        location = placeholders.Stored(self._blob_ref.name, self.size, index + self.offset)
        return placeholders.segment_of(location)

    def _store(self) -> str:
        """Store the segment as a blob, and return the blob's name."""
        requests = self._session.requests
        # The peer can store its own file, without being sent the bytes. `is_result` has it leave
        # the file in place, and the `text` of its reply is the name.
        if self._is_from_peer:
            return requests.ask(lambda number: wire.Put(number, self._path, is_result=True)).text
        return requests.put([self._view()], self.size)


class _RefFinder(pickle.Unpickler):
    """Collects the Refs in a pickle, and stops at the first object of any other class."""

    def __init__(self, data: bytes, found: Refs) -> None:
        super().__init__(io.BytesIO(data))
        self._found = found

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) != (Ref.__module__, Ref.__name__):
            raise pickle.UnpicklingError(f"{module}.{name} is not a Ref")
        return lambda *fields: self._found.append(Ref(*fields))


def _refs_in(segment: bytes) -> Refs:
    """Return the Refs in a segment from `Splitter.small`, so that its call can run near them.

    None of the user's code runs, so a Ref is missed if it follows an object that is not built in.
    """
    refs: Refs = []
    if Ref.__module__.encode() in segment:
        # The pickle follows the header, the row of the only chunk, and the pickled classes, whose
        # length is the header's last field.
        start = HEAD.size + CHUNK.size + HEAD.unpack_from(segment)[-1]
        with contextlib.suppress(pickle.UnpicklingError):
            _RefFinder(segment[start:], refs).load()
    return refs


class _Removal(open_stages.Stage):
    """A request to remove a file of results, which the session's *flusher* thread sends.

    A finalizer can't send it, because it may have interrupted the sending of another message. This
    class poses as a `Stage` only because the flusher calls `flush` on the stages that it is given.
    """

    def __init__(self, session: Session, path: str) -> None:
        self._requests = session.requests
        self._path = path

    def flush(self) -> None:
        self._requests.unlink(self._path)


class Values(Outcome):
    """The results of the tasks [lo, hi).

    `data` is what `kept.open` has returned. If it is None, the segment is opened on first use.
    """

    kept: PickledSegment

    def __init__(self, kept: PickledSegment, data: wire.Buffer | None, lo: int, hi: int) -> None:
        super().__init__()
        self.kept = kept
        self._data = data
        self._lo = lo
        self._hi = hi
        self._values: list[Any] | None = None
        """The values of all tasks, once the first `load` has unpickled them together."""
        self._loads_one_by_one = False

    def load(self, index: int) -> Loaded:
        if self._data is None:
            try:
                self._data = self.kept.open()
            except OSError as error:
                return None, GridError(
                    f"a future's result can't be read: {error}. Submit its call again"
                )
            except GridError as error:
                return None, error
        offset = self.kept.offset
        if self._values is None and not self._loads_one_by_one:
            try:
                self._values = list(
                    serialize.load_results(self._data, self._lo + offset, self._hi + offset)
                )
                # Free the bytes. None would make the next `load` open the segment again.
                self._data = b""
                self.kept.maybe_spill()
            # One of the values can't be unpickled. Load them one by one instead, so that only that
            # value's future fails.
            except Exception:
                self._loads_one_by_one = True
        if self._values is not None:
            return self._values[index - self._lo], None
        try:
            return serialize.load_results(self._data, index + offset, index + offset + 1)[0], None
        except Exception as error:
            return None, error

    def release(self, index: int) -> None:
        if self._values is not None:
            self._values[index - self._lo] = None


def _exception_of(failure: wire.Failure, body: Body) -> BaseException:
    """Return the exception that is pickled in `body`, or else one that describes `failure`."""
    error = serialize.load_exception(body)
    if error is None:
        # There is no exception that can be loaded here. The `kind` is "raised" if the task did
        # raise one. Other kinds, such as "died" or "timeout", have their own classes.
        text = failure.message
        if failure.kind == "raised":
            text = f"{failure.type_name}: {text}" if text else failure.type_name
        if failure.kind == wire.UNSENT:
            outside_writes.current.note_missed(text)
        error = with_cause(BY_KIND.get(failure.kind, TaskError)(text), failure.cause or Cause.ERROR)
    # The traceback's last line may name the task, as in "grid: in task 0:3, load('a.csv')".
    traceback, note = task_notes.split(failure.traceback)
    if note:
        task_notes.add(error, note)
    # If the exception has its own chain of causes, we must not overwrite it.
    has_chain = error.__cause__ is not None or error.__context__ is not None
    if traceback not in ("", failure.message) and not has_chain and not error.__suppress_context__:
        # The exception's own `__setattr__` may forbid every assignment.
        BaseException.__setattr__(error, "__cause__", RemoteTraceback(traceback))
    return error


def open_results(requests: Requests, body: Body, path: str) -> wire.Buffer:
    """Return the bytes of a segment of results, which is in `body` or else in the file `path`.

    The file is removed afterwards. Raises OSError if it can't be read.
    """
    if not path:
        return body
    data = open_file(path)
    requests.unlink(path)
    return data


def can_map() -> bool:
    """Return True if the next file of results will be mapped, and not read into memory."""
    return len(_mapped) < MAPPED_FILES_MAX


def open_file(path: str) -> wire.Buffer:
    """Return a file's bytes, in memory that the caller may change. Raises OSError."""
    data: wire.Buffer
    if can_map():
        data = serialize.map_file(path)
        if isinstance(data.obj, mmap.mmap):
            _mapped.add(data.obj)
    else:
        with open(path, "rb") as file:
            data = bytearray(os.fstat(file.fileno()).st_size)
            file.readinto(data)
    return data
