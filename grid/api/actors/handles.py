"""`grid.actor`, and the handle through which the script and its tasks call an actor's methods.

An actor is an object that lives in a worker of its own, as in Dask or Ray:

    counter = grid.actor(Counter, 10)   # `create` returns an `Actor`, the handle
    future = counter.add(1)             # `counter.add` is a `Method`, which goes through `_call`

The job's log records each call and its answer. If a task is retried or the script is restarted, it
repeats its calls, and gets the recorded answers. A call is recognized by who makes it (the
*caller*), by its *position* among that caller's calls to actors, and by a hash of its content (the
*digest*). Its pickled arguments, with the list of the blobs that they need, are called a *parcel*.

Under `GRID_IN_PROCESS` there is no grid, and `local.py` keeps the object in the script's process.

A handle holds only the actor's identity and the names of its methods, so it is cheap to pickle and
has the same bytes in every run of the script.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, NoReturn

from grid.api.actors import local, parcels, serving
from grid.api.actors.calls import ActorCalls, ActorFuture, calls_of
from grid.api.call_types import Args, Function, Kwargs, Reduced
from grid.api.pickling import serialize
from grid.api.session.current import current
from grid.api.session.function_table import function_name
from grid.api.stages.outcomes import Outcome
from grid.ipc import gpu_memory, segment_format, wire


class Actor:
    """A handle of an object that `grid.actor` has made in a worker of its own.

    `handle.method(*args, **kwargs)` calls the object's method, and returns a
    `concurrent.futures.Future`. A handle can be passed to tasks and to other actors.
    """

    __slots__ = ("_identity", "_methods", "_name")

    def __init__(self, identity: bytes, name: str, methods: tuple[str, ...] | None) -> None:
        self._identity = identity
        self._name = name
        self._methods = methods
        """The names of the public methods, or None if the class doesn't tell (`_methods_of`)."""

    def __getattr__(self, method: str) -> Callable[..., Future[Any]]:
        # If only the object knows its methods, any public name is accepted.
        if method.startswith("_") if self._methods is None else method not in self._methods:
            raise AttributeError(
                f"the actor {self._name} has no public method {method!r}: a handle only calls "
                "methods, so add one that returns what you need"
            )
        return Method(self, method)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call the object itself."""
        return _call(self._identity, "__call__", args, kwargs)

    def __dir__(self) -> list[str]:
        return list(self._methods or ())

    def __repr__(self) -> str:
        return f"<grid.Actor {self._name} {self._identity.hex()[:8]}>"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Actor) and other._identity == self._identity

    def __hash__(self) -> int:
        return int.from_bytes(self._identity[:7])

    def __reduce__(self) -> Reduced:
        return Actor, (self._identity, self._name, self._methods)


class Method:
    """One method of an actor, as `handle.method` returns it."""

    def __init__(self, actor: Actor, name: str) -> None:
        self._actor = actor
        self.__name__ = name
        self.__qualname__ = f"{actor._name}.{name}"

    def __call__(self, /, *args: Any, **kwargs: Any) -> Future[Any]:
        """Call the method, and return the future of its answer."""
        return _call(self._actor._identity, self.__name__, args, kwargs)

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"the method {self.__name__} of an actor has no attribute {name!r}: write "
            f"handle.{self.__name__}(...) to call it, and .result() to wait for the answer"
        )

    def __repr__(self) -> str:
        return f"<method {self.__name__} of {self._actor!r}>"

    def __reduce__(self) -> Reduced:
        return getattr, (self._actor, self.__name__)


def create(
    options: wire.Options,
    stateless: bool,
    factory: Function,
    args: Args,
    kwargs: Kwargs,
) -> Actor:
    """Make an actor whose object is `factory(*args, **kwargs)`, and return its handle.

    No snapshots are taken of a `stateless` actor. If an argument is a future, this waits for it,
    and raises its error if it fails. `grid.api.calls.Options.actor` has the user's view.
    """
    if not callable(factory):
        raise TypeError(
            f"actor needs a class as its first argument, not a {type(factory).__name__}: "
            "write grid.actor(Class, *args)"
        )
    if options.task_timeout_s is not None:
        raise ValueError("an actor has no task_timeout: use future.result(timeout) for its calls")
    session = current()
    name = function_name(factory)
    methods = _methods_of(factory)
    try:
        digest, parcel = parcels.pack_call(name.encode(), "", args, kwargs)
    except parcels.DependencyError as failure:
        raise failure.error from None
    if session.in_process is not None:
        return Actor(local.create(factory, parcel), name, methods)
    session.need("actors")
    if options.gpus or gpu_memory.need_in(options.tags):
        session.need("gpus")
    # An actor is one long task that runs `serving.serve`. Send that function under the factory's
    # name, and pickle its remaining arguments. The last one is `keeps_slot`: an actor occupies a
    # slot only if it has asked for cores.
    task = functools.partial(serving.serve, factory)
    vars(task)["__qualname__"] = name
    definition = session.functions.define(task, inline_bytes_max=parcels.ARGUMENT_BYTES_MAX)
    serve_arguments = parcel.data, parcel.blobs, stateless, options.cpus is not None
    # Encode them as a segment with one task, whose value is a tuple of arguments (`MANY`).
    arguments = b"".join(serialize.dump_segment([serve_arguments], segment_format.MANY)[0])
    # The creation takes a position like any call, so send this process's buffered calls first.
    # `enlist` registers `calls` with the session, and raises GridError if the session has failed.
    calls = calls_of(session)
    calls.flush()
    session.enlist(calls)
    # `caller` identifies the script or the running task. `session.caller` counts its calls.
    caller = session.begin_call()
    position = session.caller.next_call()
    blobs = (*definition.blobs, *parcel.blobs)
    # `number` is the request's id, and `lease.number` is the function's. The reply is the identity.
    reply = session.requests.ask(
        lambda number: wire.ActorCreate(
            number,
            caller,
            position,
            definition.lease.number,
            options,
            stateless,
            digest,
            arguments,
            blobs,
        )
    )
    return Actor(bytes.fromhex(reply.text), name, methods)


def _call(actor: bytes, method: str, args: Args, kwargs: Kwargs) -> Future[Any]:
    """Call a method of the actor with this identity, and return the future of its answer.

    If an argument is a future that fails, no call is made, and the returned future has its error.
    """
    session = current()
    calls: ActorCalls | None = session.actor_calls
    # A fast path for a caller that repeats its calls: the recorded answer may be here already.
    if calls is not None and not kwargs and (future := calls.repeat(actor, (*args, method))):
        return future
    try:
        digest, parcel = parcels.pack_call(actor, method, args, kwargs)
    except parcels.DependencyError as failure:
        if session.in_process is not None:
            return local.failed(failure.error)
        future = ActorFuture(session, calls_of(session))
        future.settle(Outcome(error=failure.error))
        return future
    if session.in_process is not None:
        return local.call(actor, parcel)
    return calls_of(session).call(actor, digest, parcel)


def _methods_of(factory: Function) -> tuple[str, ...] | None:
    """Return the names of the object's public methods, or None if only the object knows them."""
    if not isinstance(factory, type) or hasattr(factory, "__getattr__"):
        return None
    return tuple(
        name
        for name in dir(factory)
        if not name.startswith("_")
        and not inspect.isdatadescriptor(inspect.getattr_static(factory, name, None))
    )
