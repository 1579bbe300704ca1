"""The types in which the parts of the API pass calls and their results on."""

from __future__ import annotations

import builtins
import time
from collections.abc import Callable, Iterable
from typing import Any, TypeAlias

Function: TypeAlias = Callable[..., Any]
"""Any callable of the user's."""
Args: TypeAlias = tuple[Any, ...]
Kwargs: TypeAlias = dict[str, Any]
Iterables: TypeAlias = tuple[Iterable[Any], ...]
"""The inputs of a map, one for each argument of its function."""
BlobNames: TypeAlias = tuple[str, ...]
"""The hex hashes of the blobs that a pickle refers to."""
Body: TypeAlias = bytes | bytearray
"""The pickled results or error in a message from the peer."""
Deadline: TypeAlias = float | None
"""The time on the monotonic clock at which a wait ends, or None if it has no limit."""
Reduced: TypeAlias = tuple[Any, ...]
"""The result of `__reduce__`."""
SCALARS: frozenset[type] = frozenset({int, float, complex, str, bytes, bool, type(None)})
"""The types whose values are immutable and whose pickles refer to no class."""
SENTINEL: Any = getattr(builtins, "sentinel", type("sentinel", (), {}))
FROZENDICT: Any = getattr(builtins, "frozendict", type("frozendict", (), {}))
"""Before Python 3.15, these two types are placeholders without instances."""
DICTS: tuple[Any, ...] = dict, FROZENDICT
"""The built-in mappings. `frozendict` is no subclass of `dict`."""


class CallOnLoad:
    """An object that unpickles as the result of a call. One pickle makes the call only once."""

    def __init__(self, function: Function, *arguments: Any) -> None:
        self.reduced = function, arguments

    def __reduce__(self) -> Reduced:
        return self.reduced


def deadline_after(timeout: float | None) -> Deadline:
    """Return the deadline that lies `timeout` seconds from now."""
    return None if timeout is None else time.monotonic() + timeout
