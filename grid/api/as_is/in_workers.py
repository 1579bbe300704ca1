"""The functions that wrap a pool's calls, in the grid's workers and in the pool's own processes.

`grid submit --as-is` runs an unedited program that uses a standard pool, such as
`multiprocessing.Pool`. The pool still starts its local processes, but `router.py` sends a call to
the grid if it would give the same result there. The functions here run in two places:

- In the pool's own processes. These show the router what a call would have found in them: its
  global variables (`describe`) and the random generators (`generator_states`). They also run the
  calls that must stay local (`run_locally`).
- In the grid's workers, where `run_on_grid` imitates a process of the pool.

For example, a pool's initializer calls `numpy.random.seed(0)`. In a real pool, a process's second
call then continues the sequence of its first. `run_on_grid` gives the same behaviour in a worker,
by saving the generator's state after each call and restoring it before the next.
"""

from __future__ import annotations

import functools
import importlib
import pickle
from concurrent.futures import BrokenExecutor
from typing import TYPE_CHECKING, Any, Final

from grid.api.as_is import inherited
from grid.api.call_types import Args, Function, Kwargs
from grid.api.module_lookup import if_imported

if TYPE_CHECKING:
    from grid.api.as_is.short_calls import LocalLane

POOLS_MAX: Final = 64
"""The number of pools for which a worker keeps the states of the random generators."""
GENERATORS: Final = {
    "random": ("getstate", "setstate"),
    "numpy.random": ("get_state", "set_state"),
    "torch": ("get_rng_state", "set_rng_state"),
}
"""The modules with a global random generator, and their functions that read and set its state."""

# ---- in the pool's own processes ----

_postponed_initializer: list[functools.partial[Any]] = []
"""The user's initializer with its arguments. The list is empty if there is none, or it has run."""
_barrier: Any = None
"""A barrier for two processes, or None if the pool forks (see `generator_states`)."""
_lane: LocalLane


def postpone(
    initializer: Function | None,
    args: Args,
    barrier: Any,
    at_once: Function | None,
    lane: LocalLane,
) -> None:
    """Stand in for a pool's initializer, and save the real one for the first local call.

    If all calls go to the grid, the real one must not run here, because it may have side effects.
    `at_once` is an initializer that concerns only the pool's own processes.
    """
    global _barrier, _lane
    if at_once is not None:
        at_once()
    _barrier, _lane = barrier, lane
    _postponed_initializer[:] = (
        [] if initializer is None else [functools.partial(initializer, *args)]
    )


def run_locally(call: tuple[Any, Args, Kwargs]) -> Any:
    """Make a call in one of the pool's processes, after the postponed initializer."""
    if _postponed_initializer:
        _postponed_initializer[0]()
        _postponed_initializer.clear()
    function, args, kwargs = call
    return function(*args, **kwargs)


def run_short(named_call: tuple[str, tuple[Any, Args, Kwargs]]) -> Any:
    """Make a call that is too short for the grid in one of the pool's processes.

    The call comes with the name of the user's function.
    """
    name, call = named_call
    _lane.leftovers.note_call(name, call)
    return _lane.run(call)


def describe(loaded: set[str], call: Any) -> inherited.Checksums:
    """Return the checksums of the global variables that `call` and the initializer would use here.

    The router compares them with the values that the call would get on the grid. `loaded` names the
    modules that the script has imported. Caches that short calls have filled count as they were
    before. Raises StaysLocal.
    """
    scan = inherited.Scan()
    scan.collect((_postponed_initializer, call))
    return _lane.leftovers.discount(*inherited.walk(scan.code.values(), loaded))


def generator_states(call: Any) -> dict[str, bytes]:
    """Return the state of each imported random generator in this process.

    `call` is not used. Unpickling it has imported its modules, which may seed a generator.

    In a pool that doesn't fork, only a comparison of two processes shows whether a generator was
    seeded. The router therefore asks twice, and the barrier keeps one process from answering both.
    """
    if _barrier is not None:
        _barrier.wait()
    return {name: state for name in GENERATORS if (state := _state(name))}


# ---- in the grid's workers ----


def run_on_grid(
    pool: int,
    initial_states: dict[str, bytes],
    code: list[Any],
    prepared: Function,
    call: tuple[Any, Args, Kwargs],
) -> Any:
    """Run one call of the pool with the number `pool`, in a worker of the grid.

    The router binds the first four arguments in advance, and `call` is (function, args, kwargs).
    `initial_states` has the generators that begin alike in all of the pool's own processes.
    `prepared(f)` runs the pool's initializer if this worker has not done so, and then calls `f`.
    `code` is never read. The call's pickle refers to the script's functions and classes only by
    name, and passing them here makes the grid send their definitions and variables.

    The grid reseeds the random generators before each task. In a standard pool, a generator that
    was inherited or seeded at the start goes on from call to call. We therefore restore these
    *persistent* generators before each call, and save them afterwards.
    """
    states = _generators_of(pool)
    is_first = not states
    if is_first:
        # b"" marks a generator that is not persistent. These entries also keep `states` from being
        # empty at the next call.
        states.update(dict.fromkeys(GENERATORS, b"") | initial_states)
    persistent_generators = [name for name, state in states.items() if state]
    for name in persistent_generators:
        _restore(name, states[name])
    try:
        if is_first:
            states_before = {name: _state(name) for name in GENERATORS}
            # `int()` does nothing, so this runs only the initializer, to see what it seeds.
            prepared(int)
            persistent_generators += [
                name for name in GENERATORS if _state(name) != states_before[name]
            ]
        function, args, kwargs = call
        return prepared(functools.partial(function, *args, **kwargs))
    # The script expects the standard pool's own class of this error.
    except BrokenExecutor as error:
        from concurrent.futures.process import BrokenProcessPool

        raise BrokenProcessPool(str(error)) from error
    finally:
        states.update({name: _state(name) for name in persistent_generators})


def seed(module: str, *args: Any) -> None:
    """Seed a module's generator. Stored pickles of a pool's initializer may name this function."""
    importlib.import_module(module).seed(*args)


@functools.lru_cache(POOLS_MAX)
def _generators_of(pool: int) -> dict[str, Any]:
    """Return a pool's saved generator states. The cache keeps this dictionary between calls."""
    return {}


def _state(name: str) -> bytes:
    """Return a generator's state in a form that can be compared, or b"" if it isn't imported."""
    read = if_imported(name, GENERATORS[name][0])
    if read is None:
        return b""
    return pickle.dumps(read().tolist() if name == "torch" else read())


def _restore(name: str, data: bytes) -> None:
    module = importlib.import_module(name)
    state = pickle.loads(data)
    getattr(module, GENERATORS[name][1])(module.ByteTensor(state) if name == "torch" else state)
