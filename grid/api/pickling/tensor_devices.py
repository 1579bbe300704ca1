"""Pickles PyTorch's tensors on a GPU so that a process without that GPU can load them.

A script normally has no GPU, while its tasks return models that are on theirs. PyTorch's own pickle
would then fail to load, after all the training. Such a tensor travels as a copy in main memory, and
the receiver moves it to its own GPU if it has one.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, Final

from grid.api.call_types import CallOnLoad, Reduced
from grid.api.errors import warn

ON_CPU: Final = (
    "a tensor from a GPU has arrived on the CPU, because this process has no GPU. To say that you "
    "expect this, call .cpu() on the tensor or model before you return or pass it"
)


def _mover() -> Callable[[Any, Any], Any]:
    """Return a local function, which is pickled with its code."""

    def moved(tensor: Any, device: Any) -> Any:
        backend = getattr(sys.modules["torch"], device.type, None)
        if hasattr(backend, "is_available") and not backend.is_available():  # type: ignore[union-attr]
            warn(ON_CPU, about=ON_CPU)
            return tensor
        # The sender may have had more GPUs than this process.
        if device.index and backend and device.index >= backend.device_count():
            device = device.type
        result = tensor.to(device)
        vars(result).update(vars(tensor))
        return result

    return moved


moved: Final = _mover()
"""A function that returns a tensor in main memory on the given device, or as near it as can be."""


def reduce_unusual(value: Any) -> Reduced | None:
    """Reduce a tensor on a GPU that `arrays.py` leaves to PyTorch, such as an empty one.

    `value` has a class named "Tensor". Return None unless that is PyTorch's own class.
    """
    kind = type(value)
    if kind.__module__ != "torch" or not value.is_cuda:
        return None
    copy = value.detach().cpu()
    vars(copy).update(vars(value))
    on_device = CallOnLoad(moved, copy, value.device)
    return kind.requires_grad_, (on_device, value.requires_grad)
