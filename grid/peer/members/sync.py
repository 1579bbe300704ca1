"""Keeps the roster the same on all peers, and on this one's disk.

A peer tells its roster's digest when a connection begins and whenever it changes. Who has another
one asks for what it lacks. Each peer is asked by a task of its own, so a slow or hostile one holds
back nobody else's news. What is signed here is on the disk before anybody hears of it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from dht.core import codec
from dht.core.identity import PeerId
from dht.core.membership import Role
from dht.core.roster import PAGE_BYTES, Roster
from dht.core.statements import Statement
from dht.supervision import Nursery
from grid.protocol.codec import CodecError
from grid.protocol.messages import RosterDigest, RosterPage, RosterWanted, decode, encode
from grid.storage.disk import write_file
from grid.transport.errors import TransportError

if TYPE_CHECKING:
    from grid.transport.mesh import Mesh

ASK_S: Final = 10.0
PAUSE_S: Final = 0.25
"""Between two questions to one peer: it can't keep this one busy checking signatures."""
RETRY_S: Final = 2.0
REFUSED_MAX: Final = 8_192
"""Statements of one peer that are passed over before it is asked no further."""
NAMES_MAX: Final = 56_000
"""Of statements, in one question: what fits into a message."""
CATCH_UP_S: Final = 1.0
"""For neighbours to tell their latest before something is decided here; a person waits."""
SPREAD_S: Final = 3.0
"""For connected peers to confirm what was signed here; a person waits."""
log = logging.getLogger(__name__)


@dataclass
class RosterSync:
    """The roster of a running peer."""

    roster: Roster
    path: Path
    mesh: Mesh
    nursery: Nursery
    wall_s: Callable[[], float]
    changed: Callable[[], None]
    disagrees: Callable[[PeerId, bytes], None]
    """Is given a peer, and the key of a revoked admin that it has believed."""
    _theirs: dict[PeerId, bytes] = field(default_factory=dict, init=False)
    """The digests of connected peers."""
    _pulling: set[PeerId] = field(default_factory=set, init=False)
    _untold: set[PeerId] = field(default_factory=set, init=False)
    _heard: trio.lowlevel.ParkingLot = field(default_factory=trio.lowlevel.ParkingLot, init=False)

    def add(self, statement: Statement) -> None:
        """Take, save and spread a statement made here. Raises MembershipError, OSError."""
        self.roster.add(statement, self.wall_s())
        self._commit()

    def take(self, page: bytes, *, vouched: bool = False) -> list[bytes]:
        """Take, save and spread another peer's statements; return their names."""
        before, names = self.roster.digest, []
        try:
            names = self.roster.take(page, self.wall_s(), vouched=vouched)
            if self.roster.digest != before:
                self._commit()
        except codec.CodecError as error:
            log.debug("news of members was dropped: %s", error)
        except OSError as error:
            log.warning("news of members can't be saved: %s", error)
        return names

    def _commit(self) -> None:
        try:
            write_file(self.path, self.roster.dump())
        finally:  # a full disk must not keep a revocation from taking effect
            self.changed()
            for peer in self.mesh.connected():
                self.tell(peer)

    # ---- telling ----

    def tell(self, peer: PeerId) -> None:
        """Have a connected peer compare its roster with this one."""
        if self.roster.digest and peer not in self._untold:
            self._untold.add(peer)
            self.nursery.start_soon(self._tell, peer)

    async def _tell(self, peer: PeerId) -> None:
        try:
            while self.mesh.hello(peer) is not None:
                if self.mesh.post(peer, encode(RosterDigest(self.roster.digest))):
                    return
                await trio.sleep(PAUSE_S)
        finally:
            self._untold.remove(peer)

    def answer(self, peer: PeerId, message: RosterWanted) -> RosterPage:
        """Return the next statements that a peer lacks."""
        return RosterPage(self.roster.page(set(message.held)))

    async def spread(self) -> int:
        """Wait until the connected peers hold what this one does; return how many do."""

        def agreeing() -> list[bool]:
            return [self._theirs.get(peer) == self.roster.digest for peer in self.mesh.connected()]

        with trio.move_on_after(SPREAD_S):
            while not all(agreeing()):
                await self._heard.park()
        return sum(agreeing())

    # ---- asking ----

    def heard(self, peer: PeerId, message: RosterDigest) -> None:
        """Note a peer's digest, and fetch what is new."""
        self._theirs[peer] = message.digest
        self._heard.unpark_all()
        if peer not in self._pulling:
            self._pulling.add(peer)
            self.nursery.start_soon(self._follow, peer)

    def down(self, peer: PeerId) -> None:
        """Forget a peer whose connection has ended."""
        self._theirs.pop(peer, None)
        self._heard.unpark_all()

    async def catch_up(self) -> None:
        """Fetch what the neighbours know and may not have told yet."""
        with trio.move_on_after(CATCH_UP_S):
            async with trio.open_nursery() as nursery:
                for peer in self.mesh.neighbours():
                    nursery.start_soon(self._pull, peer)

    async def _follow(self, peer: PeerId) -> None:
        pulled = None
        try:
            while (theirs := self._theirs.get(peer)) not in (None, pulled, self.roster.digest):
                pulled = theirs if await self._pull(peer) else None
                await trio.sleep(PAUSE_S if pulled else RETRY_S)
        finally:
            self._pulling.remove(peer)

    async def _pull(self, peer: PeerId) -> bool:
        """Fetch all that a peer has and this one lacks. Return False if it didn't answer."""
        refused: list[bytes] = []
        while len(refused) < REFUSED_MAX and (hello := self.mesh.hello(peer)) is not None:
            wanted = RosterWanted((*refused, *self.roster.statements)[:NAMES_MAX])
            try:
                answer = decode(await self.mesh.request(peer, encode(wanted), ASK_S))
            except (TransportError, CodecError, trio.TooSlowError):
                return False
            if not isinstance(answer, RosterPage):
                return False
            names = self.take(answer.statements, vouched=bool(hello.chain[-1].roles & Role.INVITE))
            if names and (admins := self.roster.overruled(answer.statements)):
                self.disagrees(peer, admins[0])
            if not names or len(answer.statements) < PAGE_BYTES:
                break
            refused += [name for name in names if name not in self.roster.statements]
            await trio.sleep(PAUSE_S)
        return True
