"""The callbacks through which `grid.transport.mesh.Mesh` passes incoming traffic to this peer."""

from __future__ import annotations

from typing import Protocol

from dht.core.identity import PeerId
from dht.core.membership import Chain
from grid.transport.hello import Hello
from grid.transport.noise import Buffer
from grid.transport.streams import Stream


class MeshHandler(Protocol):
    """This peer's handlers for events on its connections to other peers.

    An exception from `on_up` or `on_message` closes that peer's connection. An exception from
    another callback fails only the request that it was handling.
    """

    async def on_message(self, peer: PeerId, message: bytes) -> None:
        """Handle a one-way message.

        A peer's messages are handled in order, one at a time. The call is not cancelled if the
        connection breaks. Neither holds for urgent messages (see `Mesh.post`), which are handled on
        arrival and must not block.
        """

    async def on_request(self, peer: PeerId, message: bytes) -> bytes:
        """Return the answer to a request, or raise RemoteError to answer with an error.

        The call is cancelled if the requester gives up or the connection breaks, so it must shield
        any work that has to complete.
        """

    async def on_stream(self, peer: PeerId, request: bytes, stream: Stream) -> None:
        """Accept and serve a stream, or raise RemoteError to refuse it. It is closed afterwards."""

    async def on_up(self, peer: PeerId, hello: Hello) -> None: ...

    async def on_down(self, peer: PeerId, why: str) -> None: ...

    async def admit(self, invite: bytes, key: bytes, hello: Hello) -> Chain:
        """Return a certificate chain for a joining machine, or raise RemoteError to refuse it.

        `invite` is the public key of the machine's invite, and `key` is the machine's own public
        key.
        """

    async def read_blob(self, peer: PeerId, blob: bytes, offset: int, length: int) -> Buffer | None:
        """Return exactly this range (at most 1 MiB) of a stored file, or None if any of it is
        missing.
        """
