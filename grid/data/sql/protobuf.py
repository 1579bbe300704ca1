"""A minimal reader and writer for Protobuf's wire format, used to edit DataFusion's query plans.

The functions need no schema and decode only one level of a message. Nested messages stay as bytes,
so fields that we don't know survive an edit unchanged. We avoid the protobuf package because its
version could conflict with the one that a user's libraries need.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

_VARINT, _BYTES = 0, 2
_FIXED_SIZES = {1: 8, 5: 4}
"""The size in bytes of each fixed-width wire type. A field's key is `number << 3 | wire type`."""


def field(number: int, value: bytes | str | int) -> bytes:
    """Encode one field.

    To build a message, concatenate its fields. If a scalar field occurs more than once, the last
    value counts, so appending a field overrides it.
    """
    if isinstance(value, int):
        return _varint(number << 3 | _VARINT) + _varint(value)
    data = value.encode() if isinstance(value, str) else value
    return _varint(number << 3 | _BYTES) + _varint(len(data)) + data


def fields(message: bytes) -> Iterator[tuple[int, Any, slice]]:
    """Yield each field's number, its value (an int or bytes) and its slice of `message`."""
    offset = 0
    while offset < len(message):
        start = offset
        key, offset = _read_varint(message, offset)
        value: int | bytes
        if key & 7 == _VARINT:
            value, offset = _read_varint(message, offset)
        else:
            size, offset = (
                _read_varint(message, offset)
                if key & 7 == _BYTES
                else (_FIXED_SIZES[key & 7], offset)
            )
            value = message[offset : offset + size]
            offset += size
        yield key >> 3, value, slice(start, offset)


def every(message: bytes, *numbers: int) -> list[Any]:
    """Return the values of all fields that have one of these numbers, in order."""
    return [value for number, value, _ in fields(message) if number in numbers]


def get(message: bytes, number: int, default: Any = 0) -> Any:
    """Return the last value of the field `number`, or `default` if the field is absent."""
    values = every(message, number)
    return values[-1] if values else default


def packed(message: bytes, number: int) -> list[int]:
    """Return the values of a packed repeated field of integers."""
    data = b"".join(every(message, number))
    offset = 0
    values = []
    while offset < len(data):
        value, offset = _read_varint(data, offset)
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


def _read_varint(data: bytes, offset: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = data[offset]
        value = value | (byte & 0x7F) << shift
        shift += 7
        offset += 1
        if byte < 0x80:
            return value, offset
