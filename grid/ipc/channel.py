"""Exchanges whole messages with the peer over a blocking socket.

Scripts, workers and commands use it. Each message is sent as a frame, which consists of an encoded
header and a body of raw bytes (see `frames.py`).

Several threads may use one channel. Each frame is written under a lock, so frames never interleave,
and only one thread reads at a time. Any loss of the connection raises `ChannelClosed`, whichever
error the operating system reported.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from typing import Any

from grid import msgpack
from grid.ipc import frames

RECEIVE_BYTES = 64 << 10
"""The size of one read from the socket, which is enough for many small frames."""


class ChannelClosed(ConnectionError):
    """The other end closed the channel or died."""


class Channel:
    """Sends and receives frames on a connected stream socket, and closes the socket at the end.

    `decoder` decodes the headers of incoming frames.
    """

    def __init__(self, sock: socket.socket, decoder: msgpack.Decoder[Any]) -> None:
        sock.setblocking(True)  # noqa: FBT003
        self._socket = sock
        self._decoder = decoder
        # This holds the bytes that were read from the socket but not yet returned by `receive`.
        self._buffer = bytearray()
        self._deferred = b""
        self._send_lock = threading.Lock()
        self._receive_lock = threading.Lock()

    def fileno(self) -> int:
        """Return the socket's file descriptor, for use with `select`."""
        return self._socket.fileno()

    def defer(self, message: Any, *buffers: frames.Buffer) -> None:
        """Send `message` together with the next one, so that the other end wakes only once."""
        with self._send_lock:
            self._deferred += b"".join([frames.encode(message, frames.size_of(buffers)), *buffers])

    def send(self, message: Any, *buffers: frames.Buffer) -> None:
        """Send `message` with the concatenation of `buffers` as its body. Raises ChannelClosed."""
        length = frames.size_of(buffers)
        head = frames.encode(message, length)
        with self._send_lock:
            head = self._deferred + head
            self._deferred = b""
            # Joining the parts saves system calls, but for a large body the copy would cost more.
            parts = (head, *buffers)
            try:
                for part in [b"".join(parts)] if length < RECEIVE_BYTES else parts:
                    self._socket.sendall(part)
            except OSError as error:
                raise ChannelClosed("the grid's peer closed the channel") from error

    def ready(self, timeout_s: float | None = 0.0) -> bool:
        """Wait for incoming data, and return whether there is some to receive.

        The wait also ends after `timeout_s`.
        """
        if self._buffer:
            return True
        try:
            return bool(select.select([self._socket], [], [], timeout_s)[0])
        except (OSError, ValueError):
            # The socket is closed, which `receive` will report.
            return True

    def receive(self) -> tuple[Any, bytearray]:
        """Wait for the next frame, and return its message and body. The caller may modify the body.

        Raises ChannelClosed at the end of the stream, and FrameError for a malformed frame.
        """
        with self._receive_lock:
            buffer = self._buffer
            header_start = frames.PREFIX.size
            try:
                while len(buffer) < header_start:
                    self._read()
                header_length, body_length = frames.PREFIX.unpack_from(buffer)
                frames.check(header_length, body_length)
                header_end = header_start + header_length
                while len(buffer) < header_end:
                    self._read()
                header = buffer[header_start:header_end]
                body = buffer[header_end : header_end + body_length]
                del buffer[: header_end + body_length]
                if len(body) < body_length:
                    body = self._complete(body, body_length)
            except (OSError, EOFError) as error:
                raise ChannelClosed("the grid's peer closed the channel") from error
        try:
            return self._decoder.decode(header), body
        except ValueError as error:
            raise frames.FrameError(f"a frame's header is not a valid message: {error}") from None

    def _read(self) -> None:
        if not (data := self._socket.recv(RECEIVE_BYTES)):
            raise EOFError
        self._buffer += data

    def _complete(self, first_bytes: bytearray, size: int) -> bytearray:
        """Return a body of `size` bytes that starts with `first_bytes`, and read the rest."""
        body = bytearray(size)
        offset = len(first_bytes)
        body[:offset] = first_bytes
        while offset < size:
            if not (count := self._socket.recv_into(memoryview(body)[offset:])):
                raise EOFError
            offset += count
        return body

    def close(self) -> None:
        """Close the socket. A thread that is blocked in `receive` gets ChannelClosed.

        A second call does nothing.
        """
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        # The user's script may already have closed the file descriptor.
        with contextlib.suppress(OSError):
            self._socket.close()
