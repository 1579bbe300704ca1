"""Pickles a view of an array or table without the parts of its parent that lie outside the view.

numpy writes a view of some fields with all the other fields. Arrow writes a slice with its parent's
buffers, and PyTorch does so for the tensors that `arrays.py` leaves to it. Each reducer returns
None for a value that has no such extra data. The pickles name nothing of ours, so every release
loads them.

For example, `people[["age"]]` is a view of a structured array whose records still span the hidden
field "name". We pickle a packed copy of the ages, and the receiver restores the original dtype.

A reducer returns the call that rebuilds its value, in the format of `__reduce__`.
"""

from __future__ import annotations

import operator
import sys
from typing import Any

from grid.api.call_types import Reduced


def reduce_slice(value: Any) -> Reduced | None:
    """Reduce a view of numpy, Arrow or PyTorch that hides bytes. Return None for other values."""
    for base in type(value).__mro__:
        library, reduce = _REDUCERS.get(base.__name__, ("", None))
        if reduce and base.__module__ == library:
            reduced: Reduced | None = reduce(value)
            return reduced
    return None


def without_padding(dtype: Any) -> Any:
    """Return a numpy dtype with the same fields, and with no bytes between them."""
    numpy = sys.modules["numpy"]
    if dtype.subdtype:
        return numpy.dtype((without_padding(dtype.base), dtype.shape))
    if dtype.names is None or dtype.kind != "V":
        return dtype
    formats = [without_padding(dtype[name]) for name in dtype.names]
    return numpy.dtype({"names": dtype.names, "formats": formats})


def _reduce_records(value: Any) -> Any:
    """Reduce a structured array, or one record of it, whose dtype has bytes outside its fields."""
    numpy = sys.modules["numpy"]
    dtype = value.dtype
    # numpy itself writes records with objects field by field.
    if dtype.names is None or dtype.hasobject:
        return None
    packed = without_padding(dtype)
    if packed.itemsize >= dtype.itemsize:
        return None
    # A single record is pickled as `array[()]`, for an array that holds only that record.
    if isinstance(value, numpy.void):
        return operator.getitem, (numpy.asarray(value), ())
    if type(value) is numpy.ndarray:
        # The receiver calls `copyto(zeros(...), packed copy)`. Unlike `astype`, this leaves no
        # uninitialized bytes between the fields. `fnc` is true for Fortran order.
        zeros_arguments = value.shape, dtype, "F" if value.flags.fnc else "C"
        return numpy.zeros, zeros_arguments, value.astype(packed), None, None, numpy.copyto
    copy = value.astype(packed)
    # A subclass without `__array_finalize__` loses attributes that its own pickle may need.
    lost_attributes = getattr(value, "__dict__", {}).keys() - getattr(copy, "__dict__", {}).keys()
    if lost_attributes and type(value).__reduce__ is not numpy.ndarray.__reduce__:
        return None
    return operator.methodcaller("astype", dtype), (copy,)


def _reduce_arrow(value: Any) -> Any:
    """Reduce an array. Tables, batches and chunked arrays are pickled as their arrays."""
    arrow = sys.modules["pyarrow"]
    try:
        # Even a copy of these types would point into the parent's buffers.
        if str(value.type) in ("string_view", "binary_view"):
            return value.cast(arrow.large_binary()).cast(value.type).__reduce__()
        if value.offset or value.nbytes < value.get_total_buffer_size():
            return arrow.concat_arrays([value]).__reduce__()
    # Arrow can't measure or copy every type.
    except (arrow.ArrowException, NotImplementedError):
        pass
    return None


def _reduce_special_tensor(value: Any) -> Any:
    """Reduce a tensor that is empty, conjugated or quantized, or has attributes or a subclass."""
    # A `Parameter`, for example, is pickled as its plain data.
    if type(value).__reduce_ex__ is not sys.modules["torch"].Tensor.__reduce_ex__:
        return None
    try:
        if value.is_contiguous() and value.untyped_storage().nbytes() <= value.nbytes:
            return None
        copy = value.detach().clone().requires_grad_(value.requires_grad)
    # A sparse tensor has no storage.
    except RuntimeError:
        return None
    vars(copy).update(vars(value))
    return copy.__reduce_ex__(5) if type(copy) is type(value) else None


_REDUCERS = {
    "ndarray": ("numpy", _reduce_records),
    "void": ("numpy", _reduce_records),
    "Array": ("pyarrow.lib", _reduce_arrow),
    "Tensor": ("torch", _reduce_special_tensor),
}
"""The module and the reducer of each class, by its name, so that no library has to be imported."""
