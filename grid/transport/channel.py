"""The handshake and the encryption of one TCP connection between two peers.

The peer that connects calls `initiate`, and the peer that accepts calls `respond`. Both get a
`SecureChannel`, which sends and receives encrypted byte strings called records.

Each side first sends a plaintext preamble with a magic number and its protocol version. The three
messages of a Noise XX handshake follow, each with a 16-bit length prefix. The second and third each
contain a hello, which proves the sender's identity (see `grid.transport.hello`). Records follow,
each with a 32-bit length prefix. The responder's first record is its verdict, which accepts or
refuses the connection.

- The initiator verifies the responder's membership and release before it reveals its own identity.
- The first message has a tag that is keyed with the grid's id, like WireGuard's `mac1`. Without a
  valid tag, the responder does no expensive work and reveals only its protocol version.
- To prevent traffic amplification, an unauthenticated initiator must not receive more bytes than it
  sent. If the responder's hello is longer than the initiator's first message, the responder first
  asks the initiator to send padding.
- A handshake has a deadline. If it fails, the stream is closed and a `HandshakeError` is raised.
- A record's length prefix is authenticated, so an attacker cannot split or merge records.
- Records may exceed the 65,535 bytes that the Noise specification allows, since that limit is meant
  for small devices. Both sides derive a new key after every `REKEY_RECORDS` records.
- A length is checked before memory is allocated for it.

A machine with a short code doesn't know the grid's id yet. It puts `CODE_TAG` in the place of the
keyed tag, and continues in a `PlainChannel`. Older releases take it for a peer of another grid and
say so, which lets the machine tell them from a port that is not a peer's.
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import math
import struct
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Final, NamedTuple, TypeVar

import trio
from trio.abc import HalfCloseableStream

from dht.address import Address, format_address
from dht.core.identity import Identity, PeerId, short_id
from grid.protocol import codec
from grid.transport.errors import (
    BrokenOff,
    ChannelClosed,
    HandshakeError,
    HandshakeTimeout,
    NoHandshake,
    NotAPeer,
    Refused,
    VersionMismatch,
    WrongGrid,
    WrongPeer,
)
from grid.transport.hello import Code, Credentials, Hello, OnHello, Verdict
from grid.transport.limits import (
    DRAIN_READS_MAX,
    DRAIN_S,
    HANDSHAKE_S,
    OPENING_BYTES,
    PROTOCOL_VERSION,
    RECEIVE_BYTES,
    RECORD_BYTES_MAX,
    REKEY_RECORDS,
)
from grid.transport.noise import (
    TAG_BYTES,
    Buffer,
    CipherState,
    HandshakeState,
    NoiseError,
)

MAGIC: Final = b"\xf0grid\r\n\x1a"
"""No text protocol starts with these bytes. As in PNG, they also reveal altered line endings."""
CODE_TAG: Final = b"grid/code/1".ljust(TAG_BYTES, b"\0")
"""Opens the first message of a machine that wants to join with a short code."""
_PREAMBLE: Final = struct.Struct(">8sH")
_SHORT: Final = struct.Struct(">H")
_LENGTH: Final = struct.Struct(">I")
_LOST: Final = (trio.BrokenResourceError, trio.ClosedResourceError)

T = TypeVar("T")


class Way(enum.Enum):
    """The ways in which a connection can come about."""

    DIALLED = "dialled"  # This side connected to the other side's port.
    ACCEPTED = "accepted"  # The other side connected to this side's port.
    PUNCHED = "punched"  # Both sides connected at once, through their NATs or firewalls.
    RELAYED = "relayed"  # A third member forwards the bytes.


class Path(NamedTuple):
    """The route of one connection.

    `address` is the far end of the TCP connection, and `local_host` is this machine's address on
    it. On a relayed path, the far end is the relay, whose id is `relay`.
    """

    way: Way
    address: Address
    local_host: str = ""
    relay: PeerId | None = None

    @property
    def repeatable(self) -> bool:
        """True if one side can open more connections to the other by simply dialling it."""
        return self.way in (Way.DIALLED, Way.ACCEPTED)

    @property
    def seen(self) -> str:
        """The other side's "host:port" as this side sees it, or "" if it is relayed or unknown.

        It is sent in the hello, so that a peer behind a NAT learns its public address.
        """
        return format_address(self.address) if self.relay is None and self.address[1] else ""


UNKNOWN_PATH: Final = Path(Way.ACCEPTED, ("", 0))
"""The path of a stream that has no addresses, such as a pipe in a test."""


class _Input:
    """A buffered reader, which lets one system call deliver many small records."""

    def __init__(self, stream: HalfCloseableStream) -> None:
        self._stream = stream
        self._data = b""
        self._at = 0

    async def exactly(self, size: int, patience_s: float = math.inf) -> memoryview:
        """Return the next `size` bytes.

        Raises ChannelClosed if the stream ends or no byte arrives for `patience_s` seconds.
        """
        if len(self._data) - self._at < size:
            parts = [self._data[self._at :]]
            missing = size - len(parts[0])
            while missing > 0:
                parts.append(await self._receive_some(max(RECEIVE_BYTES, missing), patience_s))
                missing -= len(parts[-1])
            self._data = b"".join(parts)
            self._at = 0
        self._at += size
        return memoryview(self._data)[self._at - size : self._at]

    def buffered(self, most: int) -> bytes:
        """Remove and return up to `most` bytes that were read ahead from the stream."""
        data = self._data[self._at : self._at + most]
        self._at += len(data)
        return data

    async def _receive_some(self, max_bytes: int, patience_s: float) -> bytes:
        try:
            with trio.fail_after(patience_s):
                data = await self._stream.receive_some(max_bytes)
        except trio.TooSlowError:
            raise ChannelClosed(
                f"no sign of life from the other end for {patience_s:g} s"
            ) from None
        except _LOST as error:
            raise ChannelClosed("connection lost") from error
        if not data:
            raise ChannelClosed("the other end closed the connection")
        return bytes(data)


class _Unwrapped(HalfCloseableStream):
    """The stream under a channel, starting with the bytes that the channel had read ahead."""

    def __init__(self, stream: HalfCloseableStream, reader: _Input) -> None:
        self._stream = stream
        self._input = reader

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        limit = max_bytes or RECEIVE_BYTES
        return self._input.buffered(limit) or await self._stream.receive_some(limit)

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        await self._stream.send_eof()

    async def aclose(self) -> None:
        await self._stream.aclose()


class SecureChannel:
    """An encrypted connection after its handshake. One task may receive while another sends.

    `hello` is the other side's hello, and `initiator` is true if this side opened the connection.
    """

    def __init__(
        self,
        stream: HalfCloseableStream,
        reader: _Input,
        states: tuple[CipherState, CipherState],
        hello: Hello,
        *,
        initiator: bool,
        path: Path = UNKNOWN_PATH,
    ) -> None:
        self.path = path
        self._stream = stream
        self._input = reader
        self._encryptor, self._decryptor = states
        self.hello = hello
        self.peer: PeerId = hello.id
        self.initiator = initiator

    async def send(self, *records: Buffer) -> None:
        """Send `records` in one write. Raises ChannelClosed, after which the channel is
        unusable.
        """
        try:
            await self._stream.send_all(self._encrypted(records))
        except _LOST as error:
            raise ChannelClosed("connection lost") from error

    def _encrypted(self, records: tuple[Buffer, ...]) -> bytearray:
        buffer = bytearray(sum(_LENGTH.size + len(record) + TAG_BYTES for record in records))
        rest = memoryview(buffer)
        for record in records:
            if len(record) > RECORD_BYTES_MAX:
                raise ValueError(
                    f"the record has {len(record)} bytes, "
                    f"but at most {RECORD_BYTES_MAX} are allowed"
                )
            size = len(record) + TAG_BYTES
            prefix = rest[: _LENGTH.size]
            rest = rest[_LENGTH.size :]
            prefix[:] = _LENGTH.pack(size)
            self._encryptor.encrypt_into(prefix, record, rest[:size])
            rest = rest[size:]
            # `n` is Noise's nonce, which counts the records in this direction.
            if self._encryptor.n % REKEY_RECORDS == 0:
                self._encryptor.rekey()
        return buffer

    async def receive(self, patience_s: float = math.inf) -> bytes:
        """Return the next record.

        Raises ChannelClosed if the connection ends, no byte arrives for `patience_s` seconds, or
        the record fails authentication. The channel is unusable after that.
        """
        prefix = await self._input.exactly(_LENGTH.size, patience_s)
        (size,) = _LENGTH.unpack(prefix)
        if not TAG_BYTES <= size <= RECORD_BYTES_MAX + TAG_BYTES:
            raise ChannelClosed("the connection's bytes were altered on the way")
        ciphertext = await self._input.exactly(size, patience_s)
        try:
            record = self._decryptor.decrypt(prefix, ciphertext)
        except NoiseError as error:
            raise ChannelClosed("the connection's bytes were altered on the way") from error
        if self._decryptor.n % REKEY_RECORDS == 0:
            self._decryptor.rekey()
        return record

    def unwrap(self) -> HalfCloseableStream:
        """Stop using this channel, and return the plain stream under it.

        Both sides must unwrap after the same record. A relay's connections are unwrapped, because
        the two members that it connects run their own handshake and encryption through them.
        """
        return _Unwrapped(self._stream, self._input)

    async def aclose(self) -> None:
        """Close the connection immediately, without blocking."""
        await trio.aclose_forcefully(self._stream)


class PlainChannel:
    """An unencrypted connection for the exchange of a short code (see `grid.transport.codes`).

    Each call has a deadline. On any failure, it closes the stream and raises a `HandshakeError`.
    """

    def __init__(
        self, stream: HalfCloseableStream, accepted: tuple[_Input, bytes] | None = None
    ) -> None:
        """Wrap a new connection. `respond` passes its reader and the first message as
        `accepted`.
        """
        self._stream = stream
        self._input = accepted[0] if accepted else _Input(stream)
        self._first_message = accepted[1] if accepted else None
        # On an accepted connection, `respond` has read the caller's preamble and tag already.
        self._preamble_is_due = accepted is None
        # These two precede the first message that this side sends, and are then cleared.
        self._preamble = _preamble()
        self._tag = b"" if accepted else CODE_TAG

    async def send(self, message: object) -> None:
        data = self._preamble + _framed(self._tag + codec.encode(message))
        self._preamble = self._tag = b""
        async with _closing_on_failure(self._stream):
            with _deadline(HANDSHAKE_S):
                await self._stream.send_all(data)

    async def receive(self, kind: type[T], patience_s: float = HANDSHAKE_S) -> T:
        """Return the next message. Raises WrongGrid if the other side knows no short codes."""
        data = self._first_message
        self._first_message = None
        async with _closing_on_failure(self._stream):
            with _deadline(patience_s):
                if self._preamble_is_due:
                    self._preamble_is_due = False
                    await _read_preamble(self._input, self._stream)
                # An empty message is the responder's answer to a tag that it doesn't accept.
                if data is None and not (data := await _read_framed(self._input)):
                    raise WrongGrid("the other end does not know short codes")
                return codec.decode(data, kind)

    async def aclose(self) -> None:
        """Close the connection immediately, without blocking."""
        await trio.aclose_forcefully(self._stream)


async def initiate(
    stream: HalfCloseableStream,
    credentials: Credentials,
    purpose: str,
    *,
    expected: PeerId | None = None,
    invite: Identity | None = None,
    authenticated: OnHello = lambda hello: None,
    verdict_s: float = HANDSHAKE_S,
    path: Path = UNKNOWN_PATH,
    ticket: bytes = b"",
) -> tuple[SecureChannel, Verdict]:
    """Run the handshake as the side that connects. Return the channel and the responder's verdict.

    If `expected` is given, the responder must have that id. A machine that is joining passes its
    invite's key as `invite`. `authenticated` is called after the responder has proven its identity,
    and before this side reveals its own. The callback may raise an exception to abort the
    handshake. `verdict_s` is the timeout for the verdict.

    `purpose` tells the responder what the connection is for, such as "peer", "blobs" or "join". A
    connection that was arranged over another one also presents the agreed `ticket`.

    Raises `Refused` if the responder declines, and another `HandshakeError` for other failures. The
    stream is closed on any failure, including cancellation.
    """
    async with _closing_on_failure(stream):
        with _deadline(HANDSHAKE_S):
            reader = _Input(stream)
            noise = _noise(credentials, initiator=True)
            # The zeros are padding, so that the responder's hello is usually the shorter message.
            opening = noise.write_message(bytes(OPENING_BYTES))
            await stream.send_all(_preamble() + _framed(_tag(credentials.grid, opening) + opening))
            await _read_preamble(reader, stream)
            answer = await _read_framed(reader)
            # A two-byte answer is the responder's request for that many bytes of padding.
            if len(answer) == _SHORT.size:
                await stream.send_all(bytes(_SHORT.unpack(answer)[0]))
                answer = await _read_framed(reader)
            # A responder of another grid sends an empty answer, which fails here too.
            try:
                payload = noise.read_message(answer)
            except NoiseError as error:
                raise WrongGrid("the peer belongs to another grid") from error
            hello = credentials.read(payload, noise.remote_static)
            credentials.check_member(hello)
            if expected is not None and hello.id != expected:
                raise WrongPeer(
                    f"another peer answers at that address: {short_id(hello.id, 10)} "
                    f"instead of {short_id(expected, 10)}"
                )
            # The signature differs between processes, even if they have the same peer id.
            if hello.signature == credentials.signature:
                raise WrongPeer("that address is this peer's own")
            authenticated(hello)
            credentials.check_release(hello)
            own_hello = credentials.hello(purpose, invite, path.seen, ticket)
            await stream.send_all(_framed(noise.write_message(own_hello)))
        with _deadline(verdict_s):
            channel = SecureChannel(stream, reader, noise.split(), hello, initiator=True, path=path)
            verdict = codec.decode(await channel.receive(), Verdict)
            if verdict.code != Code.OK:
                # Signed statements may prove to this peer that its membership was revoked.
                if verdict.statements:
                    credentials.refused_with(verdict.statements)
                raise Refused(verdict.code, verdict.text[:1000], verdict.proof)
            return channel, verdict


async def respond(
    stream: HalfCloseableStream,
    credentials: Credentials,
    turn: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    path: Path = UNKNOWN_PATH,
    serve_code: Callable[[PlainChannel], Awaitable[None]] | None = None,
) -> SecureChannel:
    """Run the handshake as the side that accepts. Raises HandshakeError after closing the stream.

    The returned channel's hello names a key, and proves only that the initiator holds this key. The
    caller must check the initiator's membership or invite, and then send a verdict. `turn` is
    awaited before any expensive cryptography, so that the caller can limit the rate of handshakes.

    An initiator with a short code is passed to `serve_code`, and `NoHandshake` is raised after it.
    """
    async with _closing_on_failure(stream):
        with _deadline(HANDSHAKE_S) as scope:
            reader = _Input(stream)
            await _read_preamble(reader, stream, answer=True)
            first_message = await _read_framed(reader)
            if serve_code is not None and first_message.startswith(CODE_TAG):
                scope.deadline = math.inf  # Each step of the exchange has its own deadline.
                await serve_code(PlainChannel(stream, (reader, first_message[TAG_BYTES:])))
                raise NoHandshake
            if not hmac.compare_digest(
                first_message[:TAG_BYTES], _tag(credentials.grid, first_message[TAG_BYTES:])
            ):
                # The empty message means "another grid".
                await stream.send_all(_preamble() + _framed(b""))
                raise WrongGrid("the caller belongs to another grid")
            await turn()
            noise = _noise(credentials, initiator=False)
            noise.read_message(first_message[TAG_BYTES:])
            # A responder's hello leaves the field `purpose` empty.
            answer = noise.write_message(credentials.hello("", seen=path.seen))
            # Ask for padding first, so that a stranger cannot use this peer to amplify traffic.
            if len(answer) > len(first_message):
                await stream.send_all(_preamble() + _framed(_SHORT.pack(len(answer))))
                await reader.exactly(len(answer))
                await stream.send_all(_framed(answer))
            else:
                await stream.send_all(_preamble() + _framed(answer))
            payload = noise.read_message(await _read_framed(reader))
            hello = credentials.read(payload, noise.remote_static)
            return SecureChannel(stream, reader, noise.split(), hello, initiator=False, path=path)


def _noise(credentials: Credentials, *, initiator: bool) -> HandshakeState:
    return HandshakeState(
        initiator=initiator,
        prologue=_preamble() + credentials.grid,
        static=credentials.static,
        ephemeral=credentials.entropy(32),
    )


def _tag(grid: bytes, opening: bytes) -> bytes:
    return hashlib.blake2b(
        opening, digest_size=TAG_BYTES, key=grid, person=b"grid/opening/1"
    ).digest()


def _preamble() -> bytes:
    return _PREAMBLE.pack(MAGIC, PROTOCOL_VERSION)


def _framed(message: bytes) -> bytes:
    return _SHORT.pack(len(message)) + message


async def _read_preamble(
    reader: _Input, stream: HalfCloseableStream, *, answer: bool = False
) -> None:
    """Read and check the other side's preamble.

    If `answer` is true and the versions differ, send our own preamble before raising, so that the
    other side can report the mismatch too.
    """
    magic, their_version = _PREAMBLE.unpack(await reader.exactly(_PREAMBLE.size))
    if magic != MAGIC:
        raise NotAPeer("the other end does not speak the grid's protocol")
    if their_version != PROTOCOL_VERSION:
        if answer:
            await stream.send_all(_preamble())
            await _drain(stream)
        raise VersionMismatch(their_version, PROTOCOL_VERSION)


async def _drain(stream: HalfCloseableStream) -> None:
    """Wait for the other side to close. If we closed first, a TCP reset could discard the data that
    the other side has not read yet.
    """
    with trio.move_on_after(DRAIN_S):
        await stream.send_eof()
        for _ in range(DRAIN_READS_MAX):
            if not await stream.receive_some(RECEIVE_BYTES):
                return


async def _read_framed(reader: _Input) -> bytes:
    """Return the next handshake message. Its 16-bit length can't exceed Noise's own limit."""
    (size,) = _SHORT.unpack(await reader.exactly(_SHORT.size))
    return bytes(await reader.exactly(size))


@asynccontextmanager
async def _closing_on_failure(stream: HalfCloseableStream) -> AsyncIterator[None]:
    """Close the stream on any failure, and convert the other side's errors to `HandshakeError`."""
    try:
        yield
    except BaseException as error:
        await trio.aclose_forcefully(stream)
        if isinstance(error, (NoiseError, codec.CodecError)):
            raise HandshakeError(f"the handshake failed: {error}") from error
        if isinstance(error, (*_LOST, ChannelClosed)):
            raise BrokenOff("the other end broke off the handshake") from error
        raise


@contextmanager
def _deadline(seconds: float) -> Iterator[trio.CancelScope]:
    """Act like `trio.fail_after`, but raise `HandshakeTimeout`."""
    try:
        with trio.fail_after(seconds) as scope:
            yield scope
    except trio.TooSlowError:
        raise HandshakeTimeout(
            f"no answer within {seconds:g} s in the middle of the handshake"
        ) from None
