"""The canonical encoding of everything that the DHT signs, sends or stores.

The format is msgpack, with structs encoded as arrays and map keys sorted. `grid.protocol.codec`
extends this encoding to strings that are not valid UTF-8.

- `encode` always gives the same bytes for the same value, so two peers compute the same signature
  or hash for it.
- Certificates, records and statements are signed and hashed as `encode(value)`, not as the bytes
  that were received. An attacker therefore gains nothing by encoding a value differently.
- A struct's field is identified by its position. New fields must be added at the end, with a
  default. A decoder ignores trailing fields that it does not know.
- `decode` raises only `CodecError`, however malformed its input is.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from typing import Annotated, Any, TypeVar, cast

import msgspec

T = TypeVar("T")

Bytes20 = Annotated[bytes, msgspec.Meta(min_length=20, max_length=20)]
"""A peer id or a DHT key."""
Bytes32 = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
"""An ed25519 public key or seed."""
Bytes64 = Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
"""An ed25519 signature."""
Seconds = Annotated[int, msgspec.Meta(ge=0, le=1 << 40)]
"""A Unix time in whole seconds. The upper bound ensures that every accepted value converts to a
float exactly.
"""

_encoder = msgspec.msgpack.Encoder(order="sorted")


class CodecError(ValueError):
    """The bytes do not encode a value of the requested type."""


class Struct(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The base class of values that are signed or sent. It is immutable and encoded as an array."""


def encode(value: Any) -> bytes:
    """Return the canonical encoding of `value`. Raises `TypeError` for an unsupported type."""
    return _encoder.encode(value)


@lru_cache(maxsize=512)
def _decoder(decoder_class: Any, type_: Any) -> Any:
    return decoder_class(type_)


def decode(
    data: bytes | bytearray | memoryview,
    type_: type[T],
    decoder_class: Any = msgspec.msgpack.Decoder,
) -> T:
    """Return the value of `type_` that `data` encodes. Raises `CodecError` if `data` is invalid.

    A caller that needs msgpack extensions passes its own `decoder_class`, which is constructed and
    used like msgspec's.
    """
    # This line is outside the `try` because an unsupported type is a bug, not invalid input.
    decoder = _decoder(decoder_class, cast("Hashable", type_))
    try:
        value: T = decoder.decode(data)
    except (msgspec.MsgspecError, ValueError, RecursionError, OverflowError, MemoryError) as error:
        raise CodecError(f"not a {getattr(type_, '__name__', type_)}: {error}") from None
    return value
