"""The connection state that `grid.transport.mesh` keeps for each remote peer.

A link is a running connection. A peer has at most one control link, for messages and requests. It
can also have links for transferring blobs, which the mesh opens when it needs to read one.

This module only holds state, and does no I/O. A `Remote` has three groups of attributes:

- The control link is `link`. While there is none, `dial` may be an attempt to open it.
- If that attempt fails, `has_failed` and `why` describe the failure, and `backoff` and
  `retry_at` delay the next one. The mesh keeps trying by itself only if the peer is `kept`.
- The attributes with "blob" in their names, and `reads`, belong to `blob_reader.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import trio

from dht.core.backoff import Backoff
from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from grid.transport.channel import Path, SecureChannel
from grid.transport.dialling import AddressBook
from grid.transport.errors import PeerUnreachable
from grid.transport.hello import Hello
from grid.transport.limits import (
    BLOB_LINKS_MAX,
    BLOB_READS_MAX,
    INCOMPATIBLE_MAX,
    INCOMPATIBLE_S,
    REDIAL_S_MAX,
    REDIAL_S_MIN,
)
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
        reported its end to the rest of this peer.
        """
        self.dial: Dial | None = None
        self.wanted = False
        """True if the mesh must keep this peer connected."""
        self.is_relay = False
        """True if this peer is one of our relays, which the mesh keeps connected as well."""
        self.has_failed = False
        """True if the last attempt to connect failed, and the network has not changed since."""
        self.backoff = Backoff(2 * REDIAL_S_MIN, REDIAL_S_MAX)
        """The longest pause after the next failure. Jitter takes off up to half of it."""
        self.why = "not connected"
        """The reason for which the last attempt to connect failed."""
        self.retry_at = 0.0
        """The time, on trio's clock, before which no new attempt is made to open the control link.
        Only `Mesh.connect` ignores this time.
        """
        self.blobs: Link | None = None
        self.blob_links: deque[Link] = deque()
        """All links for blobs, oldest first. `blobs` is the link that new reads use."""
        self.blobs_lock = trio.Lock()
        """Held while a link for blobs is being opened, so that concurrent reads share that link."""
        self.blob_attempts: set[bool] = set()
        """The running attempts to open a link for blobs. False stands for our own dial. True stands
        for a request that the other peer dial us, which helps if it accepts no connections.
        """
        self.blobs_changed = trio.lowlevel.ParkingLot()
        """The trio tasks that wait for a link for blobs, or for an attempt at one to end."""
        self.reads = trio.Semaphore(BLOB_READS_MAX)
        """Limits the number of reads from this peer that run at once."""

    @property
    def kept(self) -> bool:
        """True if the mesh reconnects to this peer after any break."""
        return self.wanted or self.is_relay

    @property
    def forgettable(self) -> bool:
        """True if no link, attempt or wish to stay connected needs this state any more."""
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

    def forget_failures(self) -> None:
        self.has_failed = False
        self.backoff.reset()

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


class Remotes(dict[PeerId, Remote]):
    """The state of each peer that the mesh is connected to, or has lately tried to reach."""

    def __init__(self, own_id: PeerId, on_incompatible: Callable[[PeerId, str], None]) -> None:
        self.own_id = own_id
        self._on_incompatible = on_incompatible
        self.refused = BoundedTable[PeerId, tuple[str, float]](INCOMPATIBLE_MAX)
        """The version of each incompatible member, and the time at which that was last seen."""
        self.addresses = AddressBook(self.__contains__)
        """The known addresses of peers. The book is told which peers have a state here."""

    def of(self, peer: PeerId) -> Remote:
        """Return the state of `peer`, creating it if necessary. Raises PeerUnreachable."""
        if peer == self.own_id:
            raise PeerUnreachable(peer, "that id belongs to this peer itself")
        remote = self.get(peer)
        if remote is None:
            remote = self[peer] = Remote(peer)
        return remote

    def tidy(self) -> None:
        """Forget the peers that are not in use, and the oldest of their addresses."""
        for remote in list(self.values()):
            if remote.forgettable:
                del self[remote.id]
        self.addresses.tidy()

    def link(self, peer: PeerId) -> Link | None:
        """Return the control link to `peer`, or None if it is not connected."""
        return remote.link if (remote := self.get(peer)) else None

    def links(self) -> dict[PeerId, Link]:
        """Return the control link of each connected peer."""
        return {peer: remote.link for peer, remote in self.items() if remote.link is not None}

    def connected(self) -> list[PeerId]:
        return list(self.links())

    def channels(self) -> list[SecureChannel]:
        """Return the channel of each control connection."""
        return [link.channel for link in self.links().values()]

    def neighbours(self) -> list[PeerId]:
        """Return the connected peers for which either side has called `Mesh.keep`."""
        return [peer for peer, link in self.links().items() if link.kept() or link.kept_there]

    def note_incompatible(self, peer: PeerId, version: str) -> None:
        """Record that a handshake in either direction has failed because of the peer's release."""
        self.refused.renew(peer, (version, trio.current_time()))
        self._on_incompatible(peer, version)

    def incompatible(self) -> dict[PeerId, str]:
        """Return the members that are running an incompatible release, each with its version.

        A version is "" if it is unknown.
        """
        since_s = trio.current_time() - INCOMPATIBLE_S
        return {peer: version for peer, (version, at_s) in self.refused.items() if at_s > since_s}

    def hello(self, peer: PeerId) -> Hello | None:
        """Return what `peer` sent in its handshake, or None if it is not connected."""
        return link.channel.hello if (link := self.link(peer)) else None

    def path(self, peer: PeerId) -> Path | None:
        """Return the path of the control connection to `peer`, or None if it is not connected."""
        return link.channel.path if (link := self.link(peer)) else None

    def failure(self, peer: PeerId) -> str:
        """Return why the last dial to `peer` failed, or "" if it did not, or there was none."""
        remote = self.get(peer)
        return remote.why if remote is not None and remote.has_failed else ""
