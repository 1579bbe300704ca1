"""The canonical encoding of all that peers sign, send each other and keep: `dht.core.codec`, for
text of any kind.

The DHT's own messages hold no text that users chose; everything else does (file names, arguments,
errors), so `grid` encodes and decodes here. The rules are those of `dht.core.codec`.
"""

from __future__ import annotations

from typing import Annotated, Final, TypeVar

import msgspec

from dht.core.codec import Bytes20 as Bytes20
from dht.core.codec import Bytes32 as Bytes32
from dht.core.codec import Bytes64 as Bytes64
from dht.core.codec import CodecError as CodecError
from dht.core.codec import Seconds as Seconds
from dht.core.codec import Struct as Struct
from dht.core.codec import decode as _decode
from grid import msgpack

T = TypeVar("T")
Time = Annotated[float, msgspec.Meta(ge=0, le=1 << 36)]
"""Unix time that can be shown as a date."""

encode: Final = msgpack.Encoder("sorted").encode
"""Return a value's canonical bytes. Raises TypeError for what msgpack can't express."""


def decode(data: bytes | bytearray | memoryview, type_: type[T]) -> T:
    """Return the value of `type_` that `data` holds. Raises `CodecError` for anything else.

    Signed values can't be migrated. A type that was once signed in another layout therefore has a
    class method `from_earlier_layout(data)`, which returns None if the data isn't in that one
    either.
    """
    try:
        return _decode(data, type_, msgpack.Decoder)
    except CodecError:
        from_earlier_layout = getattr(type_, "from_earlier_layout", None)
        earlier: T | None = from_earlier_layout(data) if from_earlier_layout else None
        if earlier is None:
            raise
        return earlier
