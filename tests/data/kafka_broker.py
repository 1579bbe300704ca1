"""A Kafka broker on loopback, for the real client to talk to.

librdkafka's mock cluster has no transaction markers, no logins and no TLS, and a test can't make it
delete messages. This broker answers only what a consumer asks, in one version of each request. The
formats are those of Kafka's protocol guide.
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import ssl
import struct
import threading
from collections import deque
from dataclasses import dataclass, field
from io import BytesIO
from struct import pack

OUT_OF_RANGE, UNKNOWN_TOPIC, NO_LEADER, REQUEST_TIMED_OUT, NETWORK_EXCEPTION = 1, 3, 5, 7, 13
TOPIC_DENIED, GROUP_DENIED, LOGIN_FAILED = 29, 30, 58
PRODUCE, FETCH, LIST_OFFSETS, METADATA, COORDINATOR = 0, 1, 2, 3, 10
HANDSHAKE, API_VERSIONS, LOGIN = 17, 18, 36
# The client infers the format of messages from the version of PRODUCE.
VERSIONS = {PRODUCE: (3, 3), FETCH: (4, 4), LIST_OFFSETS: (0, 1), METADATA: (1, 1)}
VERSIONS |= {COORDINATOR: (0, 0), HANDSHAKE: (0, 1), API_VERSIONS: (0, 3), LOGIN: (0, 0)}
TRANSACTIONAL, CONTROL = 0x10, 0x20
NULL = pack(">h", -1)


@dataclass
class Partition:
    start: int = 0
    end: int = 0
    leader: int = 0
    batches: list[tuple[int, bytes]] = field(default_factory=list)
    """The encoded record batches, each with the offset that follows it."""

    def write(self, *values: bytes | None, at_ms: int = 0, flags: int = 0) -> None:
        key = pack(">hh", 0, 1) if flags & CONTROL else None
        records = [
            _sized(b"\0\0" + _varint(number) + _sized(key) + _sized(value) + b"\0")
            for number, value in enumerate(values)
        ]
        body = pack(">ibIhiqqqhi", 0, 2, 0, flags, len(values) - 1, at_ms, at_ms, 1, 0, 0)
        self.batches.append(
            (self.end + len(values), pack(">q", self.end) + _bytes(body + _array(records)))
        )
        self.end += len(values)

    def commit(self, *values: bytes) -> None:
        """Write `values` in a transaction, whose marker takes one more offset."""
        self.write(*values, flags=TRANSACTIONAL)
        self.write(bytes(6), flags=TRANSACTIONAL | CONTROL)

    def expire(self) -> None:
        """Delete all messages, as retention does."""
        self.start, self.batches = self.end, []


class Broker(socketserver.ThreadingTCPServer):
    """A broker with the one topic `events`. Tests steer it through its attributes."""

    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), socketserver.BaseRequestHandler)
        self.url = f"kafka://127.0.0.1:{self.server_address[1]}/events"
        self.partitions = [Partition(), Partition()]
        self.errors: dict[int, deque[int]] = {key: deque() for key in VERSIONS}
        """The error codes of the next answers to each kind of request."""
        self.password = b""
        self.tls: ssl.SSLContext | None = None
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def finish_request(self, request, client_address) -> None:
        request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            if self.tls:
                request = stack.enter_context(self.tls.wrap_socket(request, server_side=True))
            incoming = stack.enter_context(request.makefile("rb"))
            # A TLS greeting looks like a request of absurd length.
            while 0 < (length := int.from_bytes(incoming.read(4))) < 1 << 20:
                asked = BytesIO(incoming.read(length))
                key, _, number = _take(asked, "hhi")
                _skip_string(asked)
                error = self.errors[key].popleft() if self.errors[key] else 0
                request.sendall(_bytes(pack(">i", number) + self._answer(key, asked, error)))

    def _answer(self, key: int, asked: BytesIO, error: int) -> bytes:
        me = pack(">i", 0) + _string("127.0.0.1") + pack(">i", self.server_address[1])
        if key == API_VERSIONS:
            ranges = [pack(">hhhx", each, *versions) for each, versions in VERSIONS.items()]
            return pack(">hB", 0, len(ranges) + 1) + b"".join(ranges) + bytes(5)
        if key == HANDSHAKE:
            return pack(">h", 0) + _array([_string("PLAIN")])
        if key == LOGIN:
            if asked.read().rpartition(b"\0")[2] != self.password:
                return pack(">h", LOGIN_FAILED) + _string("Invalid password") + _bytes(b"")
            return pack(">h", 0) + NULL + _bytes(b"")
        if key == COORDINATOR:
            return pack(">h", error) + me
        if key == METADATA:
            listed = [
                pack(">hii", 0, number, each.leader) + 2 * _array([pack(">i", 0)])
                for number, each in enumerate([] if error else self.partitions)
            ]
            topic = pack(">h", error) + _string("events") + b"\0" + _array(listed)
            return _array([me + NULL]) + pack(">i", 0) + _array([topic])
        _take(asked, "iiiibi" if key == FETCH else "ii")
        _skip_string(asked)
        answers = [
            self._fetch(*_take(asked, "iqi"), error)
            if key == FETCH
            else self._offset(*_take(asked, "iq"), error)
            for _ in range(*_take(asked, "i"))
        ]
        return bytes(4 if key == FETCH else 0) + _array([_string("events") + _array(answers)])

    def _offset(self, number: int, which: int, error: int) -> bytes:
        partition = self.partitions[number]
        return pack(">ihqq", number, error, -1, partition.start if which == -2 else partition.end)

    def _fetch(self, number: int, offset: int, room: int, error: int) -> bytes:
        partition, data = self.partitions[number], b""
        if not partition.start <= offset <= partition.end:
            error = OUT_OF_RANGE
        for end, batch in [] if error else partition.batches:
            if end > offset and len(data) < room:
                data += batch
        return pack(">ihqqi", number, error, partition.end, partition.end, 0) + _bytes(data)


def _take(data: BytesIO, layout: str) -> tuple[int, ...]:
    return struct.unpack(f">{layout}", data.read(struct.calcsize(f">{layout}")))


def _skip_string(data: BytesIO) -> None:
    data.read(*_take(data, "h"))


def _string(text: str) -> bytes:
    return pack(">h", len(text)) + text.encode()


def _bytes(data: bytes) -> bytes:
    return pack(">i", len(data)) + data


def _array(items: list[bytes]) -> bytes:
    return pack(">i", len(items)) + b"".join(items)


def _sized(data: bytes | None) -> bytes:
    return _varint(-1) if data is None else _varint(len(data)) + data


def _varint(number: int) -> bytes:
    rest, encoded = 2 * number if number >= 0 else -2 * number - 1, bytearray()
    while rest >= 0x80:
        rest, low = divmod(rest, 0x80)
        encoded.append(0x80 | low)
    return bytes([*encoded, rest])
