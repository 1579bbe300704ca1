"""What the peer's handler makes of what arrives. Its faults cost the connection or the answer they
concern, and nothing else.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import trio

from dht.core.identity import PeerId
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


class ReadBlob(codec.Struct, frozen=True):
    """A request on a connection for blobs. The answer is the bytes, perhaps compressed; none if
    they aren't held.
    """

    blob: bytes
    offset: int
    length: int


class Service:
    """Serves all peers of one mesh. lose(remote, link, why) ends a link."""

    def __init__(
        self,
        handler: MeshHandler,
        counters: Counter[str],
        lose: Callable[[Remote, Link, str], None],
    ) -> None:
        self.handler = handler
        self._counters = counters
        self._lose = lose

    async def tell(self, remote: Remote) -> None:
        """Tell the handler that a peer's link stands, its messages, its end; then of the next
        link.
        """
        while remote.untold:
            link = remote.untold[0]
            with self._at_the_cost_of(remote, link):
                await self.handler.on_up(remote.id, link.channel.hello)
            link.known.set()
            while frames := await link.inbox.take():
                for frame in frames:
                    with self._at_the_cost_of(remote, link):
                        await self.handler.on_message(remote.id, bytes(frame.payload))
            with self._at_the_cost_of(remote, link):
                await self.handler.on_down(remote.id, link.why)
            remote.untold.popleft()

    @contextmanager
    def _at_the_cost_of(self, remote: Remote, link: Link) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            self.fault(remote.id, error)
            self._lose(remote, link, "this peer failed on a message of it")

    def fault(self, peer: PeerId, error: Exception) -> None:
        """Count and log a fault of ours on what this peer sent."""
        self._counters["handler_faults"] += 1
        log_fault(f"what peer {peer.hex()[:8]} sent", error)

    async def answer(self, peer: PeerId, message: bytes) -> bytes:
        """Return the answer to a request. Raises RemoteError."""
        try:
            answer = await self.handler.on_request(peer, message)
            check_size(answer)
            return answer
        except RemoteError:
            raise
        except TransportError as error:
            raise RemoteError("unreachable", str(error)) from error
        except Exception as error:
            self.fault(peer, error)
            raise RemoteError(
                "internal", f"the peer failed on this request: {type(error).__name__}"
            ) from error

    async def read_blob(self, peer: PeerId, meter: Meter, kind: int, message: bytes) -> Buffer:
        """Return the answer to a `ReadBlob`. meter: that of its connection."""
        try:
            asked = codec.decode(message, ReadBlob)
            if asked.offset >= 0 and 0 < asked.length <= BLOB_CHUNK_BYTES:
                data = (
                    await self.handler.read_blob(peer, asked.blob, asked.offset, asked.length)
                    or b""
                )
                slow = (
                    meter.bytes_per_s is not None
                    and meter.bytes_per_s < compression.SLOW_BYTES_PER_S
                )
                return await trio.to_thread.run_sync(compression.compress, data) if slow else data
        except codec.CodecError:
            self._counters["malformed"] += 1
        except Exception as error:
            self.fault(peer, error)
        return b""


def check_size(message: bytes) -> None:
    """Raise ValueError for a message that is too long."""
    if len(message) > MESSAGE_BYTES_MAX:
        raise ValueError(
            f"a message of {len(message)} bytes: at most {MESSAGE_BYTES_MAX} are allowed, use a blob"
        )
