"""Detects changes to the objects that a function or class uses.

`grid.submit` sends a function once for a whole series of calls. It also sends the globals, closure
variables, defaults and classes that the function uses. These are the function's captures. If the
script changes one of them, later calls must not run with the old value. Each `submit` therefore
checks the captures, and sends the function again if they have changed.

- A rebound name is detected by comparing object identities. This covers the function itself and all
  functions and classes that are sent with it.
- Mutable data is pickled again and compared with its earlier pickle. For large data this slows down
  every `submit`.

For example, `f` uses the globals `rate` and `rates`. After `rate = 0.2`, the first check fails.
After `rates.append(0.2)`, the second does. Either way, the next `grid.submit(f)` sends `f` again.

The check takes about a microsecond if the function uses only functions, modules and constants.
"""

from __future__ import annotations

import copyreg
import io
import pickle
import sys
import types
from collections.abc import Collection, Iterator
from itertools import repeat
from operator import attrgetter, is_
from typing import Any

from grid.api.analysis import purity
from grid.api.call_types import FROZENDICT, SENTINEL
from grid.api.pickling import own_variables
from grid.api.pickling.cloudpickle_private import extract_code_globals, get_cell_contents
from grid.api.pickling.definitions import SCALARS
from grid.api.pickling.fingerprint import Policy, by_address, dump
from grid.api.pickling.foreign import FIELD
from grid.api.pickling.main_module import Namespace
from grid.api.pickling.pickler import CloudPickler, cloud_dumps
from grid.api.pickling.reducers import reduce_lazy_container

CHUNK_BYTES = 256 << 10
"""The number of bytes of a buffer that are copied and compared at a time. A copy of this size stays
in the processor's cache, so it costs almost nothing.
"""
_CONSTANT: tuple[type, ...] = (
    *SCALARS,
    types.ModuleType,
    types.BuiltinFunctionType,
    range,
    type(...),
    SENTINEL,
)
_DEFINITIONS = (type, types.FunctionType)
_WRAPPERS = (
    classmethod,
    staticmethod,
    property,
    types.MemberDescriptorType,
    types.GetSetDescriptorType,
    FIELD,
)
"""The types of the class attributes that define methods and fields. They don't count as data."""
_code_and_defaults = attrgetter("__code__", "__defaults__", "__kwdefaults__")
"""Returns the attributes of a function that can be reassigned and that affect its calls."""
_MISSING = object()
"""The recorded value of a name that is not among the globals, such as that of a builtin."""
_ALWAYS_MISSING = repeat(_MISSING)
"""Supplies the default for each lookup in `map(namespace.get, names, _ALWAYS_MISSING)`."""


def _reduce_data(part: Any) -> Any:
    if isinstance(part, _DEFINITIONS) or type(part) is SENTINEL:
        return by_address(part)
    return reduce_lazy_container(part) or NotImplemented


_DATA = Policy(_reduce_data)
"""The rules by which `dump_data` pickles. Functions and classes are watched separately, so only
their addresses are written. `NotImplemented` means that an object is pickled as usual.
"""


class Captures:
    """A snapshot of everything that a callable or class refers to.

    The snapshot does not keep the callable itself alive, so `changed` takes it as an argument. Each
    kind of change has its own record:

        change                                      record
        a global or an attribute is rebound         _namespaces
        an attribute is added                       _attribute_counts
        a function's code or defaults are replaced  _own_code_and_defaults, _other_functions
        a closure variable is rebound               _cells
        a global that `grid.setup` made is changed  _setup_globals
        data is modified in place                   _mutable_values, _original_dump
    """

    def __init__(self, thing: Any) -> None:
        self._is_unknown = False
        """True if the snapshot could not be taken, so that `changed` always returns True."""
        self.codes: list[types.CodeType] = []
        """The code of the functions that are sent, and not imported by name."""
        try:
            self._record(thing)
        except Exception:
            # What can't be inspected counts as changed. If it can't be pickled either, sending it
            # raises an error that names the offending part.
            self._is_unknown = True
            self.closed = False

    def _record(self, thing: Any) -> None:
        """Take the snapshot.

        1. Pickle `thing`, only to learn which functions and classes would be sent with it.
        2. Note the object to which each of their names is bound. This will reveal `rate = 0.2`.
        3. Pickle those objects that are mutable. This will reveal `rates.append(0.2)`.
        """
        pickler = CloudPickler(io.BytesIO())
        pickler.dump(thing)
        self._namespaces_by_id: dict[int, tuple[Any, Namespace]] = {}
        """The watched namespaces, keyed by `id`. Each comes with a snapshot of its values. A
        namespace is a function's globals, or the attributes of a function or class.
        """
        self._cells: list[tuple[types.CellType, Any]] = []
        """Each closure cell, with the value that it had."""
        self._attribute_counts: list[tuple[Any, int]] = []
        """The attribute dictionary of each function and class, with its length. The length reveals
        attributes that are added later.
        """
        self._setup_globals: list[tuple[Any, str, Any]] = []
        """The (module, name, value) of each global that is not sent, because `grid.setup` assigns
        it in every process.
        """
        mutable_values: dict[int, Any] = {}
        # `by_value` has the functions and classes that are sent as code, and not imported by name.
        for definition in pickler.by_value:
            for value in self._watch(definition):
                if _is_mutable(value):
                    mutable_values[id(value)] = value
        # Only the namespaces with recorded values need to be checked.
        self._namespaces = [pair for pair in self._namespaces_by_id.values() if pair[1]]
        # The other functions that are sent, each with its present code and defaults.
        self._other_functions = [
            (definition, _code_and_defaults(definition))
            for definition in pickler.by_value
            if definition is not thing and not isinstance(definition, type)
        ]
        self._own_code_and_defaults = (
            _code_and_defaults(thing) if isinstance(thing, types.FunctionType) else None
        )
        """The code and defaults of the function itself, which `_other_functions` would keep alive.
        """
        self.closed = purity.is_closed(thing, pickler.by_value)
        """True if the callable is proven to use only its arguments and its captures. The proof
        assumes that the arguments are scalars. Such a callable can't open files, for example. See
        `purity.py`.
        """
        self._mutable_values = list(mutable_values.values())
        """The captured values that can change in place."""
        # An instance or a partial holds data of its own, so `_dump` pickles it too.
        self._is_callable_object = not isinstance(thing, _DEFINITIONS)
        self._original_dump = [bytes(piece) for piece in self._dump(thing)]
        """The pickle and the buffers of the mutable data, as they were at the snapshot."""

    def _watch(self, definition: Any) -> Iterator[Any]:
        """Yield the value of each reference of a function or class.

        Iterating also records the references in `_namespaces_by_id`, `_cells`, `_attribute_counts`
        and `_setup_globals`. A value that is recorded but not yielded is left out of the pickle of
        the mutable data.
        """
        if isinstance(definition, type):
            # Pickle caches `__slotnames__` in a class on first use. We trigger that here, so that
            # it does not look like a change later.
            copyreg._slotnames(definition)  # type: ignore[attr-defined]
        else:
            self.codes.append(definition.__code__)
            for name in extract_code_globals(definition.__code__):
                value = definition.__globals__.get(name, _MISSING)
                self._recorded_values(definition.__globals__)[name] = value
                # `is_own` is true if `grid.setup` assigned this global, and it is unchanged since.
                if own_variables.is_own(
                    module := definition.__globals__.get("__name__"), name, value
                ):
                    self._setup_globals.append((module, name, value))
                    continue
                yield value
            is_stdlib = definition.__globals__.get("__name__") in sys.stdlib_module_names
            for cell in definition.__closure__ or ():
                value = get_cell_contents(cell)
                self._cells.append((cell, value))
                # The standard library keeps bookkeeping in closures, such as the set of dataclass
                # instances that are being printed. That is not user data.
                if not is_stdlib:
                    yield value
            yield definition.__defaults__
            yield definition.__kwdefaults__
        attributes = vars(definition)
        self._attribute_counts.append((attributes, len(attributes)))
        self._recorded_values(attributes).update(attributes)
        for name, value in attributes.items():
            # Python's own bookkeeping attributes are not changed in place, so their contents need
            # not be compared.
            if name[:2] != "__" and name != "_abc_impl":
                yield value

    def _recorded_values(self, namespace: Any) -> Namespace:
        """Return the dictionary of recorded values for a namespace, and create it if necessary."""
        return self._namespaces_by_id.setdefault(id(namespace), (namespace, {}))[1]

    def changed(self, thing: Any) -> bool:
        """Return True if `thing` would be pickled differently than when the snapshot was taken.

        `thing` must be the callable or class that was passed to the constructor.
        """
        if self._is_unknown:
            return True
        for namespace, values in self._namespaces:
            # Each name must still be bound to the same object, or still be missing.
            if not all(map(is_, map(namespace.get, values, _ALWAYS_MISSING), values.values())):
                return True
        for attributes, count in self._attribute_counts:
            if len(attributes) != count:
                return True
        if self._own_code_and_defaults is not None and _replaced(
            thing, self._own_code_and_defaults
        ):
            return True
        for function, code_and_defaults in self._other_functions:
            if _replaced(function, code_and_defaults):
                return True
        for cell, value in self._cells:
            if get_cell_contents(cell) is not value:
                return True
        for module, name, value in self._setup_globals:
            # A global that has changed since `grid.setup` must be sent from now on. `is_own` finds
            # out by a checksum, which reads the whole value.
            if not own_variables.is_own(module, name, value):
                return True
        return (self._is_callable_object or self._mutable_values != []) and self._data_changed(
            thing
        )

    def _data_changed(self, thing: Any) -> bool:
        """Return True if the mutable data gives another pickle than `_original_dump`."""
        try:
            new_dump = self._dump(thing)
        except Exception:
            # Pickling succeeded when the snapshot was taken, so the data must have changed. The
            # caller will send the function again, which raises an error that names the offending
            # part.
            return True
        return len(new_dump) != len(self._original_dump) or not all(
            map(_same_bytes, new_dump, self._original_dump)
        )

    def _dump(self, thing: Any) -> list[Any]:
        data = list(self._mutable_values)
        if self._is_callable_object:
            data.append(thing)
        return dump_data(data) if data else []


def dump_data(value: Any) -> list[Any]:
    """Pickle a value for comparison. Return a list of the pickle and its out-of-band buffers.

    The buffers share memory with the value, so the caller must copy them to keep a snapshot.
    """
    buffers: list[pickle.PickleBuffer] = []
    out = io.BytesIO()
    try:
        dump(value, _DATA, out.write, buffers.append)
    except Exception:
        # Some values can be pickled only by cloudpickle.
        return [cloud_dumps(value)]
    return [out.getvalue(), *(buffer.raw() for buffer in buffers)]


def _same_bytes(new_bytes: bytes | memoryview, old_bytes: bytes) -> bool:
    if isinstance(new_bytes, bytes):
        return new_bytes == old_bytes
    return len(new_bytes) == len(old_bytes) and all(
        new_bytes[offset : offset + CHUNK_BYTES].tobytes()
        == old_bytes[offset : offset + CHUNK_BYTES]
        for offset in range(0, len(old_bytes), CHUNK_BYTES)
    )


def _replaced(function: types.FunctionType, code_and_defaults: tuple[Any, Any, Any]) -> bool:
    """Return True if a function's code or defaults are no longer the recorded objects."""
    code, defaults, keyword_defaults = code_and_defaults
    return (
        function.__code__ is not code
        or function.__defaults__ is not defaults
        or function.__kwdefaults__ is not keyword_defaults
    )


def _is_mutable(value: Any) -> bool:
    if type(value) in (tuple, frozenset):
        return any(map(_is_mutable, value))
    if type(value) is FROZENDICT:
        return _is_mutable(tuple(value.items()))
    # A method such as `table.get` is sent with its collection.
    if type(value) is types.BuiltinFunctionType:
        return isinstance(value.__self__, Collection)
    return value is not _MISSING and not isinstance(value, (*_CONSTANT, *_DEFINITIONS, *_WRAPPERS))
