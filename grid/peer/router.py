"""Passes each message from another peer to the handler for its type.

The mesh (this peer's set of encrypted connections to other peers) calls `MessageRouter` for
everything that it receives. The peer's parts declare their handlers in `grid.peer.wiring`.

- A message that breaks a rule is counted and dropped, but the connection stays open. The sender may
  be honest and merely late: the job may have ended, or may have a new leader.
- Before a handler runs, `grid.peer.policy.access` checks that the sender may send the message.
- Nothing is handled until all handlers are declared and `MessageRouter.ready` is set.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import trio

from dht.core.callbacks import NameOf
from dht.core.identity import BadSignature, PeerId, short_id
from dht.core.membership import Chain, MembershipError
from dht.supervision import log_fault
from grid.ipc.control_client import ControlError
from grid.protocol.codec import CodecError
from grid.protocol.errors import PeerError, RefusedError
from grid.protocol.messages import Fetching, Message, decode, encode
from grid.storage.blobs.serving import BlobServer
from grid.transport.errors import RemoteError
from grid.transport.hello import Hello

if TYPE_CHECKING:
    from grid.peer.wiring import MessageHandler, Wiring
    from grid.storage.blobs.store import BlobStore
    from grid.transport.streams import Stream

SENDER_ERRORS = (RefusedError, BadSignature, CodecError, MembershipError, PeerError)
"""The exceptions which mean that a message was invalid or not allowed."""
log = logging.getLogger(__name__)


class MessageRouter:
    """The peer's implementation of `grid.transport.handler.MeshHandler`.

    `messages` has the handlers of one-way messages, and `requests` has those of messages that
    expect an answer.
    """

    def __init__(
        self,
        store: BlobStore,
        wiring: Wiring,
        check: Callable[[PeerId, Message], None],
        admit: Callable[[Hello], Awaitable[Chain]],
        name: NameOf,
    ) -> None:
        """Create a router that calls nothing until `ready` is set.

        `check` raises RefusedError if a peer may not send a message, `admit` admits a machine with
        an invite, and `name` returns a machine's name for the log.
        """
        self.ready = trio.Event()
        self.counters: Counter[str] = Counter()
        self.messages = wiring.messages
        self.requests = wiring.requests
        self._blobs = BlobServer(store)
        self._wiring = wiring
        self._check = check
        self._admit = admit
        self._name = name

    def declare(self, wiring: Wiring) -> None:
        """Answer the peers that are about to read a blob."""
        wiring.request(Fetching, self._blobs.fetching)

    # ---- connections ----

    async def on_up(self, peer: PeerId, hello: Hello) -> None:
        """Pass a new connection to its listeners."""
        await self.ready.wait()
        for listener in self._wiring.on_up:
            listener(peer, hello)

    async def on_down(self, peer: PeerId, why: str) -> None:
        """Pass the end of a connection to its listeners."""
        await self.ready.wait()
        log.debug("connection to %s ended: %s", short_id(peer), why)
        for listener in self._wiring.on_down:
            listener(peer)
        self._wiring.lost(peer)

    async def admit(self, invite: bytes, key: bytes, hello: Hello) -> Chain:
        """Return a certificate chain for a machine that joins with an invite.

        Raises RemoteError if the machine is refused.
        """
        await self.ready.wait()
        return await self._admit(hello)

    async def read_blob(self, peer: PeerId, blob: bytes, offset: int, length: int) -> bytes | None:
        """Return a range of a stored blob for another peer."""
        await self.ready.wait()
        return await self._blobs.read(blob, offset, length)

    # ---- messages ----

    async def _until_ready(self) -> None:
        # Waiting for an event that is set would still cost a turn of the event loop.
        if not self.ready.is_set():
            await self.ready.wait()

    async def on_message(self, peer: PeerId, message: bytes) -> None:
        """Handle a one-way message. Errors are logged and never raised."""
        await self._until_ready()
        try:
            await self._handle(self.messages, peer, decode(message))
        except SENDER_ERRORS as error:
            self.counters[type(error).__name__] += 1
            log.debug("a message from %s was dropped: %s", short_id(peer), error)
        # Either this machine's disk has failed, or the job has ended here in the meantime.
        except OSError as error:
            log.warning(
                "a message from %s could not be handled: %s. "
                "If this repeats, check the disk with: grid doctor",
                self._name(peer),
                error,
            )
        # Any other exception is a bug in peergrid. The connection also serves other jobs, so it
        # stays open and only this message is lost.
        except Exception as error:
            self.counters["faults"] += 1
            log_fault(f"a message from {self._name(peer)}", error)

    async def on_request(self, peer: PeerId, message: bytes) -> bytes:
        """Return the encoded answer to a request. Raises RemoteError if the request is refused."""
        await self._until_ready()
        with self._as_remote_error():
            return encode(await self._handle(self.requests, peer, decode(message)))

    async def on_stream(self, peer: PeerId, request: bytes, stream: Stream) -> None:
        """Serve a stream. Raises RemoteError if its request is refused."""
        await self.ready.wait()
        with self._as_remote_error():
            await self._handle(self._wiring.streams, peer, decode(request), stream)

    @contextmanager
    def _as_remote_error(self) -> Iterator[None]:
        try:
            yield
        except ControlError as error:
            raise RemoteError(error.code, f"{error.message}\n{error.hint}") from None
        except SENDER_ERRORS as error:
            self.counters[type(error).__name__] += 1
            raise RemoteError(getattr(error, "code", "refused"), str(error)) from None

    async def _handle(
        self, table: Mapping[type, MessageHandler], peer: PeerId, message: Message, *more: Stream
    ) -> Any:
        handler = table.get(type(message))
        if handler is None:
            raise RefusedError(f"{type(message).__name__} is not an expected type of message")
        self._check(peer, message)
        result = handler(peer, message, *more)
        return await result if isinstance(result, Awaitable) else result
