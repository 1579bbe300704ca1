"""Decides whether two different pickles hold the same task arguments.

A script may be restarted after a failure. A task then gets its recorded result from the first run,
if its arguments are the same. Equal arguments can give different pickles, however. A set may
iterate in another order, or one shared string may have become two equal strings. The scheduler then
sends both pickles to the script's process in a `Compare` message, and this module answers it.

Both pickles are loaded and then pickled again in a canonical form that has no such differences. A
wrong answer of "same" would give the script a wrong result, while a wrong answer of "different"
only runs a task again. The comparison is therefore strict:

- It never uses an object's own `==`.
- Any exception makes the arguments count as different.
- A class that the script defines is compared by the attributes that each pickle stores for it.
"""

from __future__ import annotations

import contextlib
import io
import pickle
import queue
import threading
import types
from collections.abc import Callable
from typing import Any

from grid.api.call_types import FROZENDICT
from grid.api.pickling import serialize
from grid.api.pickling.arrays import reduce_tensor
from grid.api.pickling.classes import loading
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.ipc import segment_format, wire
from grid.ipc.channel import ChannelClosed

BYTES_MAX = 8 << 20
"""The largest combined size of two pickles that are compared. Larger pickles count as different,
because results must not be delayed by a long comparison.
"""
_IDENTITY_IGNORED = frozenset({str, bytes, tuple, frozenset, FROZENDICT, types.FunctionType})
"""The types whose objects are compared by value, and not by identity. One object that is used twice
counts as two equal objects.
"""

# The C pickler has no hooks for sets and strings, so we use the Python implementation.
_PurePickler: Any = pickle._Pickler


def same_items(
    message: wire.Compare, body: wire.Buffer, differing: list[Any] | None = None
) -> tuple[tuple[int, int], ...]:
    """Return an index range for each task whose arguments are the same in both runs.

    `body` holds two segments (batches of pickled arguments), first the recorded one and then the
    new one. Each range covers a single task. The position or keyword of the first argument that
    differs is appended to `differing`.
    """
    if len(body) > BYTES_MAX:
        return ()
    view = memoryview(body)
    try:
        old, old_states = _load(view[: message.old_bytes])
        new, new_states = _load(view[message.old_bytes :])
    except Exception:
        # A user's `__setstate__` may raise anything, and a module may be missing.
        return ()
    if old.kind != new.kind or not len(old.items) == len(new.items) == message.count:
        return ()
    same_ranges = []
    for index, items in enumerate(zip(old.items, new.items, strict=True), message.first):
        if _alike(*items, old_states, new_states):
            same_ranges.append((index, index + 1))
        # Only the first task that differs is examined, and only if the caller has passed a list.
        elif differing == []:
            old_arguments, new_arguments = (_arguments(item, new.kind) for item in items)
            for key in {**new_arguments, **old_arguments}:
                if not _alike(
                    old_arguments.get(key), new_arguments.get(key), old_states, new_states
                ):
                    differing.append(key)
    return tuple(same_ranges)


def _arguments(item: Any, kind: int) -> dict[int | str, Any]:
    """Return the arguments in one item of a segment, by their position or keyword."""
    # An item is (args, kwargs) for `CALL`, a tuple of arguments for `MANY`, or else one argument.
    if kind == segment_format.CALL:
        args, kwargs = item
        return {**dict(enumerate(args)), **(kwargs or {})}
    return dict(enumerate(item if kind == segment_format.MANY else [item]))


def same_values(old: wire.Buffer, new: wire.Buffer, load: Callable[[Any], Any]) -> bool:
    """Return whether two pickles, which `load` unpickles, hold the same value."""
    try:
        return _alike(load(old), load(new), {}, {})
    except Exception:
        return False


class Comparer:
    """Answers `Compare` messages in a background thread, because unpickling can be slow."""

    def __init__(self, send: Callable[[wire.Message], None]) -> None:
        self.stage_of: Callable[[int], Any] = lambda number: None
        """A function that returns the script's open stage with a number, or None."""
        self._send = send
        self._asked: queue.SimpleQueue[tuple[wire.Compare, wire.Buffer] | None] = (
            queue.SimpleQueue()
        )
        self._thread: threading.Thread | None = None

    def take(self, message: Any, body: wire.Buffer) -> None:
        """Queue a received message if it is a `Compare`, and ignore any other message."""
        if type(message) is wire.Compare:
            self._asked.put((message, body))
            # The thread starts only on demand. A restarted script may count its threads, and should
            # see the same number as in its first run, in which nothing was compared.
            if self._thread is None:
                self._thread = threading.Thread(
                    target=self._answer, name="grid-comparer", daemon=True
                )
                self._thread.start()

    def stop(self) -> None:
        """Ask the thread to exit after it has answered the queued messages."""
        self._asked.put(None)

    def _answer(self) -> None:
        with contextlib.suppress(ChannelClosed):
            while request := self._asked.get():
                message, body = request
                differing: list[int | str] = []
                stage = self.stage_of(message.stage)
                ranges = same_items(message, body, differing)
                text = _in_words(differing[0], stage) if differing and stage else ""
                self._send(wire.Same(message.id, ranges, text))


def _in_words(key: int | str, stage: Any) -> str:
    """Name the argument of a stage's function that has this position or keyword."""
    name = key if isinstance(key, str) else dict(enumerate(stage.parameters)).get(key)
    return f"the argument {name!r} of {stage.name}" if name else f"an argument of {stage.name}"


States = dict[type, list[Any]]
"""The attributes that one pickle stores for each of the script's classes."""


def _load(data: memoryview) -> tuple[serialize.Segment, States]:
    """Return a loaded segment and its class states. Errors from unpickling propagate.

    A class state holds the attributes that the pickle stores for one class.
    """
    # While `loading.states` is a dict, unpickling a class records its attributes there.
    loading.states = {}
    try:
        return serialize.load_segment(bytes(data)), loading.states
    finally:
        loading.states = None


def _alike(old: Any, new: Any, old_states: States, new_states: States) -> bool:
    """Return True if two values have the same canonical pickle."""
    try:
        return _Canonical(old_states).written(old) == _Canonical(new_states).written(new)
    except Exception:
        # A user's `__reduce__` may raise anything, or the value may be nested too deeply.
        return False


class _Canonical(_PurePickler):  # type: ignore[misc]
    """A pickler that writes the same bytes for two values only if they are interchangeable.

    Its output is only compared and is never loaded.
    """

    dispatch_table = CloudPickler.dispatch_table

    def __init__(self, states: States) -> None:
        self._out = io.BytesIO()
        self._states = states
        super().__init__(self._out, 5)

    def written(self, value: Any) -> bytes:
        """Pickle a value, and return all bytes that this pickler has written."""
        self.save(value)
        return self._out.getvalue()

    def memoize(self, obj: Any) -> None:
        """Let pickle write later occurrences of `obj` as back references, unless its type is in
        `_IDENTITY_IGNORED` or it is a dtype. An array that was unpickled has a dtype of its own.
        """
        if type(obj) not in _IDENTITY_IGNORED and type(obj).__module__ != "numpy.dtypes":
            super().memoize(obj)

    def reducer_override(self, obj: Any) -> Any:
        """Give sets, classes and functions a canonical form.

        A set is written in sorted order. A class is written as its `id()` and its stored
        attributes. A function is written as its ordinary pickle.
        """
        kind = type(obj)
        if kind is set or kind is frozenset:
            return kind, (sorted(obj, key=lambda item: _Canonical(self._states).written(item)),)
        if isinstance(obj, type):
            return id, (id(obj),), self._states.get(obj)
        if kind is types.FunctionType:
            return bytes, (cloud_dumps(obj),)
        return reduce_tensor(obj) or NotImplemented
