"""Hashes a pickle so that moved lines and comments make no difference, and nothing else is lost.

The pickle of a script's function holds its code, with line numbers for tracebacks. Two runs can't
be compared by these bytes. Nor can the objects be compared, because loading an earlier job's pickle
would run its code, and would find today's classes in place of its own.

The pickle is therefore loaded with mock objects. Every global that it names becomes a `_Symbol`,
which only records how it is called. The record is the pickle's *outline*. It holds plain data, and
it omits the file names and line numbers of code. No code of the job runs.

For example, the pickle of `Fraction(1, 3)` names a class and calls it:

1. `_Unpickler` supplies a subclass of `_Symbol` that is labelled "fractions:Fraction".
2. Calling that class records step 1, `(the class, (1, 3))`, and returns a symbol with the number 1.
3. `_Pickler` writes the loaded value and all steps, with each symbol replaced by its label or
   number. These bytes are `Outline.text`.

Functions and classes are pickled as calls too, of helpers in cloudpickle and `grid.api.pickling`.
We recognize those helpers by name, and remove the positions from their arguments.

A pickle that can't be outlined is hashed as it is, which errs towards "changed".
"""

from __future__ import annotations

import functools
import hashlib
import io
import pickle
import threading
import types
from collections.abc import Mapping, Sequence
from typing import Any, Final

from grid.api.call_types import Args
from grid.api.pickling.cloudpickle_private import (
    BUILTIN_TYPE_NAME,
    FUNCTION_SETSTATE_NAME,
    MAKE_FUNCTION_NAME,
    SUBIMPORT_NAME,
)
from grid.ipc.wire import Buffer

DIGEST_BYTES: Final = 16
STEPS_MAX: Final = 50_000
"""The maximum number of calls in an outline. Recording that many takes about 0.1 s."""
_CLASS_MAKERS: Final = frozenset({"find_class", "class_at", "named"})
"""The functions that return a script's class. Pickle insists that their results are types."""
_FILE, _FIRST_LINE, _LINES = 10, 13, 14
"""The places of `co_filename`, `co_firstlineno` and `co_linetable` among a code's fields."""
_loading = threading.local()
"""Its attribute `outline` is the `Outline` in which this thread's symbols record their calls."""


class Outline:
    """The outline of one pickle."""

    def __init__(
        self,
        data: Buffer,
        buffers: Sequence[Buffer] = (),
        classes: Mapping[bytes, Outline] | None = None,
    ) -> None:
        """Outline the pickle `data`, whose out-of-band buffers are `buffers`.

        A batch of arguments (a *segment*) pickles the script's classes once, in a table, and its
        items refer to them by key. `classes` has the outlines of those classes, by the same keys.
        """
        self.globals: dict[tuple[str, str], None] = {}
        """The module and name of each global that the pickle refers to. A whole module has the name
        "", and a method has the module "".
        """
        self.codes: list[tuple[Any, ...]] = []
        """The fields of each code object."""
        self.is_whole = True
        """False if the pickle could not be outlined, so that `globals` and `codes` lack parts."""
        self._classes = classes or {}
        self._steps: list[Any] = []
        outer = getattr(_loading, "outline", None)
        _loading.outline = self
        try:
            root = _Unpickler(io.BytesIO(data), buffers=map(digest, buffers)).load()
            out = io.BytesIO()
            _Pickler(out, 5).dump((root, self._steps))
            self.text = out.getvalue()
        # A stand-in is not accepted everywhere, for example as the class of a `NEWOBJ`.
        except Exception:
            self.is_whole = False
            self.text = b"".join((data, *map(digest, buffers)))
        finally:
            _loading.outline = outer
            self._steps = []

    @functools.cached_property
    def digest(self) -> bytes:
        """The hash of the outline. Equal digests mean equal pickles, apart from positions."""
        return digest(self.text)

    def record(self, *step: Any) -> int:
        """Add a step, and return its number. Raises OverflowError beyond `STEPS_MAX`."""
        if len(self._steps) >= STEPS_MAX:
            raise OverflowError(f"the pickle makes more than {STEPS_MAX} calls")
        self._steps.append(step)
        return len(self._steps)

    def call(self, callee: Any, arguments: Args) -> Any:
        """Record a call, and return the stand-in for its result."""
        module, name = getattr(callee, "origin", ("", ""))
        # A bound method is pickled as `getattr(object, name)`.
        if (module, name) == ("builtins", "getattr") and len(arguments) == 2:
            self.globals["", str(arguments[1])] = None
        elif module.startswith(("cloudpickle", "grid.api.pickling.")):
            # cloudpickle makes code in two calls: one gets the type, and the next calls that type.
            # Returning a named symbol lets us recognize the second call.
            if name == BUILTIN_TYPE_NAME and arguments == ("CodeType",):
                return _symbol("cloudpickle", "CodeType")
            if name == "resolve":
                # `paths.resolve` yields a path, which may be a code's file name. A step would stay
                # in the outline for good. A plain tuple stays only where the path is used, and so
                # disappears when that file name is blanked.
                return (callee, *arguments)
            arguments = self._without_positions(name, arguments)
            if name in _CLASS_MAKERS:
                return type(name, (_Symbol,), {"number": self.record(callee, arguments)})
        result = object.__new__(_Symbol)
        result.number = self.record(callee, arguments)
        return result

    def _without_positions(self, name: str, arguments: Args) -> Args:
        """Return the arguments to record for a call of one of the picklers' own functions."""
        if name == "CodeType":
            # Blank the file name, the first line and the line table.
            fields = (*arguments[:_FILE], "", *arguments[_FILE + 1 : _FIRST_LINE], 1, b"")
            arguments = (*fields, *arguments[_LINES + 1 :])
            self.codes.append(arguments)
        elif name == SUBIMPORT_NAME:
            # This is how cloudpickle refers to a whole module.
            self.globals[arguments[0], ""] = None
        elif name == "_find_constant" or (name == "own_value" and arguments[2]):
            # These import a global, which `find_class` doesn't see because it is named by strings.
            # The arguments are (module, name), and for `own_value` also `is_imported`.
            self.globals[arguments[:2]] = None
        elif name in ("settle_function", FUNCTION_SETSTATE_NAME):
            # These fill in a function's globals. `reach.py` takes any ".py" in an outline for a
            # file that the call may read, but judges `__file__` by the code that uses it. Hashing
            # the value hides the ".py", while a change of the value still counts.
            # The arguments are (function, (its `__dict__`, its slots)).
            function_globals = arguments[1][1]["__globals__"]
            if "__file__" in function_globals:
                function_globals["__file__"] = digest(
                    repr(function_globals["__file__"]).encode()
                ).hex()
        elif name == MAKE_FUNCTION_NAME and type(arguments[1]) is dict:
            arguments[1].pop("__file__", None)
        elif name == "_globals":
            # Like `make_function`, this gets a base namespace that has `__file__` even if it is
            # unused. A function that does use it gets it again with its globals (see above).
            arguments[0].pop("__file__", None)
        elif name == "settle_class":
            # The arguments are (class, (attributes, extras)).
            arguments[1][0].pop("__firstlineno__", None)
        elif name == "class_at":
            # The argument is the key of a class in the segment's table. Record the class's outline
            # in its place.
            return (self._classes[arguments[0]].text,)
        return arguments


class _Symbol:
    """A stand-in. A subclass stands for a class or a global, and an instance for other objects."""

    number: Any
    """The number of the step that created the object, or "module:name" for a global."""

    def __new__(cls, *arguments: Any, **keywords: Any) -> Any:
        return _loading.outline.call(cls, (*arguments, keywords) if keywords else arguments)

    def __call__(self, *arguments: Any) -> Any:
        return _loading.outline.call(self, arguments)

    def __hash__(self) -> int:
        # The order of a set must not depend on addresses.
        return int(self.number)

    # The unpickler fills an object through these three methods after it has created it.
    def __setstate__(self, state: Any) -> None:
        _loading.outline.record("state", self, state)

    def __setitem__(self, key: Any, value: Any) -> None:
        _loading.outline.record("item", self, key, value)

    def extend(self, items: list[Any]) -> None:
        _loading.outline.record("items", self, items)


@functools.lru_cache(4096)
def _symbol(module: str, name: str) -> type:
    return type("Global", (_Symbol,), {"origin": (module, name), "number": f"{module}:{name}"})


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        _loading.outline.globals[module, name] = None
        return _symbol(module, name)

    def persistent_load(self, persistent_id: Any) -> Any:
        # The id may stand for a class, and pickle insists that a class is a type.
        return type("persistent", (_Symbol,), {"number": _loading.outline.record(persistent_id)})


class _Pickler(pickle.Pickler):
    """Writes an outline as bytes, with each `_Symbol` reduced to its `number`."""

    def reducer_override(self, obj: Any) -> Any:
        # Plain data never gets here. Only symbols do, and the class `str` that we reduce them to.
        return NotImplemented if obj is str else (str, (obj.number,))


def digest(*parts: Buffer) -> bytes:
    """Return a hash of a sequence of byte strings."""
    hasher = hashlib.blake2b(digest_size=DIGEST_BYTES)
    for part in parts:
        hasher.update(b"%d " % memoryview(part).nbytes)
        hasher.update(part)
    return hasher.digest()


def code_of(fields: tuple[Any, ...]) -> types.CodeType:
    """Return a code object to inspect, given an item of `Outline.codes`.

    Its constants are dummies. The code that is nested in it is in `Outline.codes`, too.
    """
    # Field 7 is `co_consts`.
    arguments: list[Any] = [*fields[:7], (None,) * len(fields[7]), *fields[8:]]
    return types.CodeType(*arguments)
