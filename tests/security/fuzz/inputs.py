"""Generates three kinds of input for fuzzing.

They are random values of the correct type, such values with one odd part, and damaged bytes.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import random
from collections.abc import Iterator
from functools import cache
from types import ModuleType
from typing import Any

import msgspec
from msgspec import inspect

from grid import msgpack
from grid.protocol import codec
from simulations.experiments.nonsense import Nonsense
from tests.program import ROOT

ESCAPES = "\x1b]0;title\x07\x1b[2J\x9b2J\u202e\r\n"
ODD: tuple[Any, ...] = (
    *(
        None,
        True,
        0,
        -1,
        1 << 40,
        1 << 62,
        -(1 << 62),
        1 << 70,
        0.5,
        1e308,
        -1e308,
        float("inf"),
        float("nan"),
    ),
    *(
        "",
        "x",
        "ab",
        "ab\n",
        "\udce9",
        "\ud83d",
        ESCAPES,
        "x" * 9_000,
        [],
        [None],
        [[]],
        [{}],
        {},
        {"x": None},
        {"ab": {}},
    ),
    json.loads("[" * 100 + "]" * 100),
)
"""Odd values, all of which Python's `json` module can encode."""
_SPLICES = (
    b"\xdd\x01\0\0\0",
    b"\xdf\x01\0\0\0",
    b"\xc6\x7f\xff\xff\xff",
    b"\x91" * 1_100,
    b"[" * 1_100,
    b"\xd4\x02\x90",
)
"""Malformed fragments: lengths that exceed the data, deep nesting, and a msgpack extension."""


@cache
def modules() -> list[ModuleType]:
    """Return all modules that may define a message."""
    paths = sorted(
        path.relative_to(ROOT)
        for package in ("dht", "grid")
        for path in (ROOT / package).rglob("*.py")
    )
    words = ("msgspec", "Struct", "Decoder", "frozen=True")
    paths = [
        path
        for path in paths
        if path.parts[1] != "data" and any(word in (ROOT / path).read_text() for word in words)
    ]
    return [
        importlib.import_module(".".join(path.with_suffix("").parts).removesuffix(".__init__"))
        for path in paths
    ]


@cache
def structs() -> dict[str, Any]:
    """Return all types of messages and records, by their full names."""
    return {
        f"{module.__name__}.{name}": value
        for module in modules()
        for name, value in vars(module).items()
        if isinstance(value, type)
        and issubclass(value, msgspec.Struct)
        and value.__module__ == module.__name__
        if _has_a_wire_form(value)
    }


def _has_a_wire_form(kind: Any) -> bool:
    """Return whether a struct can be encoded. Some can't, because they hold open files or
    similar.
    """
    try:
        msgspec.msgpack.Decoder(kind)
    except (TypeError, NameError):
        return False
    return "CustomType" not in repr(inspect.type_info(kind))


class Inputs(Nonsense):
    """Generates random values of any type that a parser reads."""

    def _of(self, type_: Any) -> Any:
        match type_:
            case inspect.TypedDictType():
                return {field.name: self._of(field.type) for field in type_.fields}
            case inspect.NamedTupleType():
                return tuple(self._of(field.type) for field in type_.fields)
            case inspect.StrType() if type_.pattern:
                return self._rng.randbytes(32).hex()
            case inspect.StrType() if self._rng.random() < 0.1:
                return ESCAPES
            case inspect.ByteArrayType():
                return self._rng.randbytes(8)
            case inspect.SetType() | inspect.FrozenSetType():
                return [self._of(type_.item_type)]
        return super()._of(type_)

    def encoded(self, kind: Any) -> bytes:
        """Return one value of a type, or of a union of types."""
        while True:
            # Some types validate their fields on construction, and may reject a random value.
            with contextlib.suppress(ValueError, OverflowError):
                return msgpack.Encoder().encode(self.message(kind))


def places(value: Any) -> Iterator[tuple[Any, ...]]:
    """Yield the path of `value` itself, and of every item nested in its lists and dicts."""
    yield ()
    for key, inner in (
        value.items()
        if isinstance(value, dict)
        else enumerate(value)
        if isinstance(value, list)
        else ()
    ):
        yield from ((key, *path) for path in places(inner))


def replaced(value: Any, path: tuple[Any, ...], new: Any) -> Any:
    """Return a copy with `new` at `path`. If `new` is `...`, the item at `path` is removed."""
    if not path:
        return None if new is ... else new
    copy = value.copy()
    if new is ... and len(path) == 1:
        del copy[path[0]]
    else:
        copy[path[0]] = replaced(value[path[0]], path[1:], new)
    return copy


def twisted(rng: random.Random, value: Any) -> Any:
    """Return a copy in which one item is removed or replaced with an odd value."""
    return replaced(value, rng.choice(list(places(value))), rng.choice((*ODD, ...)))


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Return the input with damaged bytes or, if it is msgpack or JSON, possibly an odd value."""
    if rng.random() < 0.5:
        for decode, encode in (
            (msgspec.msgpack.decode, codec.encode),
            (json.loads, lambda value: json.dumps(value).encode()),
        ):
            with contextlib.suppress(
                msgspec.MsgspecError, ValueError, TypeError, OverflowError, RecursionError
            ):
                return encode(twisted(rng, decode(data)))
    for _ in range(rng.choice((1, 1, 2, 5))):
        at = rng.randint(0, min(len(data), rng.choice((64, 1_024, len(data)))))
        new, old = rng.choice(
            (
                (rng.randbytes(1), 1),
                (rng.randbytes(2), 2),
                (rng.choice(_SPLICES), 1),
                (b"", 1),
                (b"", 1 << 30),
            )
        )
        data = data[:at] + new + data[at + old :]
    return data
