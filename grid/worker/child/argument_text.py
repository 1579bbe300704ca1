"""Describes a task's arguments in one short line, such as `(3, 'a.csv', n=5)`.

The worker makes this text for the job's trace and for the note on a task's error, because peers
never unpickle. It may do so in another thread, while the task is using the arguments.

- An argument's own `__repr__` and `__iter__` are never called, since they may be slow, fail, or
  change something. Values are read through the methods of their built-in base classes. An object of
  an unknown class is shown as its class's name.
- Every value that is looked at uses up some of the line, so the line's length bounds the work.
- The values of `--env` are masked in a string before that string is shortened or escaped. Otherwise
  a part of a secret, or its escaped form, would no longer be recognized.

`_call` finds the user's own arguments. `_parts` and `_value` then recurse into them, and pass down
`room`, the number of characters that are left. `room` is only a target, so `of_task` cuts the final
text. Containers are read up to `ITEMS_MAX + 1` items, because the extra one tells `_parts` to add
"...".
"""

from __future__ import annotations

import datetime
import enum
import inspect
import os
import sys
import types
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from pathlib import PurePath
from typing import Any, Final

from grid.api.call_types import DICTS, SENTINEL
from grid.api.commands import plan
from grid.ipc import masking, phrases, segment_format

CHARS_MAX: Final = 200
"""The length of the whole text."""
SHARE_CHARS_MIN: Final = 24
"""The room that a value gets even if many others follow it."""
ITEMS_MAX: Final = 12
"""The most items that are shown of one container."""
DEPTH_MAX: Final = 5
SCANNED_CHARS: Final = 2_000
"""Only this much of each end of a long string is read."""
NUMBER_BYTES_MAX: Final = 128
"""The size of the largest number whose digits are computed, which takes quadratic time."""

_BRACKETS: Final[dict[Any, str]] = {
    tuple: "()",
    list: "[]",
    deque: "[]",
    set: "{}",
    frozenset: "{}",
}
_ARRAY_LIBRARIES: Final = frozenset(
    {"numpy", "pandas", "polars", "pyarrow", "scipy", "torch", "jax", "jaxlib", "xarray"}
)
"""The libraries whose objects are known to give their `shape` without computing anything."""
_SHORT_REPR: Final = frozenset({"datetime.timedelta", "uuid.UUID", "grid.api.refs.Ref"})

Part = tuple[str | tuple[Any], Any]
"""A label and a value. The label is a text such as "n=", or a tuple that holds a dict's key."""


class ArgumentText:
    """Describes the arguments of one job's tasks.

    `secrets` are the values to mask. Paths below `folder`, which is a worker's copy of the user's
    working folder, are shown as relative paths.
    """

    def __init__(self, secrets: Iterable[str] = (), folder: str = "") -> None:
        self._folder = os.path.join(folder, "")
        forms = self._all_secret_forms = masking.forms_of(secrets, 1)
        # A short value, as in `DEBUG=1`, is masked only where it is a whole string.
        self._secrets = [form for form in forms if len(form) >= masking.ARGUMENT_CHARS_MIN]
        # A job of `grid.connect` has no `--env`, and its worker fills `own_forms` later.
        self._secrets = self._secrets or masking.own_forms
        self._margin = max(map(len, forms), default=0)
        """The longest form's length, and so the farthest that a secret can reach beyond a cut."""

    def of_task(self, function: Callable[..., Any], packing: int, item: Any) -> str:
        """Describe one task's arguments, or return "" if that fails.

        `packing` says what `item` is: a tuple of arguments (`MANY`), a pair of args and kwargs
        (`CALL`), or else the only argument.
        """
        try:
            args, kwargs = (item, {}) if packing == segment_format.MANY else ((item,), {})
            if packing == segment_format.CALL:
                args, kwargs = item
            # Keep two more arguments than are shown: one makes `_parts` add "...", and the first
            # may be the user's function, which `_call` removes with its wrapper.
            text = self._call(function, args[: ITEMS_MAX + 2], kwargs or {})
            text = masking.masked(text, self._secrets)
        # The worker may be out of memory, for example. The task matters more than its description.
        except Exception:
            return ""
        if not text.isprintable():
            text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
        return text if len(text) <= CHARS_MAX else f"{text[: CHARS_MAX - 4]}...)"

    def _call(self, function: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Describe the call as the user wrote it, without the wrappers that the grid has added.

        Each recursive call removes one wrapper around the user's function `f`:

        - `_Prepared` runs an executor's initializer, and passes its arguments on unchanged.
        - `partial(f, a)`, called with `b`, is shown as `(a, b)`.
        - `_apply(f, a, b)` gets the function as an argument, and is shown as `(a, b)`.
        - `_each(f, rows)` makes one call for each row of a chunk. A single row is shown as that
          call's arguments, and several as one list.

        A task that runs a command is shown as its command line.
        """
        if _name(type(function)) == "grid.api.executor._Prepared":
            return self._call(function.func, args, kwargs)
        if type(function) is partial:
            return self._call(function.func, function.args + args, function.keywords | kwargs)
        name = _name(function) if type(function) is types.FunctionType else ""
        if name == "grid.api.calls._apply":
            return self._call(args[0], args[1:], kwargs)
        if name == "grid.api.executor._each":
            chunk = args[1]
            return self._call(args[0], chunk[0] if len(chunk) == 1 else (chunk,), {})
        if name == "grid.api.actors.serving.serve":
            return "(...)"  # The constructor's arguments are still pickled.
        if name in ("grid.api.commands.task.run", "grid.api.commands.records.run"):
            # The last argument describes the command. `shown` is its words, for display.
            words = plan.read_call(args[-1]).shown
            command = phrases.command(*map(self._ends, words[:CHARS_MAX]))
            return f"({_shortened(command, CHARS_MAX - 2)})"
        named = [(f"{key}=", value) for key, value in islice(kwargs.items(), ITEMS_MAX + 1)]
        return f"({self._parts([*_unlabelled(args), *named], CHARS_MAX - 2, 0)})"

    def _parts(self, parts: list[Part], room: int, depth: int) -> str:
        """Join values with commas, and leave each some room. "..." stands for omitted values."""
        shown: list[str] = []
        for label, value in parts:
            if room <= 0 or len(shown) == ITEMS_MAX or depth > DEPTH_MAX:
                shown.append("...")
                break
            if isinstance(label, tuple):
                label = f"{self._value(label[0], SHARE_CHARS_MIN, depth + 1)}: "
            # Divide the room among the remaining values, but by at most four, so that the first
            # values of a long list stay readable.
            share = room // min(len(parts) - len(shown), 4) - len(label)
            shown.append(label + self._value(value, max(share, SHARE_CHARS_MIN), depth + 1))
            room -= len(shown[-1]) + 2
        return ", ".join(shown)

    def _value(self, value: Any, room: int, depth: int) -> str:
        """Describe any value in about `room` characters, or else by its class's name."""
        kind = type(value)
        try:
            text = self._scalar(value, room) or self._compound(value, room, depth) or _array(value)
        # The task may have changed the value meanwhile.
        except Exception:
            text = ""
        return text or f"<{kind.__name__}>"

    def _scalar(self, value: Any, room: int) -> str:
        """Describe a number, string, date or the like. Return "" for any other value."""
        kind = type(value)
        if value is None or kind in (bool, complex, SENTINEL):
            return repr(value)
        if issubclass(kind, enum.Enum):
            return f"{kind.__name__}.{value._name_}"
        if issubclass(kind, float):
            return float.__repr__(value)
        if issubclass(kind, int):
            bits = int.bit_length(value)
            return int.__repr__(value) if bits <= 8 * NUMBER_BYTES_MAX else f"<int of {bits} bits>"
        if issubclass(kind, (str, bytes, bytearray)):
            text = self._ends(value).removeprefix(self._folder)
            return _shortened(repr(text if issubclass(kind, str) else text.encode("latin-1")), room)
        if issubclass(kind, PurePath):
            return f"Path({self._scalar(PurePath.__str__(value), room)})"
        if issubclass(kind, (type, types.FunctionType, types.BuiltinFunctionType)):
            return str(value.__name__)
        for base in (datetime.datetime, datetime.date, datetime.time):
            if issubclass(kind, base):
                return base.isoformat(value)
        name = _name(kind)
        if name == "fractions.Fraction":
            return "/".join(self._scalar(each, room) for each in value.as_integer_ratio())
        is_decimal = name == "decimal.Decimal" and sys.getsizeof(value) <= NUMBER_BYTES_MAX
        return repr(value) if is_decimal or name in _SHORT_REPR else ""

    def _compound(self, value: Any, room: int, depth: int) -> str:
        """Describe a record or a container. Return "" for any other value."""
        kind = type(value)
        if (fields := _fields(value)) is not None:
            return f"{kind.__name__}({self._parts(fields, room - len(kind.__name__), depth)})"
        if mapping := next((each for each in DICTS if issubclass(kind, each)), None):
            pairs = list(islice(mapping.items(value), ITEMS_MAX + 1))
            parts: list[Part] = [((key,), each) for key, each in pairs]
            return f"{{{self._parts(parts, room - 2, depth)}}}"
        for base, brackets in _BRACKETS.items():
            if issubclass(kind, base):
                parts = _unlabelled(base.__iter__(value))
                comma = "," if base is tuple and len(parts) == 1 else ""
                return f"{brackets[0]}{self._parts(parts, room - 2, depth)}{comma}{brackets[1]}"
        return ""

    def _ends(self, value: Any) -> str:
        """Return a masked string, without its middle if it is long. Bytes are read as Latin-1."""
        base: Any = next(each for each in (str, bytes, bytearray) if issubclass(type(value), each))

        def read(start: int | None, stop: int | None) -> str:
            part = base.__getitem__(value, slice(start, stop))
            return str(part) if base is str else str(part, "latin-1")

        # The margin is searched but not shown, so that a secret across the cut is found whole.
        size = SCANNED_CHARS + self._margin
        if base.__len__(value) > 2 * size:
            head = masking.masked(read(None, size), self._secrets, 0, SCANNED_CHARS)
            return f"{head}...{masking.masked(read(-size, None), self._secrets, self._margin)}"
        text = read(None, 2 * size)
        if text in self._all_secret_forms:
            return masking.MASK
        return masking.masked(text, self._secrets)


def _shortened(text: str, room: int) -> str:
    """Cut out the middle of a text, since paths and commands often differ only at their end."""
    half = (room - 3) // 2
    return text if len(text) <= room else f"{text[:half]}...{text[-half:]}"


def _name(named: Any) -> str:
    return f"{named.__module__}.{named.__qualname__}"


def _unlabelled(values: Iterable[Any]) -> list[Part]:
    return [("", value) for value in list(islice(values, ITEMS_MAX + 1))]


def _fields(value: Any) -> list[Part] | None:
    """Return the fields of a record, such as a dataclass, or None if the value is no record."""
    kind = type(value)
    if kind is range or kind is slice:
        bounds = [value.start, value.stop]
        if value.step != 1:
            bounds.append(value.step)
        return _unlabelled(bounds)
    if issubclass(kind, tuple) and (names := getattr(kind, "_fields", None)):
        pairs = zip(names[: ITEMS_MAX + 1], tuple.__iter__(value), strict=False)
        return [(f"{name}=", each) for name, each in pairs]
    declared = getattr(kind, "__dataclass_fields__", getattr(kind, "__pydantic_fields__", None))
    if declared is not None:
        names = [name for name, field in declared.items() if field.repr]
    elif _name(kind) in ("argparse.Namespace", "types.SimpleNamespace"):
        names = list(islice(vars(value), ITEMS_MAX + 1))
    else:
        return None
    return [(f"{name}=", _stored(value, name)) for name in names[: ITEMS_MAX + 1]]


def _stored(value: Any, name: str) -> Any:
    """Return an attribute without running a property."""
    attribute = inspect.getattr_static(value, name, None)
    # For a class with `__slots__`, the lookup finds the slot's descriptor, which is safe to read.
    return attribute.__get__(value) if type(attribute) is types.MemberDescriptorType else attribute


def _array(value: Any) -> str:
    """Describe an array or a table by its shape. Return "" for any other value."""
    kind = type(value)
    library = kind.__module__.partition(".")[0]
    if library not in _ARRAY_LIBRARIES:
        return ""
    shape = tuple(value.shape)
    # A single boolean, number, duration or date is shown by its value.
    if library == "numpy" and not shape and value.dtype.kind in "biufcmM":
        return str(value)
    dtype = f" {value.dtype.name}" if library == "numpy" else ""
    return f"<{kind.__name__} {shape}{dtype}>"
