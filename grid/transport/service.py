"""Passes the traffic from this peer's connections (its mesh) to its `MeshHandler`.

An unexpected exception in the handler is logged and affects only the peer that sent the traffic. If
the handler fails on a message, that peer's connection is closed. If it fails on a request, only
that request fails.

A `Link` is one connection, and a `Remote` holds the links to one peer. After a reconnection, the
old link may still have messages, so `dispatch` finishes one link before it starts the next.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import trio

from dht.core.identity import PeerId, short_id
from dht.supervision import log_fault
from grid.protocol import codec
from grid.transport import compression
from grid.transport.errors import RemoteError, TransportError
from grid.transport.handler import MeshHandler
from grid.transport.limits import BLOB_CHUNK_BYTES, MESSAGE_BYTES_MAX
from grid.transport.link import Link
from grid.transport.meter import Meter
from grid.transport.noise import Buffer
from grid.transport.remote import Remote
from grid.transport.streams import Stream

Lose = Callable[[Remote, Link, str], None]
"""A function that closes a peer's link, and takes the reason as its last argument."""


class ReadBlob(codec.Struct, frozen=True):
    """A request for a range of a blob.

    The answer contains the bytes, possibly compressed. It is empty if the peer does not have them.
    """

    blob: bytes
    offset: int
    length: int


class Service:
    """Calls the handler for all peers of one mesh."""

    def __init__(self, handler: MeshHandler, counters: Counter[str]) -> None:
        self.handler = handler
        self._counters = counters

    async def dispatch(self, remote: Remote, lose: Lose) -> None:
        """Report the connections of the peer `remote` to the handler, in order.

        Each connection causes one call of `on_up`, one of `on_message` for each message, and one of
        `on_down`. If one of them raises an exception, `lose(remote, link, why)` is called.
        """
        while remote.unreported_links:
            link = remote.unreported_links[0]
            with self._disconnect_on_error(remote, link, lose):
                await self.handler.on_up(remote.id, link.channel.hello)
            # The handler now knows of the link, so its requests and urgent messages may follow.
            link.known.set()
            link.on_urgent = deliver = partial(self._deliver, remote, link, lose)
            while frames := await link.inbox.take():
                for frame in frames:
                    await deliver(bytes(frame.payload))
                    # One peer's flood of messages must not hold up the others.
                    if link.inbox or frame is not frames[-1]:
                        await trio.lowlevel.checkpoint()
            with self._disconnect_on_error(remote, link, lose):
                await self.handler.on_down(remote.id, link.why)
            remote.unreported_links.popleft()

    async def _deliver(self, remote: Remote, link: Link, lose: Lose, message: bytes) -> None:
        with self._disconnect_on_error(remote, link, lose):
            await self.handler.on_message(remote.id, message)

    @contextmanager
    def _disconnect_on_error(self, remote: Remote, link: Link, lose: Lose) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.fault(remote.id, error)
            lose(remote, link, "this peer failed to handle a message from the other end")

    def fault(self, peer: PeerId, error: Exception) -> None:
        """Count and log an unexpected exception from handling the traffic of `peer`."""
        self._counters["handler_faults"] += 1
        log_fault(f"a message from peer {short_id(peer)}", error)

    async def answer(self, peer: PeerId, message: bytes) -> bytes:
        """Return the answer to a request. Raises RemoteError."""
        with self._as_remote_error(peer):
            answer = await self.handler.on_request(peer, message)
            check_size(answer)
            return answer

    async def serve_stream(self, peer: PeerId, stream: Stream, request: bytes) -> None:
        """Serve a stream that `peer` has opened, and then close it."""
        try:
            with self._as_remote_error(peer):
                await self.handler.on_stream(peer, request, stream)
        except RemoteError as error:
            stream.close(error)
        finally:
            stream.close()

    @contextmanager
    def _as_remote_error(self, peer: PeerId) -> Iterator[None]:
        try:
            yield
        except RemoteError:
            raise
        except TransportError as error:
            raise RemoteError("unreachable", str(error)) from error
        except Exception as error:
            self.fault(peer, error)
            raise RemoteError(
                "internal",
                f"the peer failed on this request: {type(error).__name__}. "
                "The log of that peer has the details",
            ) from error

    async def read_blob(self, peer: PeerId, meter: Meter, kind: int, message: bytes) -> Buffer:
        """Return the answer to a `ReadBlob`, compressed if `meter` shows a slow connection."""
        try:
            request = codec.decode(message, ReadBlob)
            if request.offset >= 0 and 0 < request.length <= BLOB_CHUNK_BYTES:
                data = (
                    await self.handler.read_blob(peer, request.blob, request.offset, request.length)
                    or b""
                )
                is_slow = (
                    meter.bytes_per_s is not None
                    and meter.bytes_per_s < compression.SLOW_BYTES_PER_S
                )
                return (
                    await trio.to_thread.run_sync(compression.compress, data) if is_slow else data
                )
        except codec.CodecError:
            self._counters["malformed"] += 1
        except Exception as error:
            self.fault(peer, error)
        return b""


def check_size(message: bytes) -> None:
    """Raise ValueError for a message that is too long."""
    if len(message) > MESSAGE_BYTES_MAX:
        raise ValueError(
            f"the message has {len(message)} bytes, but "
            f"at most {MESSAGE_BYTES_MAX} are allowed: use a blob"
        )
