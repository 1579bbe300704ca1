"""Reads ranges of blobs from other peers, over connections that carry no messages.

Messages use another connection, the *control* connection, so they never wait behind a blob. A
`Remote` holds the connections to one peer, and a `Link` runs requests over one connection.

Either side may open a connection for blobs, because a firewall may let only one of them dial. The
reader dials first. If that fails or takes `REVERSE_AFTER_S`, it sends `DIAL_ME` over the control
connection, and the other peer dials too. That is the *reverse* attempt.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from dht.core.identity import PeerId
from dht.core.rates import Buckets
from dht.supervision import Supervisor
from grid.protocol import codec
from grid.transport import compression
from grid.transport.connections import Connections
from grid.transport.dialling import Dialler
from grid.transport.errors import BlobMissing, PeerUnreachable, Refused, RemoteError
from grid.transport.frames import DIAL_ME
from grid.transport.hello import (
    BLOBS,
)
from grid.transport.limits import (
    BLOB_READ_S,
    BLOB_READ_S_MAX,
    CONNECT_S,
    HANDSHAKE_S,
)
from grid.transport.link import Link
from grid.transport.paths.paths import Paths
from grid.transport.remote import Remote, Remotes
from grid.transport.service import ReadBlob

REVERSE_AFTER_S: Final = 0.25
"""The head start of this peer's dial for a blob connection, before the other is asked to dial."""
REVERSE_DIALS: Final = (1.0, 10)
"""The limit on one member's requests to be dialled for blobs, as (per second, burst size). Each
starts a race over addresses of that member's choice, and uses this peer's allowance at its relays.
"""


@dataclass(eq=False)
class BlobReader:
    """Opens one mesh's connections for blobs, and reads through them."""

    remotes: Remotes
    connections: Connections
    dialler: Dialler
    paths: Paths
    nursery: Callable[[], Supervisor]

    def __post_init__(self) -> None:
        self._reverse_dials = Buckets(*REVERSE_DIALS)

    async def read(self, peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
        """Return `length` bytes (at most 1 MiB) of a blob from `peer`. The caller must verify them.

        Raises BlobMissing or PeerUnreachable.
        """
        remote = self.remotes.of(peer)
        async with remote.reads:
            link = await self.link_to(remote)
            try:
                with trio.fail_after(BLOB_READ_S_MAX):
                    request = codec.encode(ReadBlob(blob, offset, length))
                    data = await link.request(request, stalled_s=BLOB_READ_S)
            except trio.TooSlowError:
                raise PeerUnreachable(
                    peer, f"downloading a piece of a blob took over {BLOB_READ_S:g} s"
                ) from None
            except RemoteError as error:
                raise PeerUnreachable(peer, error.text) from error
        if 0 < len(data) < length:
            # An answer that is shorter than requested is compressed data. Decompressing it blocks
            # the event loop for only a few milliseconds, far less than the transfer took.
            data = compression.decompress(data, length)
        if len(data) != length:
            raise BlobMissing(peer, blob)
        return data

    async def link_to(self, remote: Remote) -> Link:
        """Return the blob connection to `remote`, opening it if necessary. Raises PeerUnreachable.

        If this side's dial takes long or fails, the other peer is asked over the control connection
        to dial as well. The first connection is used, and the other attempt is left to finish:
        cancelling it could break a connection that the other peer has just begun to use. Attempts
        thus outlive their callers, and a later caller waits for them instead of starting more.
        """
        why = (
            "no connection for blobs could be made in either direction; "
            "run grid doctor on both machines"
        )

        # `remote.blob_attempts` holds the running attempts, each as its value of `reverse`.
        async def attempt(reverse: bool) -> None:
            nonlocal why
            try:
                if not reverse:
                    await self._dial(remote)
                elif remote.link is not None:
                    with trio.move_on_after(CONNECT_S + HANDSHAKE_S):
                        await remote.link.request(b"", DIAL_ME)
            except (PeerUnreachable, RemoteError) as error:
                if remote.link is None and isinstance(error, PeerUnreachable):
                    why = error.why
            finally:
                remote.blob_attempts.remove(reverse)
                remote.blobs_changed.unpark_all()

        async with remote.blobs_lock:
            # First start our own dial, and wait briefly. Then start the reverse attempt, and wait
            # until there is a connection or no attempt is left.
            for reverse, patience_s in ((False, REVERSE_AFTER_S), (True, math.inf)):
                if remote.usable_blobs is None and reverse not in remote.blob_attempts:
                    self.nursery().start_soon(attempt, reverse)
                    remote.blob_attempts.add(reverse)
                with trio.move_on_after(patience_s):
                    while remote.blob_attempts and remote.usable_blobs is None:
                        await remote.blobs_changed.park()
            if (link := remote.usable_blobs) is None:
                raise PeerUnreachable(remote.id, why)
            return link

    async def answer_dial_me(self, remote: Remote) -> bytes:
        """Dial `remote` for blobs at its own request. Raises RemoteError."""
        if not self._reverse_dials.allows(remote.id, trio.current_time()):
            raise RemoteError("busy", "the peer has had too many such requests: try again later")
        try:
            await self._dial(remote)
        except PeerUnreachable as error:
            raise RemoteError("unreachable", error.why) from error
        return b""

    async def _dial(self, remote: Remote) -> None:
        try:
            channel = await self.dialler.reach(remote.id, BLOBS, relays=self.paths)
            self.connections.adopt_for_blobs(remote, channel)
        except Refused as error:
            raise PeerUnreachable(remote.id, error.text) from error
