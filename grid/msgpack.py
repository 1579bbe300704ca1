"""msgpack for text of any kind: what holds file names, arguments or errors is sent as it is.

A Python string may hold what UTF-8 has no form of: a file name from an old archive
(`os.fsdecode(b"caf\\xe9")` is "caf\\udce9") or half of a surrogate pair. msgpack knows UTF-8 only,
so such a string travels as an extension, and so does a map with such a key. All other values are
encoded as msgspec does it, at its speed. All that grid sends or keeps goes through here or through
`grid.protocol.codec`, which is built on it: nobody else has to think of it.
"""

from __future__ import annotations

from typing import Any, Final, Generic, Literal, TypeVar

import msgspec
from msgspec.msgpack import Ext

T = TypeVar("T")

TEXT: Final = 1
"""The extension's code of a string: UTF-8 with surrogates in their three-byte form."""
MAP: Final = 2
"""That of a map: an array of pairs, sorted by key."""
_BINARY: Final = (bytes, bytearray, memoryview)


class Encoder:
    """Encodes with the given order of maps' keys; see `msgspec.msgpack.Encoder`."""

    def __init__(self, order: Literal["deterministic", "sorted"] | None = None) -> None:
        self._encoder = msgspec.msgpack.Encoder(order=order)

    def encode(self, value: Any) -> bytes:
        """Return the bytes of `value`. Raises TypeError for what msgpack has no form of."""
        try:
            return self._encoder.encode(value)
        except UnicodeEncodeError:
            return self._encoder.encode(
                self._extended(msgspec.to_builtins(value, builtin_types=_BINARY))
            )

    def _extended(self, value: Any) -> Any:
        """The same plain data with extensions in place of what UTF-8 has no form of."""
        match value:
            case str() if not _is_utf8(value):
                return Ext(TEXT, value.encode("utf-8", "surrogatepass"))
            case list() | tuple():
                return [self._extended(each) for each in value]
            case dict() if all(_is_utf8(key) for key in value):
                return {key: self._extended(each) for key, each in value.items()}
            case dict():
                return Ext(MAP, self._encoder.encode(self._extended(sorted(value.items()))))
        return value


class Decoder(Generic[T]):
    """Decodes values of one type."""

    def __init__(self, type_: Any) -> None:
        self._type = type_
        self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(
            type_, ext_hook=_from_extension
        )

    def decode(self, data: bytes | bytearray | memoryview) -> T:
        """Return the value that `data` holds. Raises ValueError if anything is wrong with it."""
        try:
            try:
                return self._decoder.decode(data)
            except msgspec.ValidationError:  # where text is expected, an extension is none
                value: T = msgspec.convert(_any.decode(data), self._type, builtin_types=_BINARY)
                return value
        except (
            msgspec.MsgspecError,
            ValueError,
            TypeError,
            RecursionError,
            OverflowError,
            MemoryError,
        ) as error:
            raise ValueError(str(error)) from None


def _is_utf8(value: object) -> bool:
    try:
        return not isinstance(value, str) or value.isascii() or bool(value.encode())
    except UnicodeEncodeError:
        return False


def _from_extension(code: int, data: memoryview) -> Any:
    if code == TEXT:
        return str(data, "utf-8", "surrogatepass")
    if code == MAP:
        return dict(_any.decode(data))
    raise ValueError(f"no extension has the code {code}")


_any: Final[msgspec.msgpack.Decoder[Any]] = msgspec.msgpack.Decoder(ext_hook=_from_extension)
