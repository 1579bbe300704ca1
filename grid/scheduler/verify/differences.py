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
"""The opcodes whose argument is no value: PROTO, FRAME and those references."""
_FLOAT_TYPES: Final = frozenset({b"f2", b"f4", b"f8", b"c8", b"c16"})
"""The names of numpy's floating-point and complex types."""
_DECIMAL: Final = re.compile(rb"(\d{1,30}\.\d{1,30}(?:e[-+]\d{1,3})?)")

Atom = tuple[int, bytes]
"""One value in a pickle, as its opcode and the bytes of its argument."""


def explain(right: bytes, other: bytes) -> str:
    """Return how an honest machine could have produced `other` instead of the correct result
    `right`.

    The answer is a phrase for the user, or "" if no honest cause is found. Each pickle is reduced
    to its *atoms*, the numbers and strings in it, and `ours` are those of `right`. For example,
    the atoms of [1, 2] and [2, 1] are equal once sorted, which gives `ORDER`. [0.1 + 0.2] and [0.3]
    give `ROUNDING`, while [144] and [145] give "".
    """
    if right[FLAGS_AT] & HAS_REFS:
        # The result refers to blobs by their hashes, so their contents can't be compared.
        return FILES
    try:
        ours, our_references = _atoms(right)
    except (ValueError, struct.error):
        return LARGE
    try:
        theirs, their_references = _atoms(other)
    except (ValueError, struct.error):
        return ""
    if ours == theirs:
        if (right[FLAGS_AT] | other[FLAGS_AT]) & HAS_FILES:
            return FILES
        # The header's last field is the length of the pickled classes.
        if HEAD.unpack_from(right)[-1]:
            return CLASSES
        if our_references == their_references:
            return ""
    # The pickles may hold the same values, but share objects differently: one refers twice to a
    # single object, while the other has two equal objects. That difference is harmless.
    if our_references != their_references and {*ours} == {*theirs}:
        return ORDER
    if sorted(ours) == sorted(theirs):
        return ORDER
    if len(ours) != len(theirs):
        return ""
    differing_pairs = [(a, b) for a, b in zip(ours, theirs, strict=True) if a != b]
    if all(_is_close(a, b) for a, b in differing_pairs):
        return ROUNDING
    # Raw bytes count as floats only if the pickle names one of numpy's floating-point types.
    names_float_type = any(code in _TEXT and text in _FLOAT_TYPES for code, text in ours)
    float_opcodes = (_FLOAT, *_BYTES) if names_float_type else (_FLOAT,)
    only_floats_differ = all(
        code == their_code and code in float_opcodes and len(a) == len(b)
        for (code, a), (their_code, b) in differing_pairs
    )
    # `NUMERIC` says that the task used code whose rounding depends on the processor.
    return DRIFT if only_floats_differ and right[FLAGS_AT] & NUMERIC else ""


def _atoms(segment: bytes) -> tuple[list[Atom], list[bytes]]:
    """Return the values in a segment's first pickle, and its references to earlier objects.

    Raises ValueError or struct.error if the segment is malformed or has too many opcodes.
    """
    _, _, _, chunk_count, buffer_count, classes_bytes = HEAD.unpack_from(segment)
    pickle_bytes, _, pickle_buffer_count = CHUNK.unpack_from(segment, HEAD.size)
    table_offset = HEAD.size + chunk_count * CHUNK.size
    buffer_spans = list(
        BUFFER.iter_unpack(
            segment[
                table_offset : table_offset + min(pickle_buffer_count, OPCODES_MAX) * BUFFER.size
            ]
        )
    )
    if sum(size for _, size in buffer_spans) > len(segment):
        raise ValueError(f"the buffers overlap: they exceed the segment's {len(segment)} bytes")
    # An out-of-band buffer, such as an array's data, counts as a bytes object (opcode "B").
    atoms = [(ord("B"), segment[offset : offset + size]) for offset, size in buffer_spans]
    position = table_offset + buffer_count * BUFFER.size + classes_bytes
    end = min(position + pickle_bytes, len(segment))
    references = list[bytes]()
    for _ in range(OPCODES_MAX):
        if position >= end:
            return atoms, references
        # An opcode is followed by a length prefix and that many bytes, by an argument of fixed
        # size, or by nothing. The terms that do not apply are zero.
        code = segment[position]
        start = position + 1 + _COUNTED.get(code, 0)
        position = (
            start
            + int.from_bytes(segment[position + 1 : start], "little")
            + _FIXED.get(code, 0)
            + _SKIPPED.get(code, 0)
        )
        if code in _GETS:
            references.append(segment[start:position])
        elif code in _FIXED or code in _COUNTED:
            atoms.append((code, segment[start:position]))
    raise ValueError(f"the pickle has more than {OPCODES_MAX} opcodes")


def _is_close(ours: Atom, theirs: Atom) -> bool:
    """Return True if two values differ only by rounding.

    The values may be floats, texts that contain decimal numbers, or arrays of floats as raw bytes.
    """
    (code, a), (their_code, b) = ours, theirs
    if code in _TEXT and their_code in _TEXT:
        our_parts = _DECIMAL.split(a, SAMPLES_MAX)
        their_parts = _DECIMAL.split(b, SAMPLES_MAX)
        # The parts alternate between text and decimal numbers. The text must be equal.
        text_parts = slice(0, 2 * SAMPLES_MAX, 2)
        return (
            len(our_parts) == len(their_parts)
            and our_parts[text_parts] == their_parts[text_parts]
            and _are_close([*map(float, our_parts[1::2])], [*map(float, their_parts[1::2])])
        )
    if code != their_code or len(a) != len(b):
        return False
    if code == _FLOAT and len(a) == _FIXED[_FLOAT]:
        return _are_close(struct.unpack(">d", a), struct.unpack(">d", b))
    for float_format in ("<d", "<f") if code in _BYTES else ():
        size = struct.calcsize(float_format)
        if len(a) % size == 0:
            # Compare at most `SAMPLES_MAX` numbers, which are spread evenly over the array.
            offsets = range(0, len(a), size * (1 + len(a) // size // SAMPLES_MAX))
            our_samples, their_samples = (
                [struct.unpack_from(float_format, data, offset)[0] for offset in offsets]
                for data in (a, b)
            )
            # An array of integers looks like tiny numbers when it is read as floats, so any two
            # such arrays would seem close. At least one number must therefore be large enough to be
            # a plausible float.
            if any(abs(number) > 1e-30 for number in our_samples + their_samples) and _are_close(
                our_samples, their_samples
            ):
                return True
    return False


def _are_close(ours: Sequence[float], theirs: Sequence[float]) -> bool:
    """Return True if all pairs agree, within a margin that scales with the largest of `ours`."""
    margin = ABSOLUTE + RELATIVE * max(filter(math.isfinite, map(abs, ours)), default=0.0)
    return all(
        a == b or abs(a - b) <= margin or (math.isnan(a) and math.isnan(b))
        for a, b in zip(ours, theirs, strict=True)
    )
