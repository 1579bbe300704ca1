"""Compares arguments that a restarted script pickled differently than the run before.

Sets in another order, or one string object that is now two: such pickles differ and mean the same.
Both are loaded, in the driver's process, and pickled again in a way that leaves such differences
out. "The same" must never be wrong, while "different" only costs a rerun. So objects are never
compared by their own `==`, and whatever raises is different. Classes of the script are compared by
the state that each pickle brings along.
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

from grid.api.pickling import serialize
from grid.api.pickling.classes import loading
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.ipc import wire
from grid.ipc.channel import ChannelClosed

BYTES_MAX = 8 << 20
"""Two bodies together; more is different without a look: results must not wait behind it."""
_SHARED = frozenset({str, bytes, tuple, frozenset, types.FunctionType})
"""Whether one object stands in two places, or two that are alike, makes no difference to these."""

_PurePickler: Any = pickle._Pickler  # the one of C can't be told how to write sets and strings


def same_items(message: wire.Compare, body: wire.Buffer) -> tuple[tuple[int, int], ...]:
    """The ranges of indexes whose items are the same in both segments of a Compare."""
    pair = _load(body, message.old_bytes, serialize.load_segment)
    if pair is None:
        return ()
    (old, old_states), (new, new_states) = pair
    if old.kind != new.kind or not len(old.items) == len(new.items) == message.count:
        return ()
    pairs = enumerate(zip(old.items, new.items, strict=True), message.first)
    return tuple((at, at + 1) for at, items in pairs if _alike(*items, old_states, new_states))


class Comparer:
    """Answers each Compare in a thread of its own, for what is unpickled may take long."""

    def __init__(self, send: Callable[[wire.Message], None]) -> None:
        self._send = send
        self._asked: queue.SimpleQueue[tuple[wire.Compare, wire.Buffer] | None] = (
            queue.SimpleQueue()
        )
        self._thread: threading.Thread | None = None

    def take(self, message: Any, body: wire.Buffer) -> None:
        """A frame has arrived."""
        if type(message) is wire.Compare:
            self._asked.put((message, body))
            if self._thread is None:  # a script may count its threads: as few as in its first run
                self._thread = threading.Thread(
                    target=self._answer, name="grid-comparer", daemon=True
                )
                self._thread.start()

    def stop(self) -> None:
        """Have the thread end."""
        self._asked.put(None)

    def _answer(self) -> None:
        with contextlib.suppress(ChannelClosed):
            while asked := self._asked.get():
                message, body = asked
                self._send(wire.Same(message.id, same_items(message, body)))


States = dict[type, list[Any]]


def _load(
    body: wire.Buffer, split: int, load: Callable[[Any], Any]
) -> tuple[tuple[Any, States], tuple[Any, States]] | None:
    """Both halves, each with the states that it brought along for its classes."""
    if len(body) > BYTES_MAX:
        return None
    view, loaded = memoryview(body), []
    for data in (view[:split], view[split:]):
        loading.states = {}
        try:
            loaded.append((load(bytes(data)), loading.states))
        except Exception:  # of the user's __setstate__, or a module that is not here
            return None
        finally:
            loading.states = None
    return loaded[0], loaded[1]


def _alike(old: Any, new: Any, old_states: States, new_states: States) -> bool:
    try:
        return _Canonical(old_states).written(old) == _Canonical(new_states).written(new)
    except Exception:  # of the user's __reduce__, or it lies too deep
        return False


class _Canonical(_PurePickler):  # type: ignore[misc]
    """Writes the same bytes for two things only if nobody could tell them apart."""

    dispatch_table = CloudPickler.dispatch_table

    def __init__(self, states: States) -> None:
        self._out = io.BytesIO()
        self._states = states
        super().__init__(self._out, 5)

    def written(self, value: Any) -> bytes:
        """Write a value; return all that was written."""
        self.save(value)
        return self._out.getvalue()

    def memoize(self, obj: Any) -> None:
        """Part of pickle: from now on, write of this object only where it was."""
        if type(obj) not in _SHARED:
            super().memoize(obj)

    def reducer_override(self, obj: Any) -> Any:
        """Part of pickle's protocol."""
        kind = type(obj)
        if kind is set or kind is frozenset:
            return kind, (sorted(obj, key=lambda item: _Canonical(self._states).written(item)),)
        if isinstance(obj, type):
            return id, (id(obj),), self._states.get(obj)
        return (bytes, (cloud_dumps(obj),)) if kind is types.FunctionType else NotImplemented
