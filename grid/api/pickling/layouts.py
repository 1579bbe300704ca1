"""Packs strided views into one buffer that has only their items, and in which they still overlap.

The problem. `X[:-1, 0]` and `X[1:, 0]` must share memory in a task, so they travel in one buffer.
The memory from their first item to their last also holds all other columns of X.

The approach. Take a stride as a period, and look at all addresses modulo that period. A range that
no view touches is a gap, and is cut out of every period. Here the period is a row:

    a . . b . | a . . b . | a . . b .    becomes    a b | a b | a b

The invariant. A cut keeps the order of the remaining bytes, and each step along an axis crosses the
same number of gaps. Every view thus stays strided, and overlaps the others exactly as before.

Unused bytes that can't be cut, such as those between a row and a column, are written as zeros.
"""

from __future__ import annotations

import math
import sys
import types
from typing import Any, Final, NamedTuple

CUTS_MAX: Final = 32
"""The most periods that are tried, and gaps that are cut from each. This bounds the time."""
ALIGNMENT_BYTES_MAX: Final = 16
"""No type of item needs a stricter alignment."""
GROWTH_MAX: Final = 4
"""A buffer may be this many times as large as the items of its views, plus `SLACK_BYTES`."""
SLACK_BYTES: Final = 16 << 10
"""This much padding is always accepted, so that small views can keep sharing their memory."""
FUNCTION_SLACK_BYTES: Final = 64 << 20
"""The same for a function's variables. They are sent once for all of its tasks, and their views
would share memory even in a forked pool.
"""


class Layout(NamedTuple):
    """The place of an array's items in memory. Strides are in bytes."""

    device: str
    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    item_bytes: int

    @property
    def bounds(self) -> tuple[int, int]:
        """The lowest address of the items, and the address after the highest."""
        spans = [(count - 1) * step for count, step in zip(self.shape, self.strides, strict=True)]
        start = self.address + sum(span for span in spans if span < 0)
        return start, self.address + sum(span for span in spans if span > 0) + self.item_bytes

    @property
    def axes(self) -> list[tuple[int, int]]:
        """The absolute stride and length of each axis, sorted by stride.

        Axes with a single item or a stride of 0 are left out.
        """
        pairs = zip(self.strides, self.shape, strict=True)
        return sorted((abs(step), count) for step, count in pairs if step and count > 1)

    @property
    def is_dense(self) -> bool:
        """True if each byte within the bounds belongs to an item."""
        covered = self.item_bytes
        for step, count in self.axes:
            if step > covered:
                return False
            covered += step * (count - 1)
        return True

    def as_array(self, dtype: Any = None) -> Any:
        """Return a numpy array over this memory, which the caller must keep alive.

        An axis that only repeats its items gets the length 1.
        """
        pairs = zip(self.shape, self.strides, strict=True)
        interface = {
            "data": (self.address, False),
            "shape": tuple(count if step else 1 for count, step in pairs),
            "strides": self.strides,
            "typestr": f"|V{self.item_bytes}",
            "version": 3,
        }
        array = sys.modules["numpy"].asarray(types.SimpleNamespace(__array_interface__=interface))
        return array if dtype is None else array.view(dtype)


class View(NamedTuple):
    """An array to be packed."""

    layout: Layout
    shown_bytes: int
    """The bytes of each item that belong to the array. A view of some fields hides the others."""
    fields: Any = None
    """The structured dtype, if it hides bytes."""


def pack(views: list[View], owner: Any, slack_bytes: int) -> tuple[Any, list[Layout]] | None:
    """Return a buffer with the views' items, and their layouts with addresses from its start.

    Return None if the buffer would be far larger than the items, or if packing needs numpy and that
    is missing. Views that fill their bounds aren't copied. The buffer then keeps `owner` alive.
    """
    layouts = [view.layout for view in views]
    start, end = _bounds(layouts)
    dense_bounds = [
        view.layout.bounds for view in views if view.layout.is_dense and view.fields is None
    ]
    # If the dense views cover the whole range, there is nothing to cut, and no copy is needed.
    if not _uncovered(dense_bounds, start, end):
        return _memory_at(start, end, owner), _from_zero(layouts)
    if (numpy := sys.modules.get("numpy")) is None:
        return None
    packed = _without_gaps(_from_zero(layouts))
    _, size = _bounds(packed)
    visible_bytes = sum(view.layout.as_array().size * view.shown_bytes for view in views)
    if size > GROWTH_MAX * visible_bytes + slack_bytes:
        return None
    buffer = numpy.zeros(size, "u1")
    for view, place in zip(views, packed, strict=True):
        target = place._replace(address=buffer.ctypes.data + place.address)
        _copy(target.as_array(view.fields), view.layout.as_array(view.fields))
    return buffer, packed


def _copy(target: Any, source: Any) -> None:
    """Copy an array field by field, because numpy may otherwise copy the bytes between fields."""
    if source.dtype.names is None:
        target[...] = source
    for name in source.dtype.names or ():
        _copy(target[name], source[name])


def _memory_at(start: int, end: int, owner: Any) -> Any:
    """Return a buffer over a range of addresses, without a copy. It keeps `owner` alive."""
    # The import is delayed, because a script should not have to load ctypes.
    import ctypes

    memory: Any = (ctypes.c_ubyte * (end - start)).from_address(start)
    # A large buffer is written after the pickler has ended.
    memory.owner = owner
    return memory


def _bounds(layouts: list[Layout]) -> tuple[int, int]:
    starts, ends = zip(*(each.bounds for each in layouts), strict=True)
    return min(starts), max(ends)


def _from_zero(layouts: list[Layout]) -> list[Layout]:
    """Shift all layouts by the same amount, so that their lowest address is 0."""
    start, _ = _bounds(layouts)
    return [each._replace(address=each.address - start) for each in layouts]


def _uncovered(covered: list[tuple[int, int]], start: int, end: int) -> list[range]:
    """Return the ranges from `start` to `end` that lie within none of the `covered` bounds."""
    gaps = []
    for low, high in [*sorted(covered), (end, end)]:
        if low > start:
            gaps.append(range(start, low))
        start = max(start, high)
    return gaps


def _without_gaps(layouts: list[Layout]) -> list[Layout]:
    """Try each stride as a period, from the shortest to the longest, and cut its gaps out."""
    period = 0
    for _ in range(CUTS_MAX):
        longer_strides = [step for layout in layouts for step, _ in layout.axes if step > period]
        if not longer_strides:
            break
        period = min(longer_strides)
        gaps = _gaps(layouts, period)
        layouts = _from_zero([_cut(layout, period, gaps) for layout in layouts])
        # The cut has shortened this stride and all longer ones. Continue from its new length.
        period -= sum(map(len, gaps))
    return layouts


def _gaps(layouts: list[Layout], period: int) -> list[range]:
    """Return the longest unused ranges modulo `period`, trimmed so that items stay aligned.

    For columns 0 and 3 of a float64 matrix with 5 columns, the period is 40 bytes. The columns use
    bytes 0-8 and 24-32 of each period, so the gaps are 8-24 and 32-40.
    """
    used_bounds = []
    for layout in layouts:
        # A stride's drift is how far one step moves an address modulo the period: 0 for a step
        # down a column, and one item for a step along a diagonal. With drifts for strides, the view
        # is folded onto one period, and its bounds enclose all offsets that it uses there.
        drifts = tuple(step - round(step / period) * period for step in layout.strides)
        low, high = layout._replace(strides=drifts).bounds
        start = low % period
        end = start + high - low
        # The second range is the part that wraps around.
        used_bounds += [(start, end), (0, end - period)]
    alignment = max(math.gcd(layout.item_bytes, ALIGNMENT_BYTES_MAX) for layout in layouts)
    gaps = [gap[len(gap) % alignment :] for gap in _uncovered(used_bounds, 0, period)]
    return sorted(gaps, key=len)[-CUTS_MAX:]


def _cut(layout: Layout, period: int, gaps: list[range]) -> Layout:
    """Return the layout that a view has once `gaps` are removed from every period."""

    def moved(address: int) -> int:
        # Subtract each gap once for every period in which it precedes the address. The count is one
        # too low for all addresses alike, and the caller's `_from_zero` removes that shift.
        return address - sum((address - gap.start) // period * len(gap) for gap in gaps)

    address = moved(layout.address)
    # The stride of an axis with one item is arbitrary, and may lead into a gap.
    strides = tuple(
        moved(layout.address + step) - address if count > 1 else layout.item_bytes
        for count, step in zip(layout.shape, layout.strides, strict=True)
    )
    return layout._replace(address=address, strides=strides)
