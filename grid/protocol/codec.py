"""The canonical encoding of the values that peers sign, send to each other and store.

This module extends `dht.core.codec`, whose rules apply here too. The DHT's codec rejects strings
that are not valid UTF-8. The grid's messages contain file names, arguments and error messages,
which are not always valid UTF-8. This codec encodes them with the extensions of `grid.msgpack`.
Every other value has the same bytes in both codecs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, TypeAlias, TypeVar

import msgspec

from dht.core.codec import Bytes20 as Bytes20
from dht.core.codec import Bytes32 as Bytes32
from dht.core.codec import CodecError as CodecError
from dht.core.codec import Struct as Struct
from dht.core.codec import decode as _decode
from grid import msgpack

T = TypeVar("T")
Time = Annotated[float, msgspec.Meta(ge=0, le=1 << 36)]
"""A Unix time that is small enough to be displayed as a date."""

encode: Final = msgpack.Encoder("sorted").encode
"""Return the canonical encoding of a value. Raises TypeError if msgpack cannot represent it."""

SizedBlob: TypeAlias = tuple[bytes, int]
"""The hash of a blob, and its size in bytes."""
BlobSizes: TypeAlias = dict[bytes, int]
"""The size in bytes of each of several blobs, by their hashes."""


def decode_note(notes: Mapping[str, bytes], key: str, type_: type[T]) -> T | None:
    """Return the value of a note in a job's log, or None if it is missing or can't be read."""
    try:
        return decode(notes[key], type_)
    except (KeyError, CodecError):
        return None


def decode(data: bytes | bytearray | memoryview, type_: type[T]) -> T:
    """Return the value of `type_` that `data` encodes. Raises `CodecError` if `data` is invalid.

    A signed value cannot be converted to a new layout, because that would break its signature. An
    older release may have signed a type in another layout. Such a type defines the class method
    `from_earlier_layout(data)`, which is called when normal decoding fails. The method returns None
    if `data` is not in the older layout either.
    """
    try:
        return _decode(data, type_, msgpack.Decoder)
    except CodecError:
        from_earlier_layout = getattr(type_, "from_earlier_layout", None)
        earlier: T | None = from_earlier_layout(data) if from_earlier_layout else None
        if earlier is None:
            raise
        return earlier
