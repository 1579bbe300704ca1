"""Lets a script's cached function keep its results when a worker loads another task function.

Each task function arrives with its own copy of the script's globals, so a function with
`functools.cache` arrives empty. A loop that sends a new partial or closure in each round would
then load its model again and again. For example, a script calls
`grid.map(partial(score, rate), rows)` for ten rates, and `score` calls a cached `load_model()`. A
worker gets ten task functions, but should load the model only once.

The worker therefore remembers the latest copy of each cached global function, and puts it in the
place of a new one if its results are still valid. That takes two things to be unchanged:

- The function's pickle, which covers its code and the globals that it may read. The old copy is
  pickled as it is now. If it has changed a global as a side effect, the two therefore differ.
- Its *context*, which is whatever else could affect the results (see `_context`): the caller's
  settings, modules and `grid.setup` functions, the pool that the call belongs to, and the files
  that the function may have read.

Here a *cache* is the wrapper that `functools.cache` returns. Keeping one raises two problems:

- Its misses must be computed with the globals of the task function that is running, but a cache's
  function can't be replaced. A worker therefore unpickles each cache as cache -> partial ->
  function. That partial is the *forwarder* (`reducers.forwarders`), and `bind` redirects it.
- Its results may be instances of the script's classes, of which each task function normally gets
  new copies. `isinstance` would then fail, so `load` gives the new task function the old classes.

A `Script` is the snapshot of the script's globals that came with one task function. Its `module` is
the substitute for `__main__` that the worker builds from it, and `main_module.enter` installs that
module as `__main__`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import types
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

from grid.api.analysis.uses import texts_in, uses_of
from grid.api.folders import folder, touches
from grid.api.pickling import main_module, reducers
from grid.api.pickling.functions import States
from grid.api.pickling.main_module import Script
from grid.api.pickling.pickler import CloudPickler
from grid.api.session import initializers

Bindings = list[tuple[Any, Callable[..., Any]]]
"""The caches of one task function, each with the function that computes its misses."""


class _Kept(NamedTuple):
    """A cache that is kept for later task functions, and the `function` that it last wrapped."""

    cache: Any
    function: Callable[..., Any]
    script: Script
    """The script's globals, to which `function` belongs."""
    context: object
    """The value of `_context` when the cache was last loaded."""


class KeptCaches:
    """The latest copy of each of the script's cached functions in this worker."""

    def __init__(self) -> None:
        self._kept: dict[str, _Kept] = {}
        """The caches by their global name in the script."""
        # From now on, each cache that this process unpickles gets a forwarder.
        reducers.forwarders = weakref.WeakKeyDictionary()

    def load(self, load: Callable[[], Any], states: States) -> tuple[Any, Bindings]:
        """Return the task function that `load` unpickles, and the caches that it uses.

        `states` has the caller's process state that came with the function, and its entry "main" is
        the `Script`. `load` runs a second time if a kept cache uses the script's classes, so that
        the function gets those same ones. The returned caches may be shared with other task
        functions, so pass them to `bind` whenever this function is to run again.
        """
        function = load()
        script = states.get("main")
        # The functions of a pool with an initializer (`POOL`) already share one `__main__`.
        if script is None or initializers.POOL in states or not (caches := _caches()):
            return function, []
        contexts = {name: _context(cache, states) for name, cache in caches.items()}
        classes: dict[str, type] = {}
        valid_names = [
            name for name in caches if self._is_valid(name, script, contexts[name], classes)
        ]
        # `_is_valid` has filled `classes` with the old classes that the valid caches use. Load the
        # function again, into a new `__main__` whose table of classes starts with those.
        if classes:
            script.module = main_module.TaskMain(script)
            script.module.classes.update(classes)
            main_module.enter(script)
            function = load()
            caches = _caches()
        # Put each valid old cache in the place of its new, empty copy. Either way, the newly loaded
        # function computes the misses.
        bindings: Bindings = []
        for name, new_cache in caches.items():
            cache = self._kept[name].cache if name in valid_names else new_cache
            # Replace it both in the module's table of unpickled definitions and in its globals.
            script.module.named[name] = main_module.namespace()[name] = cache
            self._kept[name] = _Kept(cache, new_cache.__wrapped__, script, contexts[name])
            bindings.append((cache, new_cache.__wrapped__))
        bind(bindings)
        return function, bindings

    def _is_valid(
        self, name: str, script: Script, context: object, classes: dict[str, type]
    ) -> bool:
        """Return True if the kept cache `name` has results, and they are valid for `script`.

        In that case, the script's classes that its function uses are added to `classes`.
        """
        kept = self._kept.get(name)
        if kept is None or kept.context != context or not kept.cache.cache_info().currsize:
            return False
        new_cache = main_module.namespace()[name]
        # The parameters are `maxsize` and `typed`.
        if kept.cache.cache_parameters() != new_cache.cache_parameters():
            return False
        # A user's pickling methods may raise anything.
        with contextlib.suppress(Exception):
            # Each copy is pickled while its own globals are installed as `__main__`.
            try:
                main_module.enter(kept.script)
                old_digest, used_definitions = _digest(kept.function)
            finally:
                main_module.enter(script)
            if old_digest == _digest(new_cache.__wrapped__)[0]:
                old_classes = kept.script.module.classes  # type: ignore[union-attr]
                classes.update(
                    (key, cls) for key, cls in old_classes.items() if cls in used_definitions
                )
                return True
        return False


def bind(bindings: Bindings) -> None:
    """Make caches compute their misses with the globals of the task function that runs next."""
    for cache, function in bindings:
        cache.__wrapped__ = function
        # A partial's `func` is read-only, so we set its whole state: (func, args, keywords, dict).
        reducers.forwarders[cache].__setstate__((function, (), {}, None))  # type: ignore[index]


def _caches() -> dict[str, Any]:
    """Return the caches that were unpickled into the current `__main__`, by global name."""
    definitions = getattr(main_module.current(), "named", {})
    return {
        name: definition
        for name, definition in definitions.items()
        if type(definition) is reducers.CACHE and definition in reducers.forwarders  # type: ignore[operator]
    }


def _context(cache: Any, states: States) -> object:
    """Return a value that changes if the function's results may change while its pickle doesn't.

    The value is only compared for equality. It covers the caller's state, and the files.
    """
    # The entry `FRESH` identifies the pool or executor, and `step[0]` is the key of a set-up.
    settings = [states.get(name) for name in ("process", "modules", "sources", initializers.FRESH)]
    setups = [step[0] for step in states.get("setups", ())]
    # A worker with its own copy of the job's folder tracks which files its tasks read. `changes`
    # counts how often the caller has changed one of those.
    if folder.current is not None:
        return settings, setups, touches.current.changes
    # Under `python job.py`, workers use the user's own folder, and nothing tracks their reads. Any
    # string that the function uses may be a path, so we compare the files that have such names.
    uses = uses_of(cache.__wrapped__)
    if not uses.is_complete:
        # The function's uses are not all known. A new object equals no earlier context, so the
        # cache is not reused.
        return object()
    possible_paths = texts_in(uses)
    return (
        settings,
        setups,
        [_versions(path) for path in possible_paths if os.access(path, os.F_OK)],
    )


def _versions(path: str) -> list[tuple[int, int]]:
    """Return the size and time of a file, or of those directly in a folder."""
    with contextlib.suppress(OSError):
        # The empty name stands for `path` itself.
        names = sorted(os.listdir(path)) if os.path.isdir(path) else [""]
        stats = (os.stat(os.path.join(path, name).removesuffix("/")) for name in names)
        return [(stat.st_size, stat.st_mtime_ns) for stat in stats]
    return []


def _digest(function: Any) -> tuple[bytes, list[Any]]:
    """Return a hash of a function's pickle, and the functions and classes within it."""
    digest = hashlib.sha256()
    pickler = CloudPickler(types.SimpleNamespace(write=digest.update))
    # Pickle writes a repeated object as a reference, so its bytes depend on whether equal strings
    # are one object. That varies between task functions, so strings are replaced by their hashes.
    pickler.persistent_id = lambda part: hash(part) if type(part) in (str, bytes) else None
    pickler.dump(function)
    return digest.digest(), pickler.by_value
