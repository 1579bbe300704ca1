"""Handles the classes of pydantic, and of other libraries that make classes for generics.

Such a class, like `Box[int]`, can't be imported by name. `pickler.py` pickles it as the expression
`Box[int]`, so that the receiver asks its own library for the class.
"""

from __future__ import annotations

from typing import Any, Final

from grid.api.call_types import Reduced

_BUILT_FROM_SCHEMAS: Final = "SchemaValidator", "SchemaSerializer"


def generic_parts(kind: type) -> tuple[Any, Any] | None:
    """Return `Box` and `int` for a class that a library has made for `Box[int]`, or else None.

    Such a library makes the class once in each process. A copy would be a second class, for which
    `isinstance` is false.
    """
    attributes = vars(kind)
    metadata = attributes.get("__pydantic_generic_metadata__") or {}
    origin: Any = metadata.get("origin") or attributes.get("__origin__") or kind.__base__
    args = metadata.get("args") or attributes.get("__args__")
    if not kind.__name__.endswith("]") or not args:
        return None
    args = args[0] if len(args) == 1 else args
    try:
        return (origin, args) if origin[args] is kind else None
    # The class was made in another way, so its origin may raise anything.
    except Exception:
        return None


def reduce_validator(value: Any) -> Reduced | None:
    """Reduce pydantic's validator or serializer of a recursive schema. Otherwise return None.

    Models that refer to each other share parts of their schemas. Pickle would build one model's
    validator while it is still filling such a part for the other, so each gets its own copy.
    """
    kind = type(value)
    if kind.__name__ not in _BUILT_FROM_SCHEMAS or not kind.__module__.startswith("pydantic_core"):
        return None
    make, (schema, *others) = value.__reduce__()
    return (make, (_copy_of(schema), *others)) if schema["type"] == "definitions" else None


def _copy_of(schema: Any) -> Any:
    """Copy the dictionaries and lists of a schema, but not the user's default values."""
    if type(schema) is dict:
        return {key: part if key == "default" else _copy_of(part) for key, part in schema.items()}
    return type(schema)(map(_copy_of, schema)) if type(schema) in (list, tuple) else schema
