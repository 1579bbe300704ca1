r"""Encodes and decodes msgpack, with support for strings that are not valid UTF-8.

A Python string can contain surrogate code points, which UTF-8 cannot encode. For example,
`os.fsdecode(b"caf\xe9")` returns "caf\udce9" for a file name from an old archive. Such strings
can appear in any file name, argument or error message, but msgpack allows only UTF-8. This module
therefore encodes such a string as a msgpack extension, and does the same for a map with such a
key. Every other value is encoded by msgspec directly, at its full speed.

The peer uses this module through `grid.protocol.codec`. The processes that run users' code use it
directly. They must not import the `dht` package, whose dependencies could conflict with the user's
own packages.
"""

from __future__ import annotations

from _thread import allocate_lock
from typing import Any, Final, Generic, Literal, TypeVar

import msgspec
from msgspec.msgpack import Ext

T = TypeVar("T")

TEXT: Final = 1
"""The extension code for a string. The payload is UTF-8 in which a surrogate takes three bytes."""
MAP: Final = 2
"""The extension code for a map. The payload is an array of (key, value) pairs, sorted by key."""
_BINARY: Final = (bytes, bytearray, memoryview)


class Encoder:
    """A msgpack encoder. `order` sets the order of map keys, as in `msgspec.msgpack.Encoder`."""

    def __init__(self, order: Literal["deterministic", "sorted"] | None = None) -> None:
        self._encoder = msgspec.msgpack.Encoder(order=order)

    def encode(self, value: Any) -> bytes:
        """Return the encoding of `value`. Raises TypeError if msgpack cannot represent it."""
        try:
            return self._encoder.encode(value)
        except UnicodeEncodeError:
            return self._encoder.encode(
                self._with_extensions(msgspec.to_builtins(value, builtin_types=_BINARY))
            )

    def _with_extensions(self, value: Any) -> Any:
        """Return a copy of `value` with a msgpack extension in place of any text that UTF-8 cannot
        encode.
        """
        match value:
            case str() if not _is_utf8(value):
                return Ext(TEXT, value.encode("utf-8", "surrogatepass"))
            case list() | tuple():
                return [self._with_extensions(each) for each in value]
            case dict() if all(_is_utf8(key) for key in value):
                return {key: self._with_extensions(each) for key, each in value.items()}
            case dict():
                return Ext(MAP, self._encoder.encode(self._with_extensions(sorted(value.items()))))
        return value


class Decoder(Generic[T]):
    """A msgpack decoder for values of one type."""

    def __init__(self, type_: Any) -> None:
        self._type = type_
        # msgspec publishes a struct's description before it is complete. A thread that used it
        # meanwhile, for the same type or for one that contains it, would crash the process.
        with _construction_lock:
            self._decoder: msgspec.msgpack.Decoder[T] = msgspec.msgpack.Decoder(
                type_, ext_hook=_from_extension
            )

    def decode(self, data: bytes | bytearray | memoryview) -> T:
        """Return the value that `data` encodes. Raises ValueError if `data` is invalid."""
        try:
            try:
                return self._decoder.decode(data)
            # msgspec rejects an extension where the type expects a string or a map. So decode
            # without a type, which resolves the extensions, and then convert the result.
            except msgspec.ValidationError:
                value: T = msgspec.convert(
                    _untyped_decoder.decode(data), self._type, builtin_types=_BINARY
                )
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
        return dict(_untyped_decoder.decode(data))
    raise ValueError(f"the msgpack extension code {code} is unknown")


_untyped_decoder: Final[msgspec.msgpack.Decoder[Any]] = msgspec.msgpack.Decoder(
    ext_hook=_from_extension
)
_construction_lock: Final = allocate_lock()
