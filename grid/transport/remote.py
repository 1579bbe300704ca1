"""What a mesh knows of one other peer: its connections, and the dial under way."""

from __future__ import annotations

from collections import deque

import trio

from dht.core.identity import PeerId
from grid.transport.hello import Hello
from grid.transport.limits import BLOB_LINKS_MAX, BLOB_READS_MAX
from grid.transport.link import Link


class Dial:
    """One attempt to connect, shared by all who want that peer."""

    def __init__(self) -> None:
        self.scope = trio.CancelScope()
        self.authenticated = False
        """The other end has proven itself: it will see our proof unless the connection breaks."""
        self.done = trio.Event()
        self.error = ""

    def prove(self, hello: Hello) -> None:
        """The other end has proven itself."""
        self.authenticated = True


class Remote:
    """One other peer."""

    def __init__(self, peer: PeerId) -> None:
        self.id = peer
        self.link: Link | None = None
        self.up = trio.lowlevel.ParkingLot()
        """Wakes those who wait for a link."""
        self.untold: deque[Link] = deque()
        """Links of whose end the handler has not heard, in order."""
        self.dial: Dial | None = None
        self.wanted = False
        self.failures = 0
        self.why = "not connected"
        """What the last failure to reach it said."""
        self.protocol: int | None = None
        """The version of the protocol that answered the last dial, if it was not ours."""
        self.retry_at = 0.0
        """Trio's time before which nobody but an explicit connect dials again."""
        self.blobs: Link | None = None
        self.blob_links: deque[Link] = deque()
        """All connections for blobs, the oldest first."""
        self.blobs_lock = trio.Lock()
        self.reads = trio.Semaphore(BLOB_READS_MAX)

    @property
    def forgettable(self) -> bool:
        return not (
            self.link
            or self.blobs
            or self.dial
            or self.wanted
            or self.untold
            or self.blobs_lock.locked()
        )

    def add_blob_link(self, link: Link) -> None:
        """Read over this connection from now on. An older one ends when it is idle, or one too
        many.
        """
        self.blobs = link
        self.blob_links.append(link)
        for old in list(self.blob_links)[:-BLOB_LINKS_MAX]:
            old.end("replaced by newer connections")

    def remove_blob_link(self, link: Link) -> None:
        """Forget a connection that has ended, if it was one for blobs."""
        if link in self.blob_links:
            self.blob_links.remove(link)
        if self.blobs is link:
            self.blobs = None
