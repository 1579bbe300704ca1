"""The connection state that `grid.transport.mesh` keeps for each remote peer.

The mesh manages all of the daemon's connections to other peers. A link is a running connection. A
peer has at most one control link, for messages and requests. It can also have links for
transferring blobs (stored files).
"""

from __future__ import annotations

from collections import deque

import trio

from dht.core.identity import PeerId
from grid.transport.hello import Hello
from grid.transport.limits import BLOB_LINKS_MAX, BLOB_READS_MAX
from grid.transport.link import Link


class Dial:
    """One attempt to connect to a peer. All trio tasks that need the connection share it."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.authenticated = False
        """True once the other side has proven its identity. This side then sends its own proof of
        identity, unless the connection breaks first.
        """
        self.done = trio.Event()
        self.error = ""

    def prove(self, hello: Hello) -> None:
        """Record that the other side has proven its identity."""
        self.authenticated = True


class Remote:
    """The connections to one other peer, and the state of attempts to reach it."""

    def __init__(self, peer: PeerId) -> None:
        self.id = peer
        self.link: Link | None = None
        """The control link, or None if the peer is not connected."""
        self.up = trio.lowlevel.ParkingLot()
        """The trio tasks that are waiting for a control link."""
        self.unreported_links: deque[Link] = deque()
        """The control links, open or closed, oldest first. A link stays here until the mesh has
        reported its end to the rest of the daemon.
        """
        self.dial: Dial | None = None
        self.wanted = False
        """True if the mesh must keep this peer connected."""
        self.is_relay = False
        """True if this peer is one of our relays, which the mesh keeps connected as well."""
        self.failures = 0
        self.why = "not connected"
        """The reason for which the last attempt to connect failed."""
        self.protocol: int | None = None
        """The peer's protocol version, if the last attempt to connect found that it differs from
        ours.
        """
        self.retry_at = 0.0
        """The time, on trio's clock, before which no new attempt is made to open the control link.
        Only `Mesh.connect` ignores this time.
        """
        self.blobs: Link | None = None
        self.blob_links: deque[Link] = deque()
        """All links for blobs, oldest first. `blobs` is the link that new reads use."""
        self.blobs_lock = trio.Lock()
        self.blob_attempts: set[bool] = set()
        """The running attempts at a link for blobs: False for our dial, True for the reverse."""
        self.blobs_changed = trio.lowlevel.ParkingLot()
        """The trio tasks that wait for a link for blobs, or for an attempt at one to end."""
        self.reads = trio.Semaphore(BLOB_READS_MAX)

    @property
    def kept(self) -> bool:
        """True if the mesh reconnects to this peer after any break."""
        return self.wanted or self.is_relay

    @property
    def forgettable(self) -> bool:
        return not (
            self.link
            or self.blobs
            or self.dial
            or self.kept
            or self.unreported_links
            or self.blobs_lock.locked()
            or self.blob_attempts
        )

    @property
    def usable_blobs(self) -> Link | None:
        """The link that new reads use, or None if there is none or it is closing."""
        return self.blobs if self.blobs is not None and not self.blobs.finishing else None

    def add_blob_link(self, link: Link) -> None:
        """Use `link` for new blob reads.

        Older links stay open until they are idle, unless there are more than `BLOB_LINKS_MAX`.
        """
        self.blobs = link
        self.blob_links.append(link)
        self.blobs_changed.unpark_all()
        for old in list(self.blob_links)[:-BLOB_LINKS_MAX]:
            old.end("the connection was replaced by newer connections")

    def remove_blob_link(self, link: Link) -> None:
        """Forget a link that has ended. Do nothing if it was not a link for blobs."""
        if link in self.blob_links:
            self.blob_links.remove(link)
        if self.blobs is link:
            self.blobs = None
