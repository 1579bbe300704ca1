"""`grid.map`, `grid.submit`, `grid.options`, `grid.put` and `grid.slots`.

These functions run in the user's script, or in a task that makes calls of its own. Calls are sent
to the grid in stages (`grid.api.stages`). The tasks of a stage share their function, so it is
pickled and sent only once. This module decides which stage a call belongs to:

- Each `map` is a stage of its own.
- Submitted calls share a stage if they have the same function and options. A new stage begins when
  something that was sent with the function has changed, such as a captured variable.
- A script may create a new callable for every call, such as a lambda in a loop. A stage for each
  would be slow. After the first few, such callables are therefore passed as arguments to a common
  stage, whose function `_apply` just calls them.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import contextvars
import threading
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

import msgspec

from grid.api.analysis import purity
from grid.api.analysis.captures import Captures
from grid.api.call_types import Args, Function, Iterables, Kwargs
from grid.api.errors import warn
from grid.api.pickling import serialize, unsendable
from grid.api.pickling.definitions import SCALARS
from grid.api.refs import Ref
from grid.api.session import process_state
from grid.api.session.current import current
from grid.api.session.function_table import Fixed, function_name
from grid.api.session.session import Session
from grid.api.settings.modules import MODULES
from grid.api.stages import feed, progress
from grid.api.stages.dependent_map import DependentMap, has_futures
from grid.api.stages.map_stage import MapStage
from grid.api.stages.submit_stage import GridFuture, SubmitStage
from grid.ipc import segment_format, wire
from grid.ipc.gpu_memory import needed as gpu_memory_tags
from grid.ipc.units import checked_gpus, parse_size, too_little_memory

if TYPE_CHECKING:
    from grid.api.actors.handles import Actor
    from grid.api.settings.reach import Reach

P = ParamSpec("P")
T = TypeVar("T")

OPEN_STAGES_MAX = 64
"""The maximum number of stages that may be open for submitted calls at once. Beyond this number,
the least recently used stage is closed.
"""
FRESH_CALLABLES_MAX = 4
"""The maximum number of stages that are opened for callables with the same code. Further callables
with that code are sent as arguments to `_apply`.
"""
_tags: contextvars.ContextVar[tuple[str, ...]] = contextvars.ContextVar("tags", default=())


def options(
    *,
    retries: int | None = None,
    task_timeout: float | None = None,
    cpus: int | None = None,
    memory: int | str | None = None,
    gpus: float | None = None,
    gpu_memory: int | str | None = None,
    tags: Iterable[str] = (),
    pure: bool = True,
    stateless: bool = False,
) -> Options:
    """Return an object whose `map`, `map_unordered`, `submit` and `actor` use these options.

        heavy = grid.options(cpus=4, memory="8G", retries=2)
        models = list(heavy.map(train, configurations))

    An option that is None has the value that was set for the whole job. `tags` add to the job's.

    - `retries` is the number of times that a task runs again after an exception or a timeout.
    - `task_timeout` is the number of seconds that a task may run before it fails with
      `TaskTimeout`.
    - `cpus` is the number of slots that each task occupies. By default, a machine has one slot for
      each processor core. One with too few slots gives the task all of them.
    - `memory` is the memory that a task may use, in bytes or as text such as `"2G"`. The task runs
      only on a machine that has room for it, and fails with a `MemoryError` if it uses more.
    - `gpus` is the number of GPUs that each task gets, or a part of one, such as 0.5. The task
      finds them in `CUDA_VISIBLE_DEVICES`. It runs only on a machine that offers `--gpus`.
      The calls that a task makes get no GPU unless they ask for one.
    - `gpu_memory` is the memory that must be free on each of a task's GPUs, written like `memory`.
      It implies one GPU, unless `gpus` or the job says otherwise.
    - `tags` restricts the tasks to machines that have all of these tags.
    - `pure=False` declares that tasks have side effects. The grid then never starts a second copy
      of a task to save time. It still runs a task again if the task's machine is lost.
    - `stateless=True` declares that an actor's methods don't change it, as when it only holds a
      model. After a failure it is just constructed again, and its calls aren't repeated.

    Raises `ValueError` if `retries` is negative, `cpus` is below 1, `task_timeout` is not positive,
    `memory` or `gpu_memory` is not a positive size, or `gpus` is neither a whole number from 0 to
    64 nor between 0 and 1.
    """
    if retries is not None and retries < 0:
        raise ValueError(f"retries must be 0 or more, not {retries}")
    if task_timeout is not None and not task_timeout > 0:
        raise ValueError(f"task_timeout must be more than 0 seconds, not {task_timeout}")
    if cpus is not None and cpus < 1:
        raise ValueError(f"cpus must be 1 or more, not {cpus}")
    if isinstance(tags, str):
        tags = (tags,)
    memory_bytes = _checked_size("memory", memory)
    if gpu_bytes := _checked_size("gpu_memory", gpu_memory):
        tags = (*tags, *gpu_memory_tags(int(gpu_bytes)))
    if gpus is not None:
        gpus = checked_gpus(gpus)
    call_options = Options(
        wire.Options(retries, task_timeout, cpus, memory_bytes, tuple(tags), pure, gpus)
    )
    if stateless:
        call_options._stateless = True
    return call_options


def _checked_size(option: str, size: int | str | None) -> int | None:
    """Return an option's size in bytes. Raises ValueError, and warns if a unit seems missing."""
    size_bytes = parse_size(size) if isinstance(size, str) else size
    if size_bytes is not None and size_bytes <= 0:
        raise ValueError(f"{option} must be more than 0 bytes, not {size}")
    if problem := too_little_memory(size_bytes, f"{option}={size!r}"):
        warn(problem)
    return size_bytes


def put(obj: T) -> Ref[T]:
    """Store `obj` on the grid, and return a `Ref` that is cheap to pass to any number of tasks.

    Use this for large data that many tasks need. A task that gets the `Ref` as an argument receives
    the object itself, as it was when `put` was called.

        table = grid.put(load_table())
        futures = [grid.submit(look_up, table, key) for key in keys]

    Raises pickle's error if the object can't be pickled, and `GridError` if it can't be stored.
    """
    writer = serialize.SegmentWriter(segment_format.STORED)
    try:
        writer.add(obj)
    except Exception as error:
        unsendable.note_argument(error, {"obj": obj})
        raise
    parts, size = writer.finish()
    return Ref(current().requests.put(parts, size), size)


def slots() -> int:
    """Return the number of tasks that can run at the same time.

    This counts the slots of the reachable machines, or under `python job.py` of this one. Paused
    machines don't count, nor do others that run only their own jobs. One that is slow to answer
    counts as it did the last time. If one has never answered, the call waits a few seconds, and
    then warns that the number may be too low.

    Like the clock, the number is not recorded, so a script that is restarted after a failure may
    get another. `grid.submit(grid.slots).result()` gives the same number in every run of a job.

    Raises `GridError` if the connection to the grid is lost.
    """
    reply = current().requests.ask(wire.CountSlots)
    if reply.warning:
        warn(reply.warning)
    return int(reply.text)


def tagged(tags: tuple[str, ...]) -> contextlib.ExitStack:
    """Add `tags` to the options of every call that this thread makes within the block."""
    # `contextmanager` sets `__traceback__` on an exception that passes through it. That fails if a
    # task has raised a frozen dataclass, so we use an `ExitStack`.
    stack = contextlib.ExitStack()
    stack.callback(_tags.reset, _tags.set((*_tags.get(), *tags)))
    return stack


class Options:
    """The object that `grid.options` returns. Its methods make calls with those options."""

    _stateless = False

    def __init__(self, wire_options: wire.Options) -> None:
        self._options = wire_options

    def __repr__(self) -> str:
        return f"grid.options({self._options!r})"

    def _tagged(self) -> wire.Options:
        """Return the options, with the tags that enclosing `tagged` blocks have added."""
        if not (tags := _tags.get()):
            return self._options
        return msgspec.structs.replace(
            self._options, tags=tuple(dict.fromkeys((*self._options.tags, *tags)))
        )

    def map(
        self,
        function: Callable[..., T],
        /,
        *iterables: Iterable[Any],
        return_exceptions: bool = False,
    ) -> Iterator[T]:
        """Call `function` for each item on the grid, and return an iterator of the results in
        order.

            for size in grid.map(measure, paths):
                print(size)

        With several `iterables`, each call gets one item from each, until the shortest ends. The
        calls start at once. Items are taken gradually, so an iterable may be endless. A list of
        futures stands for their values, as in `submit`.

        If a call raises an exception, the iterator raises it in place of that result and cancels
        the remaining calls. With `return_exceptions=True`, it yields an `Exception` as a result and
        continues. An exception from an iterable, or from pickling an item, is raised after the
        results of the earlier items.

        If you never read from the iterator, all calls still run. If you close it after reading some
        results, the remaining calls are cancelled.

        Raises `TypeError` if `function` is not callable or can't be pickled, or if no iterable is
        given. Raises `GridError` if the connection to the grid is lost.
        """
        return self.start(
            function, iterables, ordered=True, return_exceptions=return_exceptions
        ).results()

    def map_unordered(
        self,
        function: Callable[..., T],
        /,
        *iterables: Iterable[Any],
        return_exceptions: bool = False,
    ) -> Iterator[T]:
        """Call `function` for each item on the grid, and yield each result as soon as it is ready.

        Apart from the order of the results, this behaves like `map`.
        """
        return self.start(
            function, iterables, ordered=False, return_exceptions=return_exceptions
        ).results()

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Call `function(*args, **kwargs)` on the grid, and return a `concurrent.futures.Future`.

            future = grid.submit(pow, 2, 10)
            print(future.result())

        The arguments are copied before this returns, so you may change them afterwards. If the call
        raises an exception, `future.result()` raises it. `future.cancel()` also cancels a call that
        is already running.

        An argument may be a future of the grid, or contain some. The call then runs when they are
        done, and gets their values in their place. If one of them fails or is cancelled, so does
        this call.

        Raises `TypeError` if `function` is not callable or can't be pickled, pickle's error if an
        argument can't, and `GridError` if the connection to the grid is lost.
        """
        session = current()
        # With GRID_IN_PROCESS=1, calls run in this process, without a grid.
        if session.in_process is not None:
            return session.in_process.submit(function, self._options, args, kwargs)  # type: ignore[no-any-return]
        future = GridFuture(session)
        self.send(session, future, function, args, kwargs)
        return future

    def actor(self, cls: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Actor:
        """Make the object `cls(*args, **kwargs)` in a worker of its own, and return its handle.

            counter = grid.actor(Counter, start=0)
            print(counter.add(5).result())

        A call of one of the handle's methods returns a `concurrent.futures.Future`, which can't be
        cancelled. The script and any task that is given the handle can make calls. They run one at
        a time, and each caller's run in its order. Each call takes effect on the object once, even
        if machines fail. Unless it is `stateless`, a lost object is rebuilt by repeating calls, so
        its methods must be deterministic.

        The actor lives until the job ends. It holds the memory and the GPUs that its options ask
        for, and slots only if they name `cpus`. If the constructor raises an exception, so does
        every call.

        Raises the same errors as `submit`, and `ValueError` if the options have a `task_timeout`.
        """
        from grid.api.actors.handles import create

        return create(self._tagged(), self._stateless, cls, args, kwargs)

    def send(
        self,
        session: Session,
        future: GridFuture,
        function: Function,
        args: Args,
        kwargs: Kwargs,
    ) -> None:
        """Do the same as `submit`, but with a `future` that the caller has created."""
        open_functions = session.open_functions
        if open_functions is None:
            with session.stages.lock:
                open_functions = session.open_functions = session.open_functions or OpenFunctions()
        open_functions.submit(session, future, function, self._tagged(), args, kwargs)

    def start(
        self,
        function: Callable[..., T],
        iterables: Iterables,
        ordered: bool,
        return_exceptions: bool,
    ) -> MapStage | DependentMap:
        """Start a map, and return its stage, from which the caller can read the results later."""
        if not callable(function):
            raise TypeError(
                f"map needs a callable as its first argument, not {type(function).__name__}"
            )
        if not iterables:
            raise TypeError("map needs at least one iterable: write grid.map(function, items)")
        for iterable in iterables:
            if not hasattr(iterable, "__iter__") and not hasattr(iterable, "__getitem__"):
                raise TypeError(f"{type(iterable).__name__!r} object is not iterable")
        if has_futures(iterables):
            calls = [self.submit(function, *row) for row in zip(*iterables, strict=False)]
            return DependentMap(calls, ordered, return_exceptions)
        session = current()
        if session.in_process is not None:
            return session.in_process.map(function, self._options, iterables, return_exceptions)  # type: ignore[no-any-return]
        # Each task's pickled item is a single argument (`ONE`), or a tuple of them (`MANY`).
        segment_kind = segment_format.ONE if len(iterables) == 1 else segment_format.MANY
        name = function_name(function)
        stage = MapStage(
            session,
            function,
            iterables,
            name,
            ordered,
            self._tagged(),
            segment_kind,
            return_exceptions,
        )
        feed.start(stage, iterables)
        progress.watch(stage)
        return stage


DEFAULT = Options(wire.Options())
map, map_unordered, submit = DEFAULT.map, DEFAULT.map_unordered, DEFAULT.submit
actor = DEFAULT.actor


def _apply(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call a function that was sent as an argument.

    Stored pickles refer to `_apply` by name, so it must not be renamed or moved.
    """
    return function(*args, **kwargs)


class _Entry:
    """The open stage of a function, with the data needed to detect that the function has changed.

    A stage's function is pickled once, together with the values that it captures and the state of
    the process, such as the script's globals and files. `captures` and `states` are snapshots of
    those, which `stale` compares at each call.

    The entry refers to the function weakly where possible. When the function is freed, `captures`
    becomes None, because a new function may then get the same `id`.
    """

    __slots__ = ("captures", "function", "reach", "stage", "states", "used")

    def __init__(self, stage: SubmitStage, function: Function) -> None:
        self.stage = stage
        self.used = -1
        """The number of the latest call that was added to the stage."""
        self.reach: Reach | None = None
        """The values in the script's modules that the function can reach, once that was needed."""
        self.captures: Captures | None
        if type(function) is Fixed:
            # `Fixed` wraps a function of `grid.Pool`, whose captured values are never compared. We
            # therefore take the snapshot of `object`, which has none.
            self.captures = Captures(object)
            parts = [function.func] if isinstance(function.func, types.FunctionType) else []
            self.captures.closed = purity.is_closed(function.func, parts)
        else:
            self.captures = Captures(function)
        self.states = process_state.capture()
        # Python creates a new bound method at each access, so we track the method's object.
        owner = function.__self__ if isinstance(function, types.MethodType) else function
        self.function: Any
        try:
            self.function = weakref.ref(owner, self._forget)
        # An object with `__slots__` may not support weak references.
        except TypeError:
            self.function = owner

    def _forget(self, _: Any) -> None:
        self.captures = None

    def stale(self, function: Function, args: Args, kwargs: Kwargs) -> bool:
        """Return whether a call with these arguments needs a new stage.

        A new stage is needed if this stage is closed. It is also needed if the function has changed
        since this stage was opened. A change to the process counts too, if a task could observe it.
        """
        captures = self.captures
        stage = self.stage
        # A stage takes no more calls once it has ended (`over`) or is closed (has a `total`). It
        # also pickles each class among its arguments only once, so a changed class ends it too.
        if captures is None or stage.over or stage.total is not None or stage.classes.changed():
            return True
        # `captures.closed` has nothing to do with a closed stage. It means that the function
        # provably uses only its arguments and constants (see `purity.py`). If the arguments are
        # scalars too, less of the process's state has to be checked.
        is_self_contained = captures.closed and not kwargs
        for value in args:
            is_self_contained = is_self_contained and type(value) in SCALARS
        # `process_state.changed` doesn't read the large values in the script's own modules, so it
        # notices an edit in place only after a check has.
        if MODULES.imported.large and not is_self_contained and type(function) is not Fixed:
            self._check_large_values(function, args, kwargs)
        return captures.changed(function) or process_state.changed(self.states, is_self_contained)

    def _check_large_values(self, function: Function, args: Args, kwargs: Kwargs) -> None:
        # Most scripts have no modules of their own, and should not wait for this import.
        from grid.api.settings.reach import Reach, check_large_values

        self.reach = self.reach or Reach([function]).without_objects()
        arguments = [*args, *kwargs.values()]
        if SCALARS.issuperset(map(type, arguments)):
            check_large_values(self.reach)
        else:
            check_large_values(self.reach, Reach(arguments, self.reach))


class OpenFunctions:
    """Tracks which of a session's functions have an open stage. Such a stage takes more calls."""

    def __init__(self) -> None:
        # The lock is reentrant, because pickling a function runs user code that may make calls.
        self._lock = threading.RLock()
        self._entries: dict[Any, _Entry] = {}
        """The open stages, by (function's identity, options, calling task, name).

        They are looked up without the lock, which guards only changes.
        """
        self._stage_counts: dict[Any, int] = {}
        """The number of new stages that were needed, by `_code_key` and caller."""

    def submit(
        self,
        session: Session,
        future: GridFuture,
        function: Function,
        options: wire.Options,
        args: Args,
        kwargs: Kwargs,
        name: str = "",
    ) -> None:
        """Add the call to the open stage of its function, or to a new stage.

        If `function` is `_apply`, `name` is the name of the function that it calls.
        """
        is_method = type(function) is types.MethodType
        identity = identity_of(function) if is_method else id(function)
        key = (identity, options, session.task, name)
        entries = self._entries
        # Another thread may replace or close the stage at any time, and then we try again.
        while True:
            entry = entries.get(key)
            if entry is None or entry.stale(function, args, kwargs):
                if not callable(function):
                    raise TypeError(
                        "submit needs a callable as its first argument, "
                        f"not {type(function).__name__}"
                    )
                with self._lock:
                    if entries.get(key) is not entry:
                        continue
                    if entry is not None:
                        entries.pop(key).stage.close()
                    if self._exceeds_stage_limit(function, (session.task, options.pool), entry):
                        break
                    arguments = (*args, *kwargs.values())
                    stage_name = name or function_name(function)
                    entry = _Entry(
                        SubmitStage(session, function, arguments, stage_name, options), function
                    )
                    # Close the least recently used stage, if too many are open.
                    if len(entries) >= OPEN_STAGES_MAX:
                        oldest, _ = min(entries.items(), key=lambda each: each[1].used)
                        entries.pop(oldest).stage.close()
                    entries[key] = entry
            # `submit` returns False if the stage has been closed in the meantime.
            if entry.stage.submit(future, args, kwargs):
                entry.used = future.call
                return
        # Too many stages were opened for this code, so send the callable as an argument.
        name = function_name(function)
        self.submit(session, future, _apply, options, (function, *args), kwargs, name)

    def _exceeds_stage_limit(self, function: Function, caller: object, old: _Entry | None) -> bool:
        """Count a function that needs a new stage. Return True if it should go to `_apply`.

        That is the case once callables with its code have needed over `FRESH_CALLABLES_MAX` stages.
        `old` is the function's outdated entry, if it had one. Each `caller` has its own count,
        because tasks and executors can't share stages.
        """
        # The functions of pools (`Fixed`) and of executors (`_Prepared`) may come with an
        # initializer. If one were sent as an argument, unpickling it would reset the globals that
        # the initializer has set.
        if type(function) is Fixed or type(function).__name__ == "_Prepared":
            return False
        # Passing the function to `_apply` doesn't help if the process's state has changed, because
        # `_apply` would then need a new stage too. A stage that is opened for that reason therefore
        # doesn't count towards `FRESH_CALLABLES_MAX`. An entry without `captures` belongs to a dead
        # function, whose address this one got by chance. If it mattered, a replay could differ.
        if function is _apply or (old and old.captures and process_state.changed(old.states)):
            return False
        count_key = (_code_key(function), caller)
        count = self._stage_counts[count_key] = self._stage_counts.get(count_key, 0) + 1
        # Bound the table. Starting the counts again only costs a few more stages.
        if len(self._stage_counts) > 16 * OPEN_STAGES_MAX:
            self._stage_counts.clear()
        return count > FRESH_CALLABLES_MAX


def identity_of(function: Function) -> object:
    """Return a key for a callable, which need not be hashable. It is valid while that lives."""
    # Python creates a new object at each access to a bound method.
    if type(function) is types.MethodType:
        return id(function.__self__), id(function.__func__)
    return id(function)


def _code_key(function: Function) -> Any:
    """Return a key that is equal for callables with the same code, such as a loop's lambdas."""
    if isinstance(function, types.FunctionType):
        return function.__code__
    if isinstance(function, types.MethodType):
        return function.__func__
    inner = getattr(function, "func", None)
    return type(function), getattr(inner, "__code__", None)
