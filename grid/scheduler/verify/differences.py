"""In a job with `--verify`, looks for an honest reason why two results of a task differ.

Honest machines may round floating-point numbers differently, or list the items of a set in another
order. The job's leader quarantines (temporarily bans) a peer that returns a wrong result. It must
not ban a peer for an honest difference. In case of doubt, this module therefore treats a difference
as honest.

A result is a *segment*, which is a header followed by a pickle and its buffers. The bytes come from
other peers and may be hostile. This module therefore never unpickles them. It only scans the
pickle's opcodes for numbers and strings, and it limits the work that it spends. It does no I/O.
"""

from __future__ import annotations

import math
import re
import struct
from collections.abc import Sequence
from typing import Final

from grid.ipc.segment_format import BUFFER, CHUNK, HAS_FILES, HAS_REFS, HEAD
from grid.ipc.verification import FLAGS_AT, NUMERIC

ROUNDING: Final = "floating-point numbers are rounded differently"
DRIFT: Final = "only floating-point numbers differ, and rounding errors can grow"
ORDER: Final = "the same items appear in a different order"
FILES: Final = "the task's printed output, written files or stored data differ"
CLASSES: Final = "the classes in the results differ in their state"
"""A result includes pickled copies of the script's classes that it uses. If two results differ
although their values are equal, the difference is presumably in those classes.
"""
LARGE: Final = "the results are too large to find the cause"

BYTES_MAX: Final = 16 << 20
OPCODES_MAX: Final = 20_000
SAMPLES_MAX: Final = 256
"""The maximum number of values that are compared in an array or a text. Together with `BYTES_MAX`
and `OPCODES_MAX`, it keeps a comparison within some tens of milliseconds.
"""
RELATIVE, ABSOLUTE = 1e-4, 1e-9
"""The tolerances for rounding. Long sums in single precision differ by about `RELATIVE`. Doubles
that should cancel out leave a remainder of up to `ABSOLUTE`.
"""

_FLOAT: Final = ord("G")
_FIXED: Final = {ord("K"): 1, ord("M"): 2, ord("J"): 4, _FLOAT: 8, ord("N"): 0, 0x88: 0, 0x89: 0}
"""The pickle opcodes of numbers, None, True and False, each with the size of its argument."""
_TEXT: Final = {0x8C: 1, ord("X"): 4, 0x8D: 8}
_BYTES: Final = {ord("C"): 1, ord("B"): 4, 0x8E: 8, 0x96: 8}
_COUNTED: Final = {0x8A: 1, 0x8B: 4, **_TEXT, **_BYTES}
"""The opcodes of long integers, text and bytes, each with the size of its length prefix."""
_GETS: Final = {ord("h"): 1, ord("j"): 4}
"""The opcodes that refer back to an earlier object, each with the size of its argument."""
_SKIPPED: Final = {0x80: 1, 0x95: 8, **_GETS}
_FLOAT_TYPES: Final = frozenset({b"f2", b"f4", b"f8", b"c8", b"c16"})
"""The names of numpy's floating-point and complex types."""
_DECIMAL: Final = re.compile(rb"(\d{1,30}\.\d{1,30}(?:e[-+]\d{1,3})?)")

Atom = tuple[int, bytes]
"""One value in a pickle, as its opcode and the bytes of its argument."""


def explain(right: bytes, other: bytes) -> str:
    """Return how an honest machine could have produced `other` instead of the correct result
    `right`.

    The answer is a phrase for the user, or "" if no honest cause is found.
    """
    if right[FLAGS_AT] & HAS_REFS:
        # The result refers to blobs by their hashes, so their contents can't be compared.
        return FILES
    try:
        ours, our_gets = _atoms(right)
    except (ValueError, struct.error):
        return LARGE
    try:
        theirs, their_gets = _atoms(other)
    except (ValueError, struct.error):
        return ""
    if ours == theirs:
        if (right[FLAGS_AT] | other[FLAGS_AT]) & HAS_FILES:
            return FILES
        if HEAD.unpack_from(right)[-1]:
            return CLASSES
        if our_gets == their_gets:
            return ""
    # In this case both pickles hold the same values, but they share objects differently. One pickle
    # refers twice to a single object, while the other has two equal objects. That difference is
    # harmless.
    if our_gets != their_gets and {*ours} == {*theirs}:
        return ORDER
    if sorted(ours) == sorted(theirs):
        return ORDER
    if len(ours) != len(theirs):
        return ""
    pairs = [(a, b) for a, b in zip(ours, theirs, strict=True) if a != b]
    if all(_is_close(a, b) for a, b in pairs):
        return ROUNDING
    names_float_type = any(code in _TEXT and text in _FLOAT_TYPES for code, text in ours)
    floats = (_FLOAT, *_BYTES) if names_float_type else (_FLOAT,)
    alike = all(
        code == other and code in floats and len(a) == len(b) for (code, a), (other, b) in pairs
    )
    return DRIFT if alike and right[FLAGS_AT] & NUMERIC else ""


def _atoms(segment: bytes) -> tuple[list[Atom], list[bytes]]:
    """Return the values in a segment's first pickle, and its references to earlier objects.

    Raises ValueError or struct.error if the segment is malformed or has too many opcodes.
    """
    _, _, _, chunks, buffers, classes = HEAD.unpack_from(segment)
    length, _, used = CHUNK.unpack_from(segment, HEAD.size)
    table = HEAD.size + chunks * CHUNK.size
    areas = list(BUFFER.iter_unpack(segment[table : table + min(used, OPCODES_MAX) * BUFFER.size]))
    if sum(size for _, size in areas) > len(segment):
        raise ValueError(f"the buffers overlap: they exceed the segment's {len(segment)} bytes")
    atoms = [(ord("B"), segment[offset : offset + size]) for offset, size in areas]
    at = table + buffers * BUFFER.size + classes
    end, gets = min(at + length, len(segment)), list[bytes]()
    for _ in range(OPCODES_MAX):
        if at >= end:
            return atoms, gets
        code = segment[at]
        start = at + 1 + _COUNTED.get(code, 0)
        at = (
            start
            + int.from_bytes(segment[at + 1 : start], "little")
            + _FIXED.get(code, 0)
            + _SKIPPED.get(code, 0)
        )
        if code in _GETS:
            gets.append(segment[start:at])
        elif code in _FIXED or code in _COUNTED:
            atoms.append((code, segment[start:at]))
    raise ValueError(f"the pickle has more than {OPCODES_MAX} opcodes")


def _is_close(ours: Atom, theirs: Atom) -> bool:
    """Return True if two values differ only by rounding.

    The values may be floats, texts that contain decimal numbers, or arrays of floats as raw bytes.
    """
    (code, a), (other, b) = ours, theirs
    if code in _TEXT and other in _TEXT:
        x, y = _DECIMAL.split(a, SAMPLES_MAX), _DECIMAL.split(b, SAMPLES_MAX)
        words = slice(0, 2 * SAMPLES_MAX, 2)
        return (
            len(x) == len(y)
            and x[words] == y[words]
            and _are_close([*map(float, x[1::2])], [*map(float, y[1::2])])
        )
    if code != other or len(a) != len(b):
        return False
    if code == _FLOAT and len(a) == _FIXED[_FLOAT]:
        return _are_close(struct.unpack(">d", a), struct.unpack(">d", b))
    for kind in ("<d", "<f") if code in _BYTES else ():
        size = struct.calcsize(kind)
        if len(a) % size == 0:
            places = range(0, len(a), size * (1 + len(a) // size // SAMPLES_MAX))
            u, v = ([struct.unpack_from(kind, data, at)[0] for at in places] for data in (a, b))
            # An array of integers looks like tiny numbers when it is read as floats, so any two
            # such arrays would seem close. At least one number must therefore be large enough to be
            # a plausible float.
            if any(abs(number) > 1e-30 for number in u + v) and _are_close(u, v):
                return True
    return False


def _are_close(ours: Sequence[float], theirs: Sequence[float]) -> bool:
    margin = ABSOLUTE + RELATIVE * max(filter(math.isfinite, map(abs, ours)), default=0.0)
    return all(
        a == b or abs(a - b) <= margin or (math.isnan(a) and math.isnan(b))
        for a, b in zip(ours, theirs, strict=True)
    )
