"""Pickles a pool's call exactly once, and by the standard pool's rules.

Pickling can change an object. For example, neat-python advances a counter in `__getstate__`. The
same bytes therefore serve to inspect the call, to send it to the grid, and to run it locally.
"""

from __future__ import annotations

import functools
import io
import pickle
from multiprocessing.reduction import ForkingPickler
from pathlib import PosixPath
from types import FunctionType, MethodType
from typing import Any

from grid.api.as_is.inherited import Scan, StaysLocal
from grid.api.call_types import Reduced

_CODE = type, FunctionType, type(functools.cache(len))


class PickledCall:
    """Unpickling this object gives the call that `data` holds."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def __reduce__(self) -> Reduced:
        return pickle.loads, (self.data,)


class CallPickler(ForkingPickler):
    """The standard pool's pickler, which also inspects the call.

    `code` collects the call's functions and classes. `obstacle` is set if the call holds an object
    that only local processes can share, such as an array in shared memory.
    """

    def __init__(self) -> None:
        self._file = io.BytesIO()
        super().__init__(self._file)
        self.code: list[Any] = []
        self.obstacle: StaysLocal | None = None

    def pickled(self, call: Any) -> PickledCall:
        self.dump(call)
        return PickledCall(self._file.getvalue())

    def code_to_send(self) -> list[Any]:
        """Return the call's functions and classes. Raises StaysLocal if it can't travel."""
        if self.obstacle is not None:
            raise self.obstacle
        return self.code

    def reducer_override(self, part: Any) -> Any:
        try:
            Scan().reduce(part)
        except StaysLocal as error:
            self.obstacle = error
        # A path must be one string, so that the job's folder can be replaced in it.
        if type(part) is PosixPath:
            return PosixPath, (str(part),)
        if type(part) is MethodType:
            self.code.append(part.__func__)
        elif issubclass(type(part), _CODE):
            self.code.append(part)
        return NotImplemented
