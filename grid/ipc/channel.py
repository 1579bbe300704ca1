"""A channel to the peer: blocking, framed, safe to send on from several threads.

Rules this file keeps:

- a frame is written whole under one lock;
- one thread reads at a time; bodies are writable;
- a peer that is gone is `ChannelClosed`, whatever the operating system called it.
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
"""One read: takes in many small frames at once."""


class ChannelClosed(ConnectionError):
    """The other end closed the channel or died."""


class Channel:
    """Frames over a connected stream socket, which it owns. `decoder` is for what arrives."""

    def __init__(self, sock: socket.socket, decoder: msgpack.Decoder[Any]) -> None:
        sock.setblocking(True)
        self._socket = sock
        self._decoder = decoder
        self._buffer = bytearray()  # what has arrived and is not taken yet
        self._send_lock = threading.Lock()
        self._receive_lock = threading.Lock()
        self._closed = False

    def fileno(self) -> int:
        """The socket's descriptor, for select."""
        return self._socket.fileno()

    def send(self, message: Any, *buffers: frames.Buffer) -> None:
        """Send one frame, whose body is the buffers one after the other. Raises ChannelClosed."""
        length = frames.size_of(buffers)
        parts = [frames.encode(message, length), *buffers]
        if length < RECEIVE_BYTES:  # else the copy costs more than the calls
            parts = [b"".join(parts)]
        with self._send_lock:
            try:
                for part in parts:
                    self._socket.sendall(part)
            except OSError as error:
                raise ChannelClosed("the grid's peer closed the channel") from error

    def ready(self, timeout_s: float | None = 0.0, also: socket.socket | None = None) -> bool:
        """Wait until there is something to receive, `timeout_s` has passed, or `also` has data."""
        if self._buffer:
            return True
        try:
            wanted = [self._socket] if also is None else [self._socket, also]
            return self._socket in select.select(wanted, [], [], timeout_s)[0]
        except (OSError, ValueError):
            return True  # closed: receive says so

    def receive(self) -> tuple[Any, bytearray]:
        """Wait for one frame. Raises ChannelClosed at the end of the stream, FrameError."""
        with self._receive_lock:
            buffer, start = self._buffer, frames.PREFIX.size
            try:
                while len(buffer) < start:
                    self._read()
                header_length, body_length = frames.PREFIX.unpack_from(buffer)
                frames.check(header_length, body_length)
                middle = start + header_length
                while len(buffer) < middle:
                    self._read()
                header, body = buffer[start:middle], buffer[middle : middle + body_length]
                del buffer[: middle + body_length]
                if len(body) < body_length:
                    body = self._complete(body, body_length)
            except (OSError, EOFError) as error:
                raise ChannelClosed("the grid's peer closed the channel") from error
        try:
            return self._decoder.decode(header), body
        except ValueError as error:
            raise frames.FrameError(f"not a message: {error}") from None

    def _read(self) -> None:
        if not (data := self._socket.recv(RECEIVE_BYTES)):
            raise EOFError
        self._buffer += data

    def _complete(self, begun: bytearray, size: int) -> bytearray:
        """Return a body whose rest is read in place, as it may be large."""
        body, at = bytearray(size), len(begun)
        body[:at] = begun
        while at < size:
            if not (count := self._socket.recv_into(memoryview(body)[at:])):
                raise EOFError
            at += count
        return body

    def close(self) -> None:
        """Close the socket; a thread blocked in `receive` gets ChannelClosed. Idempotent."""
        if not self._closed:
            self._closed = True
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            with contextlib.suppress(OSError):  # the script may have closed its descriptor
                self._socket.close()
