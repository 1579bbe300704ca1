"""Unpickles the functions and arguments of a worker's tasks, and caches them for later tasks.

A worker receives tasks in bundles (`wire.Run` messages). Each bundle names a function that the
peer has sent before. It also comes with a segment, which holds the pickled arguments of
consecutive tasks. A bundle may cover only a part of its segment.

A function comes with *states*: the settings of the script's process, which are applied here before
it runs. A *pool* is one of the script's process pools or executors. A new pool's tasks must start
from the script's state, as forked processes would, although this worker may have run other tasks.
Two entries of the states identify a pool. `initializers.FRESH` is present for every pool, and
`initializers.POOL` only for one with an initializer.
"""

from __future__ import annotations

import mmap
import os
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat
from operator import is_
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

from grid.api import refs
from grid.api.analysis import import_differences, lost_updates
from grid.api.analysis.guard import Guard
from grid.api.analysis.uses import uses_of
from grid.api.folders import outside_writes, touches
from grid.api.pickling import main_module, serialize
from grid.api.pickling.definitions import DEFINITIONS
from grid.api.pickling.functions import States, load_function, load_states, unwrap
from grid.api.session import function_table, initializers, process_state
from grid.api.settings import captured_objects, pristine, script_aliases, threads
from grid.api.settings.captured_objects import LINKED
from grid.api.settings.modules import MODULES
from grid.api.settings.script_aliases import ALIASES
from grid.api.settings.values.watched_values import Target, label_of
from grid.ipc import file_use, wire
from grid.worker.child import kept_caches

if TYPE_CHECKING:
    from grid.worker.child.early_imports import EarlyImports

SEGMENTS_KEPT: Final = 2
"""The number of partly used segments to cache. The next bundle often needs the remaining arguments
of such a segment.
"""
NAMES_KEPT: Final = 64
"""The number of functions that `_warn_of_leftovers` remembers as already checked."""
_USED: Final = object()
"""Takes the place of an argument in a cached segment once a task has been given that argument."""


class OutdatedWorkerError(Exception):
    """A function needs the job's own modules or folder in a state that this process can't give."""


class LoadedFunction:
    """An unpickled function. It must run under `states`, the settings of the script's process."""

    __slots__ = ("caches", "function", "guard", "has_own_seed", "states")

    def __init__(
        self, function: Callable[..., Any], states: States, caches: kept_caches.Bindings
    ) -> None:
        self.function = function
        self.caches = caches
        """The script's `functools.cache` functions that `function` uses. Other loaded functions may
        share them, so `kept_caches.bind` must point them at this one's globals before it runs.
        """
        self.has_own_seed = False
        """True if the function's initializer has seeded PyTorch."""
        self.states = states
        self.guard = Guard(function, states) if lost_updates.NAME in states else None
        """Detects a task's changes to data that the script expects to see (`lost_updates`)."""

    def watch_again(self) -> None:
        """Reset the guard, so that it doesn't report the changes made by a pool's initializer."""
        if self.guard is not None:
            self.guard.reset(self.function, self.states)


def _load(pickled: memoryview, states: States) -> Callable[..., Any]:
    """Unpickle a function. Where possible, it gets the modules' own objects and not copies."""
    if LINKED in states:
        main_module.prepare_subclasses(pickled)
        if (function := captured_objects.load(states[LINKED])) is not None:
            main_module.complete_if_needed()
            return function
    return load_function(pickled)


class Loader:
    """The cache of one worker's functions and segments."""

    def __init__(self) -> None:
        self.pickled: dict[int, Any] = {}
        """The functions that have arrived but have not been unpickled yet, by number."""
        self.forked = False
        """True if this process has forked during the bundle. The forked child may still have the
        bundle's shared memory mapped.
        """
        self.early_imports: EarlyImports | None = None
        """The imports that this worker has made ahead, until its first function has been loaded."""
        self._functions: dict[int, LoadedFunction] = {}
        self._mains: WeakValueDictionary[Any, main_module.TaskMain] = WeakValueDictionary()
        """The `__main__` of each pool with an initializer."""
        self._applied_states: States | None = {}
        """The settings that are applied to this process, or None if applying them has failed."""
        self._function_names: deque[str] = deque(maxlen=NAMES_KEPT)
        MODULES.report = import_differences.report
        self._threads = 0
        self._pool: object = None
        """The latest pool whose tasks have run here. It is None before any task, and () if only
        tasks outside of pools have run.
        """
        self._linked_by_pools: set[Target] = set()
        """The modules' objects for which pools' functions have aliases (see `function`)."""
        self._caches = kept_caches.KeptCaches()
        self._segments: deque[tuple[wire.Run, Any, serialize.Segment]] = deque(maxlen=SEGMENTS_KEPT)
        """The partly used segments, as (bundle, its message's body, unpickled segment)."""
        self._mapped: mmap.mmap | None = None
        os.register_at_fork(after_in_parent=self._note_fork)

    def _note_fork(self) -> None:
        self.forked = True

    def function(self, run: wire.Run) -> LoadedFunction:
        """Apply the settings of the bundle's function to this process, and return the function.

        Raises OutdatedWorkerError. Any exception from unpickling propagates to the caller.
        """
        data = self.pickled.get(run.fn)
        # `pickled` has a function only until its first use. Each loaded function has its own
        # `states` object, so a different object means that another function has run in between.
        if data is None:
            cached_function = self._functions[run.fn]
            if cached_function.states is not self._applied_states:
                self._check_pool(cached_function.states)
                kept_caches.bind(cached_function.caches)
            self._apply_states(cached_function.states, run.threads)
            return cached_function
        pickled_states, pickled = unwrap(function_table.fetched(data))
        states = load_states(pickled_states)
        self._check_pool(states)
        if self.early_imports is not None and self.early_imports.is_spoiled(states):
            raise OutdatedWorkerError
        self.early_imports = None
        # All functions of a pool with an initializer share one `__main__`, so that they see the
        # globals that the initializer has set. `script` is the state with the script's definitions.
        if (initializer_pool := states.get(initializers.POOL)) and (
            script := states.get(DEFINITIONS.name)
        ):
            script.module = self._mains.setdefault(initializer_pool, main_module.TaskMain(script))
        self._apply_states(states, run.threads)
        # Unpickling must not reset the functions and classes that an initializer has changed.
        with main_module.after_initializer():
            function, caches = self._caches.load(partial(_load, pickled, states), states)
        # An alias is a global of the script that is also a module's object, as after `from config
        # import OPTIONS`. It arrives as a copy, which `link` replaces with the module's object.
        if ALIASES in states:
            # An initializer's changes must reach a module that only a later function imports.
            if initializer_pool:
                script_aliases.import_modules(states[ALIASES])
            linked = script_aliases.link(states[ALIASES])
            if initializers.FRESH in states:
                self._linked_by_pools |= linked
        if initializers.FRESH in states and LINKED in states:
            self._linked_by_pools |= states[LINKED][1].keys()
        if initializers.FRESH not in states:
            self._warn_of_leftovers(function)
        loaded = self._functions[run.fn] = LoadedFunction(function, states, caches)
        del self.pickled[run.fn]
        return loaded

    def _warn_of_leftovers(self, function: Callable[..., Any]) -> None:
        """Warn if a new function uses a module's object in which tasks have changed a setting.

        Suppose that tasks set `config.OPTIONS["rate"]`, and the script then assigns the default
        rate. In the script, that is no change, so nothing is sent and this worker keeps a task's
        rate. We can't simply undo such a change, because it may be part of data that is loaded only
        once.
        """
        name = function_table.function_name(function)
        is_new = name not in self._function_names
        self._function_names.append(name)
        is_first = len(self._function_names) == 1 and not self._pool
        if not is_new or is_first or os.environ.get(lost_updates.SETTING) == "0":
            return
        for value in pristine.left_by_tasks():
            if id(value.root) in uses_of(function).module_ids:
                outside_writes.current.warn(
                    f"{name} uses {label_of(value.target)}, in which earlier tasks have left their "
                    "changes, so its results may depend on the worker. Have those tasks change a "
                    "copy"
                )

    def _check_pool(self, states: States) -> None:
        """Record the pool of the next tasks, or raise OutdatedWorkerError if they can't run here.

        A pool expects the job's own modules to be as the script has them. A worker is unfit if it
        comes from other work, and a task may have changed those modules. Tasks outside of pools
        don't replace the recorded pool. They refuse a worker only if a pool's tasks have changed a
        module's value through one of the script's globals, which a forked process keeps to itself.
        """
        pool = states.get(initializers.FRESH, ())
        # `is_pristine` is false if a task may have changed the job's own modules.
        if pool and self._pool not in (None, pool) and not pristine.is_pristine():
            raise OutdatedWorkerError
        is_leaving_pool = not pool and initializers.FRESH in (self._applied_states or ())
        if is_leaving_pool and any(map(pristine.is_changed_by_tasks, self._linked_by_pools)):
            raise OutdatedWorkerError
        self._pool = pool or self._pool or ()

    def forget(self, fn: int) -> None:
        """Discard function number `fn`, which no further bundle will use."""
        self.pickled.pop(fn, None)
        self._functions.pop(fn, None)

    def _apply_states(self, states: States, count: int) -> None:
        """Apply a function's settings and a limit of `count` threads, unless they already apply."""
        if states is not self._applied_states or count != self._threads:
            # The next lines may fail halfway. With None here, the next function then applies all
            # its settings again.
            self._applied_states = None
            touches.current.enter(states.get(file_use.STATE))
            import_differences.expect(states.get(import_differences.SUMMARY))
            process_state.enter(states)
            import_differences.compare()
            if count:
                threads.limit(count)
            self._applied_states = states
            self._threads = count

    def arguments(
        self, run: wire.Run, body: Any, function: Callable[..., Any]
    ) -> tuple[Callable[[Any], Any], Sequence[Any], int]:
        """Return a callable that runs one task, its argument for each task, and the segment's kind.

        Any exception from unpickling propagates to the caller.
        """
        # The segment begins at task `run.first`. If that is 100, the bundle of tasks [110, 120)
        # uses the items [10, 20).
        lo = run.lo - run.first
        hi = run.hi - run.first
        segment = self._cached_segment(run, body, lo, hi)
        if segment is None:
            # The segment is either in the file `run.path` or in the message's body.
            data = self._map(run) if run.path else body
            # A file that the arguments name counts as one that this worker's tasks have used.
            touches.current.add_arguments(data)
            # As for functions, unpickling must not undo the changes of a pool's initializer.
            if initializers.has_begun:
                with main_module.after_initializer():
                    segment = serialize.load_segment(data)
            else:
                segment = serialize.load_segment(data)
            if len(segment.items) > hi - lo:
                self._segments.append((run, body, segment))
        items = segment.items
        if len(items) > hi - lo:
            part = items[lo:hi]
            # A task may modify its argument, so a cached argument must not be used twice. Replacing
            # the argument with a marker also lets its memory be freed after the task.
            if isinstance(items, list):
                items[lo:hi] = [_USED] * (hi - lo)
            items = part
        if len(items) != hi - lo:
            raise serialize.SegmentError(f"tasks [{run.lo}, {run.hi}) are not in their segment")
        import_differences.raise_failure()
        return refs.bind(segment, function), items, segment.kind

    def _cached_segment(
        self, run: wire.Run, body: Any, lo: int, hi: int
    ) -> serialize.Segment | None:
        """Return the bundle's segment from the cache.

        Return None if the segment is not cached, or if any of its arguments [lo, hi) was already
        used.
        """
        for cached_run, cached_body, segment in self._segments:
            if (
                (cached_run.stage, cached_run.first, cached_run.path)
                == (run.stage, run.first, run.path)
                and cached_body == body
                and not (
                    isinstance(segment.items, list)
                    and any(map(is_, segment.items[lo:hi], repeat(_USED)))
                )
            ):
                return segment
        return None

    def _map(self, run: wire.Run) -> memoryview:
        """Map the file with the bundle's arguments."""
        try:
            view = serialize.map_file(run.path)
        except (FileNotFoundError, PermissionError, ProcessLookupError):
            # Shared memory vanishes if the script's process is killed. In that case, exit instead
            # of raising, so that the task is retried and not blamed for the error.
            if run.shared:
                os._exit(1)
            raise
        if run.shared and isinstance(view.obj, mmap.mmap):
            self._mapped = view.obj
        return view

    def unmap(self) -> bool:
        """Unmap the bundle's shared memory.

        Return False if a task or a forked child may still be using the memory.
        """
        mapping = self._mapped
        self._mapped = None
        try:
            if mapping is not None:
                mapping.close()
        except BufferError:
            return False
        return not self.forked
