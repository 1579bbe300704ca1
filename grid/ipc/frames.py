"""Divides a byte stream into frames, each of which carries one message.

The peer uses this format on its Unix sockets, both with its child processes and with commands such
as `grid submit`. A frame has three parts:

1. The lengths of the header and the body, as two little-endian 32-bit integers.
2. The header, which is a message encoded with msgpack.
3. The body, which is raw bytes and may be empty.

Both lengths are checked against their limits before any memory is allocated for the frame.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from typing import Any, TypeAlias

from grid import msgpack

Buffer: TypeAlias = bytes | bytearray | memoryview

PREFIX = struct.Struct("<II")
HEADER_BYTES_MAX = 4 << 20
"""The largest header. Real messages are much smaller, so exceeding this means a faulty sender."""
BODY_BYTES_MAX = 64 << 20
"""The largest body. Larger data is passed in a file, so that one frame cannot delay the others."""


class FrameError(Exception):
    """A frame is malformed or too large. A connection that has received one is unusable."""


_encoder = msgpack.Encoder()


def encode(message: Any, body_length: int = 0) -> bytes:
    """Return the start of a frame: the lengths and the header. The caller sends the body after it.

    Raises FrameError if the header or the body is too large.
    """
    header = _encoder.encode(message)
    check(len(header), body_length)
    return PREFIX.pack(len(header), body_length) + header


def size_of(buffers: Iterable[Buffer]) -> int:
    """Return the total size of the buffers in bytes."""
    size = 0
    for buffer in buffers:
        size += len(buffer) if type(buffer) is bytes else memoryview(buffer).nbytes
    return size


def check(header_length: int, body_length: int) -> None:
    """Raise FrameError if a frame's header or body is too large."""
    if header_length > HEADER_BYTES_MAX or body_length > BODY_BYTES_MAX:
        raise FrameError(
            f"a frame is too large: its header has {header_length} bytes "
            f"(limit {HEADER_BYTES_MAX}) and its body has {body_length} bytes "
            f"(limit {BODY_BYTES_MAX})"
        )


class FrameReader:
    """An incremental parser that turns arriving bytes into frames.

    `feed` raises FrameError for a frame that is too large or has an invalid header. The reader is
    unusable after that.
    """

    def __init__(self, decoder: msgpack.Decoder[Any]) -> None:
        self._decoder = decoder
        self._buffer = bytearray()

    def feed(self, data: Buffer) -> Iterator[tuple[Any, bytes]]:
        """Add `data` to the stream, and yield the (message, body) of each frame that is now
        complete.

        The caller must exhaust the iterator before calling `feed` again.
        """
        source: Buffer = data
        if self._buffer:
            self._buffer += data
            source = self._buffer
        start = 0
        size = len(source)
        try:
            with memoryview(source) as view:
                while (header_start := start + PREFIX.size) <= size:
                    header_length, body_length = PREFIX.unpack_from(view, start)
                    check(header_length, body_length)
                    header_end = header_start + header_length
                    if size < (end := header_end + body_length):
                        break
                    try:
                        message = self._decoder.decode(view[header_start:header_end])
                    except ValueError as error:
                        raise FrameError(
                            f"a frame's header is not a valid message: {error}"
                        ) from None
                    start = end
                    yield message, view[header_end:end].tobytes()
        finally:
            if source is self._buffer:
                del self._buffer[:start]
            elif start < size:
                self._buffer += memoryview(data)[start:]
