"""Serializes a task's function for sending to workers, and loads it again.

A function may depend on the state of the process that submitted it, such as the script's globals or
a library's settings (see `grid.api.session.process_state`). A worker must apply that state before
it unpickles the function, so the two are pickled separately:

    HEAD | pickle of the states | pickle of the function

If there is no state to send, the bytes are just the function's pickle.
"""

from __future__ import annotations

import pickle
import struct
from collections.abc import Mapping
from typing import Any, TypeAlias

from grid.api.call_types import Function
from grid.api.pickling import main_module, repeated, unloadable
from grid.api.pickling.pickler import cloud_dumps
from grid.api.pickling.unsendable import explain
from grid.ipc.wire import Buffer

MARK = 0x67
"""The first byte of a function that is sent with states. A plain pickle begins with 0x80."""
HEAD = struct.Struct("<BQ")
"""The header, which holds `MARK` and the length of the states' pickle."""
States: TypeAlias = Mapping[str, Any]
"""The process state that a function needs, with one entry for each kind of state. For example, the
entry "main" holds the script's globals.
"""


def dump_function(function: Function, states: States | None = None) -> bytes:
    """Pickle a callable, the objects that it captures, and the process `states` that it needs.

    If pickling fails, raise a TypeError that names the callable and explains the cause.
    """
    try:
        # A function for `grid.setup` has no states. Its globals are pickled differently (see
        # `own_variables.importing`), so it must bypass the cache in `repeated.py`.
        return _wrapped(repeated.dumps(function), states) if states else cloud_dumps(function)
    except Exception as error:
        name = getattr(function, "__qualname__", None) or type(function).__qualname__
        raise TypeError(f"{name} can't be sent to workers: {explain(function, error)}") from error


_last: tuple[bytes, States, bytes] = b"", {}, b""
"""The (function, states, result) of the latest call of `_wrapped` with a small function."""


def _wrapped(function: bytes, states: States) -> bytes:
    """Return the same as `wrap`, but reuse the previous result if the arguments are equal.

    Python caches the hash of a bytes object, so a loop of calls then hashes its function only once.
    """
    global _last
    last_function, last_states, wrapped = _last
    if last_function != function or last_states != states:
        wrapped = wrap(function, states)
        if len(function) <= repeated.PICKLE_BYTES_MAX:
            _last = function, dict(states), wrapped
    return wrapped


def load_function(data: Buffer) -> Function:
    """Load a callable without applying its states. Import errors are propagated."""
    pickled = unwrap(data)[1]
    main_module.prepare_subclasses(pickled)
    try:
        function: Function = pickle.loads(pickled)
    except Exception as error:
        unloadable.explain(error, "the task's function", pickled)
        raise
    main_module.complete_if_needed()
    return function


def wrap(function: bytes, states: States) -> bytes:
    """Combine a pickled function and its states into the bytes that are sent to workers."""
    if not states:
        return function
    pickled_states = pickle.dumps(dict(states), 5)
    return b"".join((HEAD.pack(MARK, len(pickled_states)), pickled_states, function))


def unwrap(data: Buffer) -> tuple[bytes, memoryview]:
    """Split the result of `wrap` into the pickled states and the pickled function.

    The first part is b"" if there are no states.
    """
    view = memoryview(data)
    if not len(view) or view[0] != MARK:
        return b"", view
    _, length = HEAD.unpack_from(view)
    return bytes(view[HEAD.size : HEAD.size + length]), view[HEAD.size + length :]


def load_states(pickled_states: bytes) -> States:
    """Unpickle the states that `unwrap` returned."""
    states: States = pickle.loads(pickled_states) if pickled_states else {}
    return states
