"""The one canonical encoding: msgpack by msgspec, structs as arrays, map keys sorted.

Rules this file keeps:

- one value has one encoding, so what is signed is what is sent;
- signatures and ids are always taken over `encode(value)`, never over bytes as they came: a sloppy
  encoding of the same value gains a forger nothing;
- a field's place is its name on the wire: fields are only ever added at the end, with a default.
  Fields beyond those known are ignored;
- whatever is wrong with the input, `decode` raises `CodecError` and nothing else.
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
"""Unix time in whole seconds; the bound keeps arithmetic on hostile values exact in a float."""

_encoder = msgspec.msgpack.Encoder(order="sorted")


class CodecError(ValueError):
    """The bytes are not a value of the type asked for."""


class Struct(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Base of everything that is signed or sent: an immutable array on the wire."""


def encode(value: Any) -> bytes:
    """Return the canonical bytes of `value`. Raises `TypeError` for what msgpack can't express."""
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
