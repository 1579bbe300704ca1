"""Runs this peer's established connections, and ends those that are idle or no longer allowed.

`connector.py`, `acceptor.py` and `blob_reader.py` hand each new connection to `Connections`, which
runs it as a `Link` until it ends.

Two peers have one *control* connection, for messages and requests, and separate ones for blobs.
A `Remote` is the state of one other peer. `service` passes a link's traffic to the rest of this
peer, and `paths` tracks which members can be reached through which links.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import trio

from dht.core.identity import short_id
from dht.core.membership import Amendments, MembershipError
from dht.supervision import Supervisor, contained
from grid.transport.channel import SecureChannel
from grid.transport.limits import (
    BLOB_SERVED_AT_ONCE,
    CONNECTIONS_MAX,
    HOUSEKEEPING_S,
    IDLE_S,
    REQUESTS_RUNNING_MAX,
)
from grid.transport.link import Link
from grid.transport.meter import Meter, Traffic
from grid.transport.paths.paths import Paths
from grid.transport.remote import Remote, Remotes
from grid.transport.service import Service
from grid.transport.streams import Streams

log = logging.getLogger(__name__)


@dataclass(eq=False)
class Connections:
    """The running links of one mesh. `answer(remote, kind, message)` answers their requests."""

    remotes: Remotes
    service: Service
    paths: Paths
    nursery: Callable[[], Supervisor]
    answer: Callable[[Remote, int, bytes], Awaitable[bytes]]
    counters: Counter[str]

    def __post_init__(self) -> None:
        self.links: dict[Link, None] = {}
        """All running links, including those for blobs."""
        self.streams: dict[Link, Streams] = {}
        """The streams of each running link for blobs."""
        self._traffic = Traffic()

    def traffic(self) -> Traffic:
        """Return the bytes of messages and blobs since the start, including those relayed for
        others. The DHT's datagrams are not counted.
        """
        own = self._traffic
        relayed = self.paths.relay.relayed_bytes
        return Traffic(own.sent_bytes + relayed, own.received_bytes + relayed)

    def adopt(self, remote: Remote, channel: SecureChannel, first: bytes | None = None) -> None:
        """Make `channel` the control connection to `remote`, replacing any previous connection.

        If this side has accepted the connection, `first` is the encoded `Verdict` that ends the
        handshake. The link sends it before any frame.
        """
        if remote.link is not None:
            self.lose(remote, remote.link, "replaced by a newer connection")
        # The other peer has dialled us, so our own attempt to dial it is no longer needed.
        if remote.dial is not None and not channel.initiator:
            remote.dial.scope.cancel()
        link = Link(
            channel,
            partial(self.answer, remote),
            REQUESTS_RUNNING_MAX,
            first,
            # `kept` means that the mesh stays connected to this peer, even if the link is idle.
            kept=lambda: remote.kept,
        )
        remote.link = link
        self.remotes.refused.pop(remote.id, None)
        remote.forget_failures()
        remote.unreported_links.append(link)
        self.counters["connections"] += 1
        if remote.kept:
            link.ping()
        self.paths.attach(link, control=True)
        self.nursery().start_soon(self._run_link, remote, link)
        # One `dispatch` task per peer reports each link's start, messages and end, and then drops
        # it from `unreported_links`. If an earlier link is still listed, that task is running.
        if len(remote.unreported_links) == 1:
            self.nursery().start_soon(self.service.dispatch, remote, self.lose)
        # Wake the tasks that wait for a control connection to this peer.
        remote.up.unpark_all()

    def adopt_for_blobs(
        self, remote: Remote, channel: SecureChannel, first: bytes | None = None
    ) -> None:
        """Make `channel` the connection that new reads of blobs from `remote` use."""
        meter = Meter()
        link = Link(
            channel, partial(self.service.read_blob, remote.id, meter), BLOB_SERVED_AT_ONCE, first
        )
        link.meter = meter
        serve = partial(self.nursery().start_soon, self.service.serve_stream, remote.id)
        self.streams[link] = Streams(link, serve)
        # A link serves requests once `known` is set. For a control link, `dispatch` does that after
        # reporting it. Links for blobs are not reported.
        link.known.set()
        self.paths.attach(link, control=False)
        remote.add_blob_link(link)
        self.nursery().start_soon(self._run_link, remote, link)

    async def _run_link(self, remote: Remote, link: Link) -> None:
        self.links[link] = None
        link.traffic = self._traffic
        try:
            with contained("a connection"):
                await link.run()
        finally:
            del self.links[link]
            remote.remove_blob_link(link)
            self.lose(remote, link, "")
            link.wake_waiters()
            if streams := self.streams.pop(link, None):
                streams.lose_all()

    def lose(self, remote: Remote, link: Link, why: str) -> None:
        """End `link` if it is still running, and stop using it as the control connection."""
        link.end(why)
        self.paths.routes.remove(link)
        if remote.link is link:
            log.debug("connection to %s: %s", short_id(remote.id, 10), link.why)
            remote.link = None

    def make_room(self) -> bool:
        """Return whether another connection fits, if need be in place of an idle one."""
        if len(self.links) < CONNECTIONS_MAX:
            return True
        oldest = min(self._unused(HOUSEKEEPING_S), key=lambda link: link.last_used, default=None)
        if oldest is None:
            return False
        self.lose(
            self.remotes[oldest.channel.peer],
            oldest,
            "there are too many connections, and this one was idle longest",
        )
        return True

    def _unused(self, silent_s: float) -> list[Link]:
        """Return the links that are not in use and have carried only pings for `silent_s`."""
        cutoff_s = trio.current_time() - silent_s
        return [link for link in self.links if link.quiet and link.last_used < cutoff_s]

    def close_idle(self) -> None:
        for link in self._unused(IDLE_S):
            link.finish("idle")

    def close_from(self, lost_hosts: Sequence[str]) -> None:
        """End the connections from addresses that this machine has lost."""
        for link in list(self.links):
            if link.channel.path.local_host in lost_hosts:
                remote = self.remotes.of(link.channel.peer)
                self.lose(remote, link, "this machine's address changed")

    def close_former_members(self, amendments: Amendments, now_s: float) -> None:
        """End the connections and the relayed circuits of revoked or expired members."""
        for link in [*self.links, *self.remotes.links().values()]:
            try:
                amendments.check(link.channel.hello.chain, now_s)
            except MembershipError as error:
                remote = self.remotes.of(link.channel.peer)
                self.lose(remote, link, f"the peer is not a member any more: {error}")
        self.paths.relay.close_unless(lambda hello: amendments.holds(hello.chain, now_s))
