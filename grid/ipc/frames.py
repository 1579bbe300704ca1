"""Frames: how messages are cut out of a byte stream, on a child's channel and on the control
socket.

A frame is `<II` (header length, body length), a header (the msgpack of a message) and a body of raw
bytes. Every length is checked against its bound before memory is taken.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

from grid import msgpack

Buffer: TypeAlias = bytes | bytearray | memoryview

PREFIX = struct.Struct("<II")
HEADER_BYTES_MAX = 4 << 20
"""Page tables of the largest page stay far under this; more is a broken or hostile sender."""
BODY_BYTES_MAX = 64 << 20
"""Anything larger travels as a file, so that no frame holds the others up."""


class FrameError(Exception):
    """The other end broke the frame format; the connection is unusable."""


_encoder = msgpack.Encoder()


def encode(message: Any, body_length: int = 0) -> bytes:
    """Return a frame up to its body, which the caller sends after it. Raises FrameError if it is
    over a bound."""
    header = _encoder.encode(message)
    check(len(header), body_length)
    return PREFIX.pack(len(header), body_length) + header


def size_of(buffers: Iterable[Buffer]) -> int:
    """Return how many bytes the buffers have together."""
    size = 0
    for buffer in buffers:
        size += len(buffer) if type(buffer) is bytes else memoryview(buffer).nbytes
    return size


def check(header_length: int, body_length: int) -> None:
    """Raise FrameError for a frame that is over a bound."""
    if header_length > HEADER_BYTES_MAX or body_length > BODY_BYTES_MAX:
        raise FrameError(f"a frame of {header_length} + {body_length} bytes is over the bound")


class FrameReader:
    """Cuts a byte stream into frames: `feed` bytes as they arrive, iterate the frames that are
    whole.

    Raises FrameError on a length over its bound or a header that is no message; after that the
    reader is unusable.
    """

    def __init__(self, decoder: msgpack.Decoder[Any]) -> None:
        self._decoder = decoder
        self._buffer = bytearray()

    def feed(self, data: Buffer) -> Iterator[tuple[Any, bytes]]:
        """Yield each (message, body) that `data` completes. Iterate to the end before the next."""
        source: Buffer = data
        if self._buffer:
            self._buffer += data
            source = self._buffer
        start, size = 0, len(source)
        try:
            with memoryview(source) as view:
                while size - start >= PREFIX.size:
                    header_length, body_length = PREFIX.unpack_from(view, start)
                    check(header_length, body_length)
                    header_end = start + PREFIX.size + header_length
                    end = header_end + body_length
                    if size < end:
                        break
                    try:
                        message = self._decoder.decode(view[start + PREFIX.size : header_end])
                    except ValueError as error:
                        raise FrameError(f"not a message: {error}") from None
                    body = bytes(view[header_end:end])
                    start = end
                    yield message, body
        finally:
            if source is self._buffer:
                del self._buffer[:start]
            elif start < size:
                self._buffer += memoryview(data)[start:]
