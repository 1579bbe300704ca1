"""Protobuf's wire format, one level at a time and without a schema: what isn't understood is
kept.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_VARINT, _BYTES = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}


def field(number: int, value: bytes | str | int) -> bytes:
    """Return one encoded field. A message is its fields, joined; of a repeated scalar the last
    counts.
    """
    if isinstance(value, int):
        return _varint(number << 3 | _VARINT) + _varint(value)
    data = value.encode() if isinstance(value, str) else value
    return _varint(number << 3 | _BYTES) + _varint(len(data)) + data


def fields(message: bytes) -> Iterator[tuple[int, Any, slice]]:
    """Yield each field's number, its value (an int or bytes) and where it lies."""
    at = 0
    while at < len(message):
        start = at
        key, at = _read_varint(message, at)
        value: int | bytes
        if key & 7 == _VARINT:
            value, at = _read_varint(message, at)
        else:
            size, at = (
                _read_varint(message, at) if key & 7 == _BYTES else (_FIXED_SIZES[key & 7], at)
            )
            value, at = message[at : at + size], at + size
        yield key >> 3, value, slice(start, at)


def every(message: bytes, *numbers: int) -> list[Any]:
    """Return the values of the fields with these numbers."""
    return [value for number, value, _ in fields(message) if number in numbers]


def get(message: bytes, number: int, default: Any = 0) -> Any:
    """Return the value of a field."""
    return [default, *every(message, number)][-1]


def packed(message: bytes, number: int) -> list[int]:
    """Return the values of a repeated field of integers."""
    data, at, values = b"".join(every(message, number)), 0, []
    while at < len(data):
        value, at = _read_varint(data, at)
        values.append(value)
    return values


def without(message: bytes, *numbers: int) -> bytes:
    """Return the message without the fields with these numbers."""
    return b"".join(message[place] for number, _, place in fields(message) if number not in numbers)


def _varint(value: int) -> bytes:
    data = bytearray()
    while value > 0x7F:
        data.append(value & 0x7F | 0x80)
        value >>= 7
    data.append(value)
    return bytes(data)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[at]
        value, shift, at = value | (byte & 0x7F) << shift, shift + 7, at + 1
        if byte < 0x80:
            return value, at
