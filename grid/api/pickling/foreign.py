"""Pickles the libraries, functions and derived types of ctypes, Python's foreign function library.

These objects hold addresses or have no importable name, so each is pickled as the calls that create
it. A library is loaded again from its file, and its functions get their prototypes again. A type
such as `POINTER(Point)` is requested from ctypes again, because ctypes checks arguments by the
identity of their types.

For example, `lib.half` loads as `f = lib["half"]`, followed by `setattr(f, "restype", c_double)`
and so on. Each step is a `CallOnLoad`, an object that unpickles as the result of a call. A
*reduction* is such a call in the format of `__reduce__`.

The pickles name only the standard library.
"""

from __future__ import annotations

import ctypes
import functools
import operator
from typing import Any, Final

from grid.api.call_types import Args, CallOnLoad, Kwargs, Reduced

_ctypes: Any = ctypes
"""The same module, with the private names that its type stubs omit."""
KINDS: Final = (ctypes.CDLL, _ctypes._CFuncPtr)
"""The base classes of the objects that `reduce_object` handles."""
NAMELESS_TYPES: Final[dict[type, type]] = {
    type(kind): kind
    for kind in (
        ctypes.Structure,
        ctypes.Union,
        ctypes.Array,
        ctypes.c_int,
        ctypes._Pointer,
        _ctypes._CFuncPtr,
    )
}
"""These metaclasses can't be imported by name. Each maps to one class that has this metaclass. The
metaclass is pickled as a call of `type` on that class.
"""
FIELD: Final[type] = type(type("", (ctypes.Structure,), {"_fields_": [("x", ctypes.c_int)]}).x)  # type: ignore[attr-defined]
"""The type of the descriptors that ctypes makes for a structure's fields."""
_MADE_BY_LOADING: Final = ("_name", "_handle", "_FuncPtr")
"""The attributes of a library that `CDLL.__init__` sets, and that are therefore not sent."""


def _make_then(made: CallOnLoad, *steps: CallOnLoad) -> Reduced:
    """Return a reduction that calls `made` and then the `steps`, and gives `made`'s result."""
    # Unpickling the tuple makes all of the calls in order, and `getitem` keeps the first result.
    return operator.getitem, ((made, *steps), 0)


def _errno_options(function_type: Any) -> Kwargs:
    """Return the keywords that recreate a function type's handling of `errno`."""
    return {"use_errno": bool(function_type._flags_ & _ctypes._FUNCFLAG_USE_ERRNO)}


def reduce_object(value: Any) -> Any:
    """Reduce a library, or a function that was looked up in a library by name.

    Return NotImplemented for other function pointers, such as callbacks, which ctypes then rejects.
    """
    if isinstance(value, ctypes.CDLL):
        # A subclass may have a constructor with other parameters, so that is not called.
        instance = CallOnLoad(object.__new__, type(value))
        load = functools.partial(ctypes.CDLL.__init__, **_errno_options(value._FuncPtr))
        state = {name: part for name, part in vars(value).items() if name not in _MADE_BY_LOADING}
        return *_make_then(instance, CallOnLoad(load, instance, value._name)), state
    # A function keeps its library alive through `_objects`.
    referents = value._objects.values() if isinstance(value._objects, dict) else ()
    library = next((part for part in referents if isinstance(part, ctypes.CDLL)), None)
    if library is None or "__name__" not in vars(value):
        return NotImplemented
    instance = CallOnLoad(ctypes.CDLL.__getitem__, library, value.__name__)
    parts = {name: getattr(value, name) for name in ("restype", "argtypes", "errcheck")}
    # A `restype` of None means void. The other parts are None only if they were never set.
    parts = {name: part for name, part in parts.items() if part is not None or name == "restype"}
    return _make_then(
        instance, *(CallOnLoad(setattr, instance, *item) for item in (parts | vars(value)).items())
    )


def reduce_type(kind: Any) -> Reduced | None:
    """Reduce a pointer, array or callback type that ctypes has derived from other types.

    Return None for any other class, including a subclass of such a type.
    """
    attributes = vars(kind)
    make: Any
    arguments: Args
    if kind.__base__ is ctypes._Pointer and "_type_" in attributes:
        make = ctypes.POINTER
        arguments = (kind._type_,)
    elif kind.__base__ is ctypes.Array:
        make = operator.mul
        arguments = (kind._type_, kind._length_)
    elif kind.__base__ is _ctypes._CFuncPtr and "_argtypes_" in attributes:
        make = (
            ctypes.PYFUNCTYPE
            if kind._flags_ & _ctypes._FUNCFLAG_PYTHONAPI
            else functools.partial(ctypes.CFUNCTYPE, **_errno_options(kind))
        )
        arguments = (kind._restype_, *kind._argtypes_)
    else:
        return None
    # A class statement with one of these bases defines a type of its own.
    is_derived = make(*arguments) is kind or kind.__name__ == "CFunctionType"
    return (make, arguments) if is_derived else None


def prepare_class(attributes: dict[str, Any]) -> None:
    """Adjust the attributes of a ctypes class, so that setting them in order rebuilds the class."""
    for name, part in list(attributes.items()):
        # ctypes recreates these itself: the fields' descriptors, and a number's other byte order.
        if type(part) is FIELD or name in ("__ctype_be__", "__ctype_le__"):
            del attributes[name]
    # Setting `_fields_` fixes the layout, so `_pack_` and `_anonymous_` must be there by then.
    if "_fields_" in attributes:
        attributes["_fields_"] = attributes.pop("_fields_")
