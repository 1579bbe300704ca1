"""`grid.map`, `grid.submit` and the other functions that a script calls.

Rules this file keeps:

- each map is a stage of its own; submitted calls of the same function with the same options share
  one, as long as the function's captured values stay the same;
- callables that are made anew for each call (lambdas in a loop, partials) travel as arguments of
  one common stage.
"""

from __future__ import annotations

import concurrent.futures
import threading
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, ParamSpec, TypeVar

from grid.api.analysis.captures import Captures
from grid.api.pickling import serialize
from grid.api.pickling.definitions import SCALARS
from grid.api.refs import Ref
from grid.api.session import process_state
from grid.api.session.current import current
from grid.api.session.function_table import function_name
from grid.api.session.session import Session
from grid.api.stages import feed
from grid.api.stages.map_stage import MapStage
from grid.api.stages.submit_stage import GridFuture, SubmitStage
from grid.ipc import segment_format, wire
from grid.ipc.units import parse_size

P = ParamSpec("P")
T = TypeVar("T")

OPEN_STAGES_MAX = 64
"""Open stages for submitted calls; the one unused longest is closed when there are more."""
FRESH_CALLABLES_MAX = 4
"""After this many stages for functions of one kind, the next ones travel as arguments."""


def options(
    *,
    retries: int | None = None,
    task_timeout: float | None = None,
    cpus: int | None = None,
    memory: int | str | None = None,
    tags: Iterable[str] = (),
    pure: bool = True,
) -> Options:
    """Return an object whose `map`, `map_unordered` and `submit` make calls with these options.

    Options that are None are the job's.

    retries: how often a task that raised runs again. task_timeout: seconds that a task may take.
    cpus: slots that a task takes. memory: what a task may use, in bytes or as text such as "2G"; it
    runs where there is room for it. tags: tasks run only on peers that have all of them.
    pure=False: a task is not run twice to save time, only if its peer is lost. Raises ValueError.
    """
    if retries is not None and retries < 0:
        raise ValueError("retries must be 0 or more")
    if task_timeout is not None and not task_timeout > 0:
        raise ValueError("task_timeout must be more than 0 seconds")
    if cpus is not None and cpus < 1:
        raise ValueError("cpus must be 1 or more")
    if isinstance(tags, str):
        tags = (tags,)
    memory_bytes = parse_size(memory) if isinstance(memory, str) else memory
    if memory_bytes is not None and memory_bytes <= 0:
        raise ValueError("memory must be more than 0 bytes")
    return Options(wire.Options(retries, task_timeout, cpus, memory_bytes, tuple(tags), pure))


def put(obj: T) -> Ref[T]:
    """Store an object on the grid; return a Ref that costs little to pass to any number of tasks.

    Raises TypeError or PicklingError if the object can't be pickled, GridError if it can't be
    stored.
    """
    writer = serialize.SegmentWriter(segment_format.STORED)
    writer.add(obj)
    parts, size = writer.finish()
    return Ref(current().requests.put(parts, size), size)


def slots() -> int:
    """Return how many tasks can run at a time: on all peers, or on this machine without one."""
    return int(current().requests.ask(wire.CountSlots).text)


class Options:
    """Makes calls with options; see `grid.options`."""

    def __init__(self, wire_options: wire.Options) -> None:
        self._options = wire_options

    def __repr__(self) -> str:
        return f"grid.options({self._options!r})"

    def map(
        self,
        function: Callable[..., T],
        /,
        *iterables: Iterable[Any],
        return_exceptions: bool = False,
    ) -> Iterator[T]:
        """Call the function for each item on the grid; return an iterator of the results, in order.

        With several iterables, each call gets one item of each, until the shortest ends. The calls
        start at once. Items are taken as they are needed, so the iterables may be endless.

        The first exception of a call is raised in place of its result and cancels the calls that
        are left; with `return_exceptions` exceptions are results. An exception of an iterable is
        raised after the results of the items before it. Calls whose results are never read are made
        all the same; closing the iterator halfway cancels the rest.
        """
        return self.start(function, iterables, True, return_exceptions).results()

    def map_unordered(
        self,
        function: Callable[..., T],
        /,
        *iterables: Iterable[Any],
        return_exceptions: bool = False,
    ) -> Iterator[T]:
        """As `map`, but the results come in the order in which they are ready."""
        return self.start(function, iterables, False, return_exceptions).results()

    def submit(
        self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> concurrent.futures.Future[T]:
        """Call `function(*args, **kwargs)` on the grid; return the call's future.

        The arguments are copied before this returns. Raises TypeError if something can't be
        pickled.
        """
        session = current()
        if session.in_process is not None:
            return session.in_process.submit(function, self._options, args, kwargs)  # type: ignore[no-any-return]
        future = GridFuture(session)
        self.send(session, future, function, args, kwargs)
        return future

    def send(
        self,
        session: Session,
        future: GridFuture,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        """Make the call of a future that exists already. Raises as `submit` does."""
        known = session.open_functions
        if known is None:
            with _making:
                known = session.open_functions = session.open_functions or OpenFunctions()
        known.submit(session, future, function, self._options, args, kwargs)

    def start(
        self,
        function: Callable[..., T],
        iterables: tuple[Iterable[Any], ...],
        ordered: bool,
        return_exceptions: bool,
    ) -> MapStage:
        """Begin a map; return its stage, to be read later."""
        if not callable(function):
            raise TypeError(f"map needs something to call first, not {type(function).__name__}")
        if not iterables:
            raise TypeError("map needs at least one iterable")
        for iterable in iterables:
            if not hasattr(iterable, "__iter__") and not hasattr(iterable, "__getitem__"):
                raise TypeError(f"{type(iterable).__name__!r} object is not iterable")
        session = current()
        if session.in_process is not None:
            return session.in_process.map(function, self._options, iterables, return_exceptions)  # type: ignore[no-any-return]
        kind = segment_format.ONE if len(iterables) == 1 else segment_format.MANY
        name = function_name(function)
        stage = MapStage(
            session, function, iterables, name, ordered, self._options, kind, return_exceptions
        )
        feed.start(stage, iterables)
        return stage


DEFAULT = Options(wire.Options())
map, map_unordered, submit = DEFAULT.map, DEFAULT.map_unordered, DEFAULT.submit


def _apply(function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Call what travelled as an argument."""
    return function(*args, **kwargs)


class _Entry:
    """The open stage of a function. It keeps neither the function alive nor what that captured."""

    __slots__ = ("captures", "function", "stage", "states")

    def __init__(self, stage: SubmitStage, function: Callable[..., Any]) -> None:
        self.stage = stage
        self.captures: Captures | None = Captures(function)
        self.states = process_state.capture()
        # A method is made anew at each access: what stays is its object.
        owner = function.__self__ if isinstance(function, types.MethodType) else function
        self.function: Any
        try:
            self.function = weakref.ref(owner, self._forget)
        except TypeError:  # it has __slots__
            self.function = owner

    def _forget(self, _: Any) -> None:
        self.captures = None

    def stale(
        self, function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> bool:
        """Whether a task with these arguments could tell that the function travelled earlier."""
        captures, stage = self.captures, self.stage
        if captures is None or stage.over or stage.total is not None or stage.classes_changed():
            return True
        closed = captures.closed and not kwargs
        if closed:
            for value in args:
                if type(value) not in SCALARS:
                    closed = False
        return captures.changed(function) or process_state.changed(self.states, closed)


class OpenFunctions:
    """The functions of a session that have a stage open for further submitted calls."""

    def __init__(self) -> None:
        # Pickling a function runs the user's code, which may make calls.
        self._lock = threading.RLock()
        self._entries: OrderedDict[Any, _Entry] = OrderedDict()
        self._kinds: dict[Any, int] = {}
        self._last: tuple[int, wire.Options, tuple[int, int, int], _Entry] | None = None

    def submit(
        self,
        session: Session,
        future: GridFuture,
        function: Callable[..., Any],
        options: wire.Options,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        """Make the call in the open stage of its function, or in a new one."""
        last = self._last
        if (
            last is not None
            and last[0] == id(function)
            and last[1] is options
            and last[2] == session.task
        ):
            entry = last[3]
            if not entry.stale(function, args, kwargs) and entry.stage.submit(future, args, kwargs):
                return
        if not callable(function):
            raise TypeError(f"submit needs something to call first, not {type(function).__name__}")
        while True:
            with self._lock:
                found = self._entry(session, function, options, args, kwargs)
                if found is None:
                    function, args, name = _apply, (function, *args), function_name(function)
                    found = self._entry(session, function, options, args, kwargs, name)
                    assert found is not None
                elif function is not _apply and not isinstance(function, types.MethodType):
                    self._last = (id(function), options, session.task, found)
            if found.stage.submit(future, args, kwargs):  # else another thread has just closed it
                return

    def _entry(
        self,
        session: Session,
        function: Callable[..., Any],
        options: wire.Options,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        name: str = "",
    ) -> _Entry | None:
        """Return the function's open stage; None if it must travel as an argument instead."""
        key = (_identity(function), options, session.task, name)
        entry = self._entries.get(key)
        if entry is not None and not entry.stale(function, args, kwargs):
            self._entries.move_to_end(key)
            return entry
        if entry is not None:
            del self._entries[key]
            entry.stage.close()
        moved = entry is not None and process_state.changed(entry.states)  # then each needs a stage
        if function is not _apply and not moved:
            kind = (_kind(function), session.task)
            count = self._kinds[kind] = self._kinds.get(kind, 0) + 1
            if len(self._kinds) > 16 * OPEN_STAGES_MAX:
                self._kinds.clear()
            if count > FRESH_CALLABLES_MAX:
                return None
        stage = SubmitStage(
            session, function, (*args, *kwargs.values()), name or function_name(function), options
        )
        entry = self._entries[key] = _Entry(stage, function)
        if len(self._entries) > OPEN_STAGES_MAX:
            self._entries.popitem(last=False)[1].stage.close()
        return entry


def _identity(function: Callable[..., Any]) -> Any:
    """Return what is equal for the same callable: a bound method is a new object at each access."""
    if isinstance(function, types.MethodType):
        return id(function.__self__), id(function.__func__)
    return id(function)


def _kind(function: Callable[..., Any]) -> Any:
    if isinstance(function, types.FunctionType):
        return function.__code__
    if isinstance(function, types.MethodType):
        return function.__func__
    inner = getattr(function, "func", None)
    return type(function), getattr(inner, "__code__", None)


_making = threading.Lock()
