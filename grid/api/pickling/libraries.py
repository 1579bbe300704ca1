"""Pickles the objects of libraries whose plain copies would silently behave differently.

The pickles name only what every release of the grid has.
"""

from __future__ import annotations

from typing import Any, Final

from grid.api.call_types import Reduced
from grid.api.errors import warn

_DETACHED: Final = (
    "backward() has reached a tensor that another process computed, and stops there, so the "
    "parameters behind that tensor get no gradients: call backward() where the tensor is computed, "
    "return the gradients, and assign them to .grad"
)
# A lambda is sent with its code.
_warn_of_backward: Any = lambda _: warn(_DETACHED, about=_DETACHED)  # noqa: E731
_warn_of_backward.__torch_unserializable__ = True


def reduce_tensor(value: Any) -> Reduced | None:
    """Reduce a PyTorch tensor that is part of a graph of operations. Return None for other values.

    The graph can't be pickled, so the copy is a leaf, on which `backward` succeeds and does
    nothing. The copy therefore gets a hook that warns when a gradient reaches it.
    """
    kind = type(value)
    if kind.__name__ != "Tensor" or kind.__module__ != "torch" or value.grad_fn is None:
        return None
    return *value.__reduce_ex__(5)[:2], _warn_of_backward, None, None, kind.register_hook


def generic_parts(kind: type) -> tuple[Any, Any] | None:
    """Return `Box` and `int` for a class that a library has made for `Box[int]`, or else None.

    Such a library makes the class once in each process. A copy would be a second class, for which
    `isinstance` is false.
    """
    own = vars(kind)
    found = own.get("__pydantic_generic_metadata__") or {}
    origin: Any = found.get("origin") or own.get("__origin__") or kind.__base__
    args = found.get("args") or own.get("__args__")
    if not kind.__name__.endswith("]") or not args:
        return None
    args = args[0] if len(args) == 1 else args
    try:
        return (origin, args) if origin[args] is kind else None
    # The class was made in another way, so its origin may raise anything.
    except Exception:
        return None
