"""Functions on their way to workers, with the state that they expect around them.

A function's bytes are its pickle alone, unless it expects some state of its process (see
`grid.api.session.process_state`). Then the pickled states come first, so that a worker can apply
them before it loads the function.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Callable, Mapping
from typing import Any, TypeAlias

from grid.api.pickling import main_module
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.unsendable import explain
from grid.ipc.wire import Buffer

MARK = 0x67
"""First byte of a function with states around it; a pickle begins with 0x80."""
HEAD = struct.Struct("<BQ")
"""MARK, length of the states' pickle, which follows; then the function's."""
States: TypeAlias = Mapping[str, Any]
"""What a function expects around it, by the name of what it is about."""


def dump_function(function: Callable[..., Any], states: States | None = None) -> bytes:
    """Pickle a callable with all it captures and the `states` that it expects around it.

    Raises TypeError that names it when something in it can't be pickled.
    """
    try:
        return wrap(cloud_dumps(function), states or {})
    except Exception as error:
        name = getattr(function, "__qualname__", None) or type(function).__qualname__
        raise TypeError(f"{name} can't be sent to workers: {explain(function, error)}") from error


def load_function(data: Buffer) -> Callable[..., Any]:
    """Load a callable, without what it expects around it. Raises whatever its imports raise."""
    function: Callable[..., Any] = pickle.loads(unwrap(data)[1])
    main_module.answer()
    return function


def wrap(function: bytes, states: States) -> bytes:
    """Return the bytes as which a function's pickle travels."""
    if not states:
        return function
    around = pickle.dumps(dict(states), 5)
    return b"".join((HEAD.pack(MARK, len(around)), around, function))


def unwrap(data: Buffer) -> tuple[bytes, memoryview]:
    """Return the pickled states (b"": none) and the function's pickle."""
    view = memoryview(data)
    if not len(view) or view[0] != MARK:
        return b"", view
    _, length = HEAD.unpack_from(view)
    return bytes(view[HEAD.size : HEAD.size + length]), view[HEAD.size + length :]


def load_states(around: bytes) -> States:
    """Load what `unwrap` returned first."""
    states: States = pickle.loads(around) if around else {}
    return states
