"""Recognizes the classes that a library creates for parameterized generics, as pydantic does.

Such a class, like `Box[int]`, can't be imported by name. `pickler.py` pickles it as the expression
`Box[int]`, so that the receiver asks its own library for the class.
"""

from __future__ import annotations

from typing import Any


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
