"""Pickles numpy's arrays and PyTorch's tensors so that those which share memory still do.

Their own pickles get this wrong in opposite ways. numpy copies each view by itself, so a task's
write to an array would not show in its views. PyTorch writes each view with all of its storage, and
with the storage's address, so that equal tensors have different pickles in each run.

A pickler meets one object at a time, and can't know that a later one overlaps it. `Arrays`
therefore only notes them in a first pass. If some overlap, which is rare, the value is pickled
again. Each group of overlapping arrays is then written as one buffer, and each of its members as a
view of that. The buffer leaves out the parent array's other items (see `layouts.py`).
"""

from __future__ import annotations

import functools
import operator
import pickle
import sys
import types
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, NoReturn

from grid.api.call_types import CallOnLoad, Reduced
from grid.api.errors import GridError, warn
from grid.api.pickling import fingerprint, tensor_devices
from grid.api.pickling.layouts import SLACK_BYTES, Layout, View, pack
from grid.api.pickling.slices import reduce_slice, without_padding

COMPARED_MAX: Final = 64
"""An array is tested for overlap with at most this many others whose bounds cross its own."""
OVERLAP_WORK_MAX: Final = 10_000
"""The effort of one such test, in numpy's units. If it is not enough, an overlap is assumed."""
_DETACHED: Final = (
    "backward() has reached a tensor that another process computed, and stops there, so the "
    "parameters behind that tensor get no gradients: call backward() where the tensor is computed, "
    "return the gradients, and assign them to .grad"
)
_UNSHAREABLE: Final = (
    "a {} and a view of it share memory in the script, but are separate copies in tasks: "
    "pass only the whole array, and make the view in the task"
)
_SCATTERED: Final = (
    "views of one array overlap in the script, but are separate copies in tasks, because their "
    "items lie far apart: pass the whole array and make the views in the task, or pass copies"
)


class _Place(NamedTuple):
    """An array's place in a pickled buffer. The layout's address counts from the buffer's start."""

    buffer: CallOnLoad
    layout: Layout


class _Member(NamedTuple):
    """An array or tensor, with the range of addresses [start, end) that its items span."""

    start: int
    end: int
    layout: Layout
    array: Any


class Arrays:
    """The arrays and tensors of one pickle."""

    def __init__(self) -> None:
        self._seen: list[Any] = []
        """The arrays and tensors that the pickler has met."""
        self._frames: list[Any] = []
        """The `BlockManager`s that the pickler has met. Each holds the arrays of one pandas frame
        or series. `join` keeps those arrays out of shared buffers.
        """
        self._places: dict[Layout, _Place] = {}
        """The place of each overlapping array in the buffer of its group, by the array's layout in
        memory. This is empty during the first pass, and `join` fills it.
        """

    def reduce(self, value: Any) -> Reduced | None:
        """Reduce a tensor, an array that overlaps another, or a view that `slices.py` trims.

        Return None for any other value.
        """
        kind = type(value)
        if _is_tensor(value):
            self._seen.append(value)
            return reduce_tensor(value, self._place_of(value))
        if (numpy := sys.modules.get("numpy")) and isinstance(value, numpy.ndarray):
            self._seen.append(value)
            if place := self._place_of(value):
                return _reduce_view(value, place)
        elif kind.__name__.endswith("BlockManager") and kind.__module__.startswith("pandas."):
            self._frames.append(value)
        elif kind.__name__ == "Tensor":
            return tensor_devices.reduce_unusual(value) or reduce_slice(value)
        return reduce_slice(value)

    def _place_of(self, array: Any) -> _Place | None:
        return self._places.get(_layout_of(array)) if self._places and _can_share(array) else None

    def join(self, slack_bytes: int = SLACK_BYTES) -> bool:
        """End the first pass. Return True if arrays overlap, so that a second one is needed.

        `slack_bytes` is the padding that each group's buffer may have in any case.
        """
        # A numpy array whose `base` is None owns its memory, so such arrays can't overlap.
        # A tensor has no `base`, and always needs the full check.
        if len(self._seen) < 2 or all(getattr(each, "base", 0) is None for each in self._seen):
            return False
        groups = [group for group in _groups_by_bounds(self._seen) if _overlaps(group)]
        # pandas shares memory between frames, and copies it before a write. Unpickled frames would
        # not know that they share, so their arrays are taken out and the rest is grouped again.
        if groups and self._frames:
            pandas_layouts = {_layout_of(each) for each in _arrays_in(self._frames)}
            other_arrays = [
                each.array
                for group in groups
                for each in group
                if each.layout not in pandas_layouts
            ]
            groups = [group for group in _groups_by_bounds(other_arrays) if _overlaps(group)]
        for group in groups:
            self._join(group, slack_bytes)
        return bool(self._places)

    def _join(self, group: list[_Member], slack_bytes: int) -> None:
        """Pack overlapping arrays into one buffer, or warn if that is impossible.

        If all are read-only, no task could notice that they are separate, so nothing is done.
        """
        if not any(_is_tensor(member.array) or member.array.flags.writeable for member in group):
            return
        for member in group:
            if not _can_share(member.array):
                text = _UNSHAREABLE.format(type(member.array).__name__)
                warn(text, about=text)
                return
        if places := _pack([member.array for member in group], slack_bytes):
            self._places.update(zip((member.layout for member in group), places, strict=True))
        else:
            warn(_SCATTERED, about=_SCATTERED)


def _is_tensor(value: Any) -> bool:
    """Return True for a plain, dense tensor. The data of a `Parameter` is one."""
    kind = type(value)
    if kind.__name__ != "Tensor" or kind.__module__ != "torch":
        return False
    try:
        is_dense = value.data_ptr() and str(value.layout) == "torch.strided"
    # A sparse tensor has no address, and neither has one within `vmap`.
    except RuntimeError:
        return False
    is_special = value.is_quantized or value.is_nested or value.is_conj() or value.is_neg()
    return bool(is_dense and value.numel() and not is_special and not vars(value))


def _can_share(array: Any) -> bool:
    """Return True if the array can be rebuilt as a view of a plain buffer in main memory."""
    if _is_tensor(array):
        return bool(array.is_cpu)
    return (
        type(array).__module__ == "numpy"
        and type(array).__name__ == "ndarray"
        and (not array.dtype.hasobject)
    )


def _layout_of(array: Any) -> Layout:
    if _is_tensor(array):
        size = array.element_size()
        strides = tuple(step * size for step in array.stride())
        return Layout(str(array.device), array.data_ptr(), tuple(array.shape), strides, size)
    address = array.__array_interface__["data"][0]
    return Layout("cpu", address, array.shape, array.strides, array.itemsize)


def _groups_by_bounds(arrays: list[Any]) -> Iterator[list[_Member]]:
    """Yield each group of several arrays whose address ranges intersect, by address.

    They need not have an item in common. `_overlaps` checks that.
    """
    layouts = ((_layout_of(each), each) for each in arrays if each.nbytes)
    members = [_Member(*layout.bounds, layout, array) for layout, array in layouts]
    group: list[_Member] = []
    end = 0
    for member in sorted(members, key=lambda each: (each.layout.device, each.start)):
        if group and (member.start >= end or member.layout.device != group[0].layout.device):
            if len(group) > 1:
                yield group
            group = []
            end = 0
        group.append(member)
        end = max(end, member.end)
    if len(group) > 1:
        yield group


def _overlaps(group: list[_Member]) -> bool:
    """Return True if two arrays have an item in common. The columns of a table have none."""
    if (numpy := sys.modules.get("numpy")) is None:
        return True
    earlier_arrays: list[Any] = []
    for member in group:
        # The memory is never read, so it may be on a GPU.
        array = member.layout.as_array()
        try:
            if any(
                numpy.shares_memory(array, other, max_work=OVERLAP_WORK_MAX)
                for other in earlier_arrays
            ):
                return True
        # numpy gives up with this error when it exceeds `max_work`.
        except RuntimeError:
            return True
        earlier_arrays = [*earlier_arrays[1 - COMPARED_MAX :], array]
    return False


def _arrays_in(value: Any) -> list[Any]:
    """Return the numpy arrays that a pickle of `value` would contain."""
    arrays: list[Any] = []

    # Pickle the value only to visit its parts, and discard the output. `by_address` keeps the
    # pickler from descending into an array or into the script's code.
    def note(part: Any) -> Any:
        if is_array := isinstance(part, sys.modules["numpy"].ndarray):
            arrays.append(part)
        is_script_code = (
            isinstance(part, type | types.FunctionType) and part.__module__ == "__main__"
        )
        return fingerprint.by_address(part) if is_array or is_script_code else NotImplemented

    # The pickler calls `note` for each part. `len` serves as a `write` that does nothing.
    fingerprint.dump(value, fingerprint.Policy(note), len)
    return arrays


def _view_of(array: Any) -> View:
    """Describe an array for `pack`, with the number of bytes of each item that belong to it.

    A view of some fields of a structured array keeps the whole item's size. The bytes of the other
    fields are not its own, and are not sent.
    """
    layout = _layout_of(array)
    if not _is_tensor(array):
        field_bytes = without_padding(array.dtype).itemsize
        if field_bytes < layout.item_bytes:
            return View(layout, field_bytes, array.dtype)
    return View(layout, layout.item_bytes)


def _pack(arrays: list[Any], slack_bytes: int = SLACK_BYTES) -> list[_Place]:
    """Return each array's place in a common buffer, or nothing if they can't be packed."""
    # The buffer may be the arrays' own memory, and then keeps the arrays alive.
    if (packed := pack([*map(_view_of, arrays)], arrays, slack_bytes)) is None:
        return []
    memory, layouts = packed
    buffer = CallOnLoad(bytearray, pickle.PickleBuffer(memory))
    return [_Place(buffer, layout) for layout in layouts]


def _reduce_view(array: Any, place: _Place) -> Reduced:
    """Reduce a numpy array to a view of its group's buffer.

    For a read-only array, pickle then calls `setflags(array, False)` as the state setter.
    """
    buffer, layout = place
    reduction = type(array), (array.shape, array.dtype, buffer, layout.address, layout.strides)
    return (
        reduction
        if array.flags.writeable
        else (*reduction, False, None, None, type(array).setflags)
    )


def _refuse_backward(gradient: Any) -> NoReturn:
    raise GridError(_DETACHED)


# Without this mark, PyTorch would warn that it leaves the hook out of its own pickles.
vars(_refuse_backward)["__torch_unserializable__"] = True


def reduce_tensor(value: Any, shared_place: _Place | None = None) -> Reduced | None:
    """Reduce a PyTorch tensor to its own items. Return None for other values.

    `shared_place` is its place in the buffer of its group, if it overlaps another array.

    A graph of operations can't be pickled. The copy of a computed tensor is thus a leaf, on which
    `backward` would succeed and do nothing. It gets a hook that raises if a gradient reaches it.
    """
    if not _is_tensor(value):
        return None
    torch = sys.modules["torch"]
    # 1. Get a buffer. A tensor that spans more memory than its items need has gaps, as a column of
    # a matrix does. Unless it must share its memory, it is compacted first.
    data = value.detach().cpu()
    start, end = _layout_of(data).bounds
    if not shared_place and end - start > data.nbytes:
        data = data.contiguous()
    buffer, layout = shared_place or (_pack([data]) or _pack([data.contiguous()]))[0]
    # 2. Describe `as_strided(frombuffer(buffer), shape, strides)`. Each `CallOnLoad` is a call that
    # the receiver makes. PyTorch counts strides in items, whereas a `Layout` counts bytes.
    start, end = layout.bounds
    count = (end - start) // layout.item_bytes
    strides = tuple(step // layout.item_bytes for step in layout.strides)
    load = functools.partial(torch.frombuffer, dtype=data.dtype, count=count, offset=start)
    tensor = CallOnLoad(torch.as_strided, CallOnLoad(load, buffer), layout.shape, strides)
    # 3. A tensor over a buffer can't be resized, so it is normally cloned. A shared tensor must
    # stay a view. So must one from `expand`, whose repeated items a clone would write out in full.
    tensor = CallOnLoad(
        torch.detach if shared_place or end - start < data.nbytes else torch.clone, tensor
    )
    if not value.is_cpu:
        tensor = CallOnLoad(tensor_devices.moved, tensor, value.device)
    if value.requires_grad:
        tensor = CallOnLoad(operator.methodcaller("requires_grad_"), tensor)
    if value.grad_fn is None:
        return tensor.reduced
    # The last item is the state setter, so pickle calls `register_hook(tensor, _refuse_backward)`.
    return *tensor.reduced, _refuse_backward, None, None, type(value).register_hook
