"""Keeps actors in the script's own process, for `GRID_IN_PROCESS`.

A call runs at once. Its arguments and its answer are copied by pickling, as on a grid.
"""

from __future__ import annotations

import bdb
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from grid.api.actors import parcels
from grid.api.actors.serving import finished
from grid.api.call_types import Function
from grid.api.errors import TaskError, UnpicklableResult
from grid.api.pickling import placeholders
from grid.api.pickling.unsendable import unpicklable
from grid.api.session.in_process import DoneFuture
from grid.ipc import wire

_objects: list[Future[Any]] = []
"""The outcome of each actor's constructor. An actor's identity is its position here."""
_running: dict[bytes, None] = {}
"""The actors that are inside a method. A further call to one of them is a cycle."""
_lock = threading.RLock()


def create(factory: Function, arguments: wire.Parcel) -> bytes:
    """Make an actor, and return its identity."""
    _, args, kwargs = parcels.unpack_call(arguments)()
    construction = _outcome(lambda: factory(*args, **kwargs))
    with _lock:
        _objects.append(construction)
        return (len(_objects) - 1).to_bytes(4)


def call(actor: bytes, arguments: wire.Parcel) -> Future[Any]:
    """Call a method, and return a future that is already done."""

    def answer() -> Any:
        target = _objects[int.from_bytes(actor)].result()
        if actor in _running:
            raise TaskError(
                f"the calls to {type(target).__name__} form a cycle: "
                "an actor runs one method at a time. Pass the value that is needed as an "
                "argument, instead of calling back"
            )
        method, args, kwargs = parcels.unpack_call(arguments)()
        _running[actor] = None
        try:
            value = finished(getattr(target, method)(*args, **kwargs))
        finally:
            del _running[actor]
        try:
            return placeholders.load_value(placeholders.segment_of(value))
        except Exception as error:
            raise UnpicklableResult(unpicklable(value, error)) from error

    with _lock:
        future = _outcome(answer)
    if future.exception() is None:
        future.segment = placeholders.segment_of(future.result())
    return future


def failed(error: BaseException) -> Future[Any]:
    """Return a future that has failed with `error`."""
    future = DoneFuture()
    future.set_exception(error)
    return future


def _outcome(work: Callable[[], Any]) -> DoneFuture:
    future = DoneFuture()
    try:
        future.set_result(work())
    except (KeyboardInterrupt, bdb.BdbQuit):
        raise
    except BaseException as error:
        future.set_exception(error)
    return future
