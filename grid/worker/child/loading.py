"""Loads a worker's functions and the segments of their arguments, and keeps what the next bundle
most likely needs again."""

from __future__ import annotations

import contextlib
import mmap
import os
from collections import deque
from collections.abc import Callable, Sequence
from itertools import repeat
from operator import is_
from typing import Any, Final

from grid.api import refs
from grid.api.analysis import lost_updates
from grid.api.pickling import serialize
from grid.api.pickling.functions import States, load_function, load_states, unwrap
from grid.api.session import function_table, process_state
from grid.ipc import wire
from grid.platform import memory
from grid.worker.child import threads

SEGMENTS_KEPT: Final = 2
"""Segments of which parts were run: the next bundle most likely is the rest of one."""
_USED: Final = object()


class LoadedFunction:
    """A function and what it expects the process to be like."""

    __slots__ = ("function", "guard", "states")

    def __init__(self, function: Callable[..., Any], states: States) -> None:
        self.function = function
        self.states = states
        self.guard = (
            lost_updates.Guard(function, *states[lost_updates.NAME])
            if lost_updates.NAME in states
            else None
        )


class Loader:
    """The functions and segments of a worker."""

    def __init__(self) -> None:
        self.pickled: dict[int, Any] = {}
        """Functions that no bundle has needed yet, by number."""
        self.forked = False
        """This process has forked since it was given shared memory: another maps that, too."""
        self._functions: dict[int, LoadedFunction] = {}
        self._entered: States | None = {}
        """What the process is like now."""
        self._threads = 0
        self._segments: deque[tuple[wire.Run, Any, serialize.Segment]] = deque(maxlen=SEGMENTS_KEPT)
        self._mapped: mmap.mmap | None = None
        os.register_at_fork(after_in_parent=self._fork)

    def _fork(self) -> None:
        self.forked = True

    def function(self, run: wire.Run) -> LoadedFunction:
        """Return the bundle's function, in a process as it expects. Raises what loading raised."""
        data = self.pickled.get(run.fn)
        if data is None:
            known = self._functions[run.fn]
            self._enter(known.states, run.threads)
            return known
        around, pickled = unwrap(function_table.fetched(data))
        states = load_states(around)
        self._enter(states, run.threads)
        loaded = self._functions[run.fn] = LoadedFunction(load_function(pickled), states)
        del self.pickled[run.fn]
        return loaded

    def forget(self, fn: int) -> None:
        """No bundle needs this function any more."""
        self.pickled.pop(fn, None)
        self._functions.pop(fn, None)

    def _enter(self, states: States, count: int) -> None:
        if states is not self._entered or count != self._threads:
            self._entered = None  # should this fail half way, the next function enters anew
            process_state.enter(states)
            if count:
                threads.limit(count)
            self._entered, self._threads = states, count

    def arguments(
        self, run: wire.Run, body: Any, function: Callable[..., Any]
    ) -> tuple[Callable[[Any], Any], Sequence[Any]]:
        """Return the call to make and its items. Raises what loading them raised."""
        lo, hi = run.lo - run.first, run.hi - run.first
        segment = self._known(run, body, lo, hi)
        if segment is None:
            segment = serialize.load_segment(self._map(run) if run.path else body)
            if len(segment.items) > hi - lo:
                self._segments.append((run, body, segment))
        items = segment.items
        if len(items) > hi - lo:
            part = items[lo:hi]
            # each is used once: tasks may change their arguments, and memory comes back
            if isinstance(items, list):
                items[lo:hi] = [_USED] * (hi - lo)
            items = part
        if len(items) != hi - lo:
            raise serialize.SegmentError(f"tasks [{run.lo}, {run.hi}) are not in their segment")
        return refs.bind(segment, function), items

    def _known(self, run: wire.Run, body: Any, lo: int, hi: int) -> serialize.Segment | None:
        """Return the bundle's segment if it was loaded before and these items are unused."""
        for other, data, segment in self._segments:
            if (
                (other.stage, other.first, other.path) == (run.stage, run.first, run.path)
                and data == body
                and not (
                    isinstance(segment.items, list)
                    and any(map(is_, segment.items[lo:hi], repeat(_USED)))
                )
            ):
                return segment
        return None

    def _map(self, run: wire.Run) -> memoryview:
        """Map the bundle's file, and shared memory at once: a few pages at a time is slow."""
        try:
            view = serialize.map_file(run.path)
        except (FileNotFoundError, PermissionError, ProcessLookupError):
            # its driver was killed. The task is not to blame, and a worker's death doesn't count
            # against it
            if run.shared:
                os._exit(1)
            raise
        if run.shared and isinstance(view.obj, mmap.mmap):
            self._mapped = view.obj
            with contextlib.suppress(OSError):
                memory.populate(view.obj, 0, len(view.obj), writable=False)
        return view

    def unmap(self) -> bool:
        """Let go of shared memory. Return whether no task has kept it, or forked."""
        mapping, self._mapped = self._mapped, None
        try:
            if mapping is not None:
                mapping.close()
        except BufferError:
            return False
        return not self.forked
