"""Decides whether the calls of one standard pool run on the grid or in the pool's own processes.

**The problem.** With `grid submit --as-is`, the calls of an unedited program's
`multiprocessing.Pool` or `ProcessPoolExecutor` run on the grid, and must give the same results. But
a function also reads global variables, whose values depend on the process:

- In the *pool's own processes*, they are as they were at the fork, or after a fresh import.
- In a *worker* of the grid, the user's variables have the script's present values, which are sent
  with the function. A library's variables are as the worker's own import has made them.

For example, a script forks a pool while `SCALE` is 1, and then sets `SCALE = 2`. A function that
reads `SCALE` would see 1 in the pool and 2 on the grid, so its calls must stay local.

**The approach.** Each pool still starts its own processes, and gets a `Router` (see `pools.py`). A
call goes to the grid if it shares nothing with other processes, if it can be pickled, and if its
code would find the same variables there. To find that out:

1. A `Scan` collects the functions and classes in the call (see `inherited.py`).
2. If one of them is new, a process of the pool reports checksums of the variables that they use.
3. The checksums of libraries' variables are compared with a worker's. Those of the user's variables
   are compared with the script's, and again whenever the grid pickles that code anew.

The decision is made before a call runs. After the first call that can't run on the grid, all of the
pool's further calls stay local too. That is correct at any time, since a pool never promises which
of its processes gets a call. For the same reason, short calls may stay local for a while (see
`short_calls.py`).
"""

from __future__ import annotations

import contextlib
import itertools
import operator
import re
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any, Final

import msgspec

from grid.api.analysis.uses import uses_of
from grid.api.as_is import import_settings, in_workers, inherited, library_settings
from grid.api.as_is.inherited import Checksums, Scan, StaysLocal
from grid.api.as_is.pickled_call import CallPickler, PickledCall
from grid.api.as_is.short_calls import SLOW_START, LocalLane, Pace, pace_of
from grid.api.call_types import Args, Function
from grid.api.calls import DEFAULT, Options, submit
from grid.api.errors import GridError, tell
from grid.api.executor import PREPARED_MAX, Executor
from grid.api.pickling import paths
from grid.api.pickling.module_origin import is_library_function, is_user_code
from grid.api.session.current import current
from grid.api.session.function_table import Fixed, StandardPool, function_name
from grid.api.settings.process import PROCESS
from grid.api.stages.futures import OnDone
from grid.ipc import wire

REASONS_MAX: Final = 10
"""The number of different reasons for local pools that one job prints."""
_CHUNK_RUNNERS: Final = "mapstar", "starmapstar"
"""The functions by which a `Pool` runs a chunk. Their argument is (function, items)."""
_WRAPPER_NAME: Final = re.compile(r"^_|<lambda>")

AskPool = Callable[[Function, Any], Callable[[], Any]]
"""Starts `function(argument)` in one of a pool's own processes. It returns a function that waits
for the result, so `ask_pool(f, x)()` is a blocking call.
"""

_pool_numbers = itertools.count()
_told: set[str] = set()
_has_told_of_short_calls = False
_worker_checksums: Checksums = {}
"""The checksums of libraries' variables, as a worker of the grid has last reported them."""


def say_local(reason: Exception | str) -> None:
    """Tell the user why a pool stays on the script's machine, once for each reason."""
    if not isinstance(reason, StaysLocal | str):
        reason = f"its calls can't be sent ({type(reason).__name__}: {reason})"
    line = str(reason).partition("\n")[0]
    if len(_told) < REASONS_MAX:
        _tell_once(f"a process pool stays local, because {line}", _tell_leader)


def say_short(name: str, pace: Pace, *, are_kept: bool) -> None:
    """Tell the user, once in a job, that a function's calls are too short for the grid."""
    global _has_told_of_short_calls
    if _has_told_of_short_calls:
        return
    _has_told_of_short_calls = True
    fact = f"the calls of {name} take {pace.mean_s * 1e3:.1f} ms, too little to gain from the grid"
    if are_kept:
        _tell_leader(f"{fact}, so the pool's own processes take over while they stay short")
    else:
        tell(f"{fact}. Give each call more work, or omit --as-is")


def _tell_leader(sentence: str) -> None:
    """Have the leader say why calls run locally, in the job's summary or else as a notice."""
    with contextlib.suppress(GridError):
        current().send(wire.Print(-1, -1, wire.LOCAL_POOL_FD), sentence.encode(errors="replace"))


def _tell_once(line: str, say: Callable[[str], None] = tell) -> None:
    if line not in _told:
        _told.add(line)
        say(line)


def per_machine(size: int | None) -> Options:
    """Return the options for a new pool that runs at most `size` calls on each machine."""
    limit = None if size is None else (next(_pool_numbers), int(size))
    return Options(msgspec.structs.replace(DEFAULT._options, per_machine=limit))


def _function_of(call: Any) -> Any:
    """Return the function that the program has given to the pool for this call."""
    function, args, _ = call
    if type(function) is FunctionType and function.__name__ in _CHUNK_RUNNERS:
        return args[0][0]
    # An executor's `map` binds the function to one that runs a chunk.
    if type(function) is partial and function_name(function) == "_process_chunk":
        return function.args[0]
    return function


def _stage_name(function: Any, scan: Scan) -> str:
    """Return the name of the user's function in a call of `function`, whose code is in `scan`.

    A library often wraps that in an object or a function of its own, as SciPy's optimizers do.
    """
    name = function_name(function)
    definitions = [
        definition
        for definition in scan.code.values()
        if type(definition) is FunctionType or definition is type(function)
    ]
    names = [function_name(each) for each in definitions if is_user_code(str(each.__module__))]
    # Without a function of the user's, a library's public function is better than its wrapper.
    if not names and _WRAPPER_NAME.search(name):
        names = [*itertools.filterfalse(_WRAPPER_NAME.search, map(function_name, definitions))]
        names = [each for each in names if each not in _CHUNK_RUNNERS]
    return names[0] if names and name not in names else name


class LostStateError(GridError):
    """A call needs what earlier calls have left in their processes, so it can't run anywhere."""


class Router:
    """Routes the calls of one pool. The constructor raises if the initializer can't be sent."""

    def __init__(
        self,
        size: int | None,
        initializer: Function | None,
        initargs: Args,
        forks: bool,
        uses_dill: bool,
        lane: LocalLane,
    ) -> None:
        """`size` limits the calls that run at once on each machine, unless it is None.

        `forks` is True if the pool forks its processes, and False if they import the script afresh.
        `uses_dill` is True for a pool of the package `multiprocess`.
        """
        scan = Scan()
        scan.collect((initializer, initargs))
        self._initial_code = [*scan.code.values()]
        """The functions and classes in the initializer and its arguments."""
        # This is called only to raise early if the initializer's variables can't be sent.
        inherited.checksums(self._initial_code)
        self._has_initializer = initializer is not None
        # Without a fork, the pool pickles an initializer such as `random.seed` together with its
        # generator, so it seeds only a copy. It must have no effect on the grid either.
        if not forks and is_library_function(initializer):
            initializer = None
        self.executor = Executor(None, initializer, initargs, options=per_machine(size))
        self.is_local = False
        """True once a call could not go to the grid. All later calls then stay local."""
        self._pool_number = next(_pool_numbers)
        self._forks = forks
        self._lane = lane
        settings = PROCESS.capture()
        self._settings = {} if settings is None else {PROCESS.name: settings}
        """The process-wide settings, such as environment variables, when the pool was made."""
        self._uses_dill = uses_dill
        self._set_by_initializer = uses_of(initializer).bound
        """The variables that the initializer assigns, which a fresh process need not have."""
        self._wrappers: dict[str, tuple[dict[object, Any], Checksums, Fixed]] = {}
        """The cache of `_wrapper_for`, by the function's name. An entry has the functions and
        classes seen in its calls, the checksums of their variables, and the wrapper to submit.
        """
        self._assigned_on_grid: set[str] = set()
        """The variables that the calls on the grid may have assigned in their workers."""
        self._generator_states: dict[str, bytes] | None = None
        """The random generators' states with which all of the pool's processes begin."""
        self._lock = threading.RLock()

    def submit(
        self,
        call: Any,
        run_locally: Callable[[Function, Any], Any],
        ask_pool: AskPool,
        on_done: OnDone | None = None,
    ) -> Any:
        """Start a call, which is (function, args, kwargs), and return its future.

        If it stays local, return `run_locally(function, argument)`, which starts a call in the
        pool's own processes. Raises LostStateError.
        """
        with self._lock:
            if self.is_local:
                return run_locally(in_workers.run_locally, call)
            called = _function_of(call)
            called_name = function_name(called)
            pace = pace_of(called_name)
            if pace.is_short and self._may_keep_short_calls and self._lane.admit():
                return run_locally(in_workers.run_short, (called_name, call))
            try:
                scan = Scan()
                portable_call = call
                # Pickling can change an object, so a call is pickled once, and those bytes serve
                # everywhere. That doesn't work for `multiprocess`, which pickles with dill.
                if self._uses_dill:
                    scan.collect_call(call)
                else:
                    pickler = CallPickler()
                    call = pickler.pickled(call)
                    scan.collect(pickler.code_to_send())
                    # Each worker has the job's folder at another path.
                    portable_call = PickledCall(paths.relocatable(call.data))
                name = _stage_name(called, scan)
                function = self._wrapper_for(name, scan, call, ask_pool)
                if pace.note_sent(self._lane.processes):
                    say_short(name, pace, are_kept=self._may_keep_short_calls)
                # With `may_raise`, a failure to send the call is raised here instead of being set
                # on its future, so that the call can still run locally.
                future = self.executor._start(
                    function, (portable_call,), {}, on_done, may_raise=True
                )
            except (LostStateError, InterruptedError):
                raise
            # If the call is at fault, the pool itself will report that in its usual way.
            except Exception as error:
                self.is_local = True
                say_local(error)
            else:
                if self._may_keep_short_calls:
                    SLOW_START.wait_for(future)
                return future
        return run_locally(in_workers.run_locally, call)

    @property
    def _may_keep_short_calls(self) -> bool:
        """False if calls would change the pool's processes, which later calls are compared with."""
        return not (self._has_initializer or self._assigned_on_grid)

    def terminate(self, error: Exception | None = None) -> None:
        """End the calls on the grid, and say so, since a local process would leave its files.

        Their futures fail with `error`, or are cancelled if there is none.
        """
        # `_abort` returns the number of calls that it has ended.
        if self.executor._abort(wait=False, error=error):
            _tell_once(
                "a pool was terminated with unfinished calls. The grid keeps no file that those "
                "calls have written: if you need such files, wait for the calls or omit --as-is"
            )

    def _initial_states(self, call: Any, ask_pool: AskPool) -> dict[str, bytes]:
        """Return the states of the generators that begin alike in all of the pool's processes.

        A fork copies every generator but `random`, which Python reseeds. Without a fork, a module
        may seed one while it is imported. Only a comparison of two processes shows that.
        """
        first = ask_pool(in_workers.generator_states, call)
        if self._forks:
            return {name: state for name, state in first().items() if name != "random"}
        second = ask_pool(in_workers.generator_states, call)
        return dict(first().items() & second().items())

    def _wrapper_for(self, name: str, scan: Scan, call: Any, ask_pool: AskPool) -> Fixed:
        """Return the wrapper around `in_workers.run_on_grid` that runs `call` on the grid.

        The wrapper is a `Fixed`, which is a `functools.partial` with some attributes for the grid.
        `scan.code` has the functions and classes in `call`.

        A wrapper is reused until a call brings a new function or class. The variables are then
        compared as the module's docstring describes, and a difference raises StaysLocal.

        Raises LostStateError if the call reads a variable that only earlier calls on the grid
        assign, since just some of the workers would have that value.
        """
        # 1. Look for a cached wrapper, under the `name` of the user's function.
        known_code, pool_checksums, wrapper = self._wrappers.get(name, ({}, {}, None))
        if wrapper is not None and scan.code.keys() <= known_code.keys():
            return wrapper
        known_code = known_code | scan.code
        definitions = [*known_code.values()]
        # 2. Ask the pool's own processes for the random generators' states. `describe` then returns
        # the checksums of the variables that the call would have found there, by (module name,
        # variable name).
        if self._generator_states is None:
            self._generator_states = self._initial_states(call, ask_pool)
        pool_checksums = (
            pool_checksums | ask_pool(partial(in_workers.describe, set(sys.modules)), call)()
        )
        # 3. Check for lost state, and compare the libraries' variables. `uses_of(f).bound` has the
        # variables that `f` assigns. State is lost if, say, `pool.map(load, ...)` has set a global
        # in the workers that ran it, and this call reads that global without assigning it.
        assigned = {
            variable for definition in definitions for variable in uses_of(definition).bound
        }
        assigned_only_earlier = self._assigned_on_grid - assigned
        if lost := {variable for _, variable in pool_checksums} & assigned_only_earlier:
            raise LostStateError(
                f"{name} reads {min(lost)}, which earlier calls of its pool have assigned in only "
                "some of the grid's workers: assign it in the pool's initializer, or omit --as-is"
            )
        self._assigned_on_grid |= assigned
        library_settings.check([*self._initial_code, *definitions])
        self._check_libraries(pool_checksums)
        # 4. Build the wrapper, a partial whose arguments `run_on_grid` describes. It carries the
        # check of the user's variables, to be run when it is pickled. `prepared(f)` runs the pool's
        # initializer if the worker has not done so yet, and then calls `f`.
        prepared = self.executor._prepare(operator.call)
        script_definitions = [
            definition for definition in definitions if definition.__module__ == "__main__"
        ]
        wrapper = Fixed(
            in_workers.run_on_grid,
            self._pool_number,
            self._generator_states,
            script_definitions,
            prepared,
        )
        vars(wrapper).update(__name__=name, __qualname__=name)
        # This is the key of the pool's initializer, and unrelated to `_pool_number`.
        wrapper.pool = self.executor._number
        check = partial(self._check_script, definitions, pool_checksums)
        wrapper.standard_pool = StandardPool(check, self._settings)
        if len(self._wrappers) >= PREPARED_MAX:
            self._wrappers.clear()
        self._wrappers[name] = known_code, pool_checksums, wrapper
        return wrapper

    def _check_script(self, code: list[Any], pool_checksums: Checksums) -> None:
        """Raise StaysLocal unless the user's variables here are those of the pool's processes."""
        script_checksums = inherited.checksums([*self._initial_code, *code])
        for module, name in script_checksums | pool_checksums:
            # A process of the pool runs the initializer only before its first local call (see
            # `in_workers.postpone`), so it may still lack the variables that the initializer sets.
            is_set_later = name in self._set_by_initializer and (module, name) not in pool_checksums
            differs = script_checksums.get((module, name)) != pool_checksums.get((module, name))
            if differs and is_user_code(module) and not is_set_later:
                raise StaysLocal(f"its processes don't have the script's present value of {name}")

    @staticmethod
    def _check_libraries(pool_checksums: Checksums) -> None:
        """Raise StaysLocal unless the workers' library variables match `pool_checksums`."""
        expected = {key: each for key, each in pool_checksums.items() if not is_user_code(key[0])}
        # A worker imports the user's modules under the script's present settings. A module that may
        # depend on one that has changed can get other values there, so it is compared too.
        own_names = [key for key in pool_checksums if import_settings.may_differ(*key)]
        expected |= inherited.check_library_variables(own_names)
        names = sorted(expected)
        if any(_worker_checksums.get(key) != expected[key] for key in names):
            check = Fixed(inherited.check_library_variables)
            vars(check).update(__qualname__=wire.CHECK_STAGE)
            future = submit(check, names)
            if error := future.exception():
                raise StaysLocal(f"a worker of the grid can't import its modules ({error!r})")
            _worker_checksums.update(future.result())
        for key in names:
            if _worker_checksums[key] != expected[key]:
                raise StaysLocal(f"its calls use {'.'.join(key)}, which differs on other machines")
