"""Keeps the roster the same on all peers, and saves it to this peer's disk.

The roster is the set of signed statements that admit, extend and revoke the grid's members. A peer
sends the digest (a hash) of its roster when a connection opens, and whenever the roster changes. If
the receiver's own digest differs, it pulls the statements that it lacks. To do so, it sends the
names (hashes) of the statements that it has. The missing statements come back in batches, called
pages.

A separate trio task pulls from each peer, so a slow or hostile peer can't delay the pulls from
other peers. A statement that this peer signs is written to disk before other peers are notified of
it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core import codec
from dht.core.callbacks import Clock
from dht.core.identity import PeerId
from dht.core.membership import Role
from dht.core.roster import PAGE_BYTES, Roster
from dht.core.statements import Statement
from dht.supervision import Nursery
from grid.peer.asking import for_each, try_request
from grid.protocol.messages import RosterDigest, RosterPage, RosterWanted, encode
from grid.storage.disk import write_file

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

ASK_S: Final = 10.0
PAUSE_S: Final = 0.25
"""The pause between two requests to one peer. Without it, a hostile peer could keep this machine
busy verifying signatures.
"""
RETRY_S: Final = 2.0
REFUSED_MAX: Final = 8_192
"""A pull stops once this peer has rejected this many of the other peer's statements."""
NAMES_MAX: Final = 56_000
"""The number of statement names in one request, which is as many as fit into a message."""
CATCH_UP_S: Final = 1.0
"""The time limit for `catch_up`, which runs before actions such as admitting or revoking a member.
The limit is short because a user is waiting.
"""
SPREAD_S: Final = 3.0
"""The time allowed for connected peers to confirm a new statement. A user is waiting meanwhile."""
log = logging.getLogger(__name__)


@dataclass
class RosterSync:
    """Exchanges this peer's roster with the connected peers."""

    roster: Roster
    path: Path
    mesh: Mesh
    nursery: Nursery
    wall_s: Clock
    changed: Callable[[], None]
    disagrees: Callable[[PeerId, bytes], None]
    """A function that is called when another peer has accepted statements from an admin that this
    peer regards as revoked. Its arguments are the other peer and the admin's key.
    """
    _peer_digests: dict[PeerId, bytes] = field(default_factory=dict, init=False)
    """The latest digest from each connected peer."""
    _pulling: set[PeerId] = field(default_factory=set, init=False)
    _sending: set[PeerId] = field(default_factory=set, init=False)
    """The peers for which a task runs `_follow` or `_send_digest`, so that none gets a second."""
    _heard: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot, init=False)
    """`spread` waits here for a change of `_peer_digests`."""

    def add(self, statement: Statement) -> None:
        """Add, save and announce a statement that this peer has signed.

        Raises MembershipError or OSError.
        """
        self.roster.add(statement, self.wall_s())
        self._commit()

    def take(self, page: bytes, *, vouched: bool = False) -> list[bytes]:
        """Add, save and announce a page (a batch) of another peer's statements, and return their
        names.

        If `vouched` is true, statements are accepted even if their signer's membership has expired.
        A new member needs this to learn old statements. A pull sets `vouched` only if the sending
        peer is allowed to invite members. Errors are logged and not raised.
        """
        old_digest = self.roster.digest
        names = []
        try:
            names = self.roster.take(page, self.wall_s(), vouched=vouched)
            if self.roster.digest != old_digest:
                self._commit()
        except codec.CodecError as error:
            log.debug("malformed roster statements were dropped: %s", error)
        except OSError as error:
            log.warning(
                "the roster of members can't be saved: %s. To check the disk: grid doctor", error
            )
        return names

    def _commit(self) -> None:
        try:
            write_file(self.path, self.roster.dump())
        # The change is announced even if saving fails, because a full disk must not keep a
        # revocation from taking effect.
        finally:
            self.changed()
            for peer in self.mesh.connected():
                self.tell(peer)

    # ---- sending ----

    def tell(self, peer: PeerId) -> None:
        """Send this peer's digest to a connected peer, in the background."""
        if self.roster.digest and peer not in self._sending:
            self._sending.add(peer)
            self.nursery.start_soon(self._send_digest, peer)

    async def _send_digest(self, peer: PeerId) -> None:
        try:
            # `hello` returns the peer's handshake message, or None once it is disconnected.
            while self.mesh.hello(peer) is not None:
                if self.mesh.post(peer, encode(RosterDigest(self.roster.digest))):
                    return
                await trio.sleep(PAUSE_S)
        finally:
            self._sending.remove(peer)

    def answer(self, peer: PeerId, message: RosterWanted) -> RosterPage:
        """Return the next page of the statements that a peer lacks."""
        return RosterPage(self.roster.page(set(message.held)))

    async def spread(self) -> int:
        """Wait briefly for all connected peers to have this peer's roster. Return how many do."""

        def agreeing() -> list[bool]:
            return [
                self._peer_digests.get(peer) == self.roster.digest for peer in self.mesh.connected()
            ]

        with trio.move_on_after(SPREAD_S):
            while not all(agreeing()):
                await self._heard.park()
        return sum(agreeing())

    # ---- pulling ----

    def heard(self, peer: PeerId, message: RosterDigest) -> None:
        """Record a peer's digest, and start pulling from that peer if its roster differs."""
        self._peer_digests[peer] = message.digest
        self._heard.unpark_all()
        if peer not in self._pulling:
            self._pulling.add(peer)
            self.nursery.start_soon(self._follow, peer)

    def down(self, peer: PeerId) -> None:
        """Forget a peer whose connection has ended."""
        self._peer_digests.pop(peer, None)
        self._heard.unpark_all()

    async def catch_up(self) -> None:
        """Pull from this peer's neighbours, which may have statements that they haven't announced
        yet.

        A neighbour is a peer with which this peer keeps a permanent connection.
        """
        await for_each(self._pull, self.mesh.neighbours(), CATCH_UP_S)

    async def _follow(self, peer: PeerId) -> None:
        """Pull from a peer until this peer has fetched that peer's latest roster, or the connection
        ends.
        """
        # The digests can still differ after a complete pull, for example if we have more
        # statements. The same digest is therefore not pulled twice in a row.
        pulled_digest = None
        try:
            while (peer_digest := self._peer_digests.get(peer)) not in (
                None,
                pulled_digest,
                self.roster.digest,
            ):
                pulled_digest = peer_digest if await self._pull(peer) else None
                await trio.sleep(PAUSE_S if pulled_digest else RETRY_S)
        finally:
            self._pulling.remove(peer)

    async def _pull(self, peer: PeerId) -> bool:
        """Fetch the statements that `peer` has and this peer lacks. Return False if it didn't
        answer.
        """
        rejected_names: list[bytes] = []
        while len(rejected_names) < REFUSED_MAX and (hello := self.mesh.hello(peer)) is not None:
            # Rejected statements are listed as if we had them, so that they aren't sent again.
            wanted = RosterWanted((*rejected_names, *self.roster.statements)[:NAMES_MAX])
            answer = await try_request(self.mesh, peer, wanted, ASK_S, RosterPage)
            if answer is None:
                return False
            # The last certificate in the hello's chain is the peer's own.
            names = self.take(answer.statements, vouched=bool(hello.chain[-1].roles & Role.INVITE))
            # `overruled` finds the revocations in the page that we reject because we regard their
            # signers as revoked. It returns those signers.
            if names and (revoked_admins := self.roster.overruled(answer.statements)):
                self.disagrees(peer, revoked_admins[0])
            if not names or len(answer.statements) < PAGE_BYTES:
                break
            rejected_names += [name for name in names if name not in self.roster.statements]
            await trio.sleep(PAUSE_S)
        return True
