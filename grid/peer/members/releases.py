"""Finds out which release of peergrid each machine runs, and which machines should be updated.

`grid status`, `grid explain` and `grid doctor` show the result. There are three sources:

- A connected machine has sent its version in its hello, the first message of a connection.
- A machine with an incompatible release has shown its version in a handshake that was then refused.
- Any member can be asked over the DHT (distributed hash table) for its row of `grid status`, which
  includes its version. The DHT is shared by all releases, so both sides of a gap see each other.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

import grid
from dht.core.bounded import BoundedTable
from dht.core.callbacks import NameOf
from dht.core.identity import PeerId, short_id
from dht.node import Contact, Node, Unanswered
from grid.ipc import release
from grid.ipc.answers.machines import Machine, SlotUse, Update
from grid.peer.asking import for_each
from grid.peer.members.profile import Profile, read_info
from grid.protocol.codec import CodecError
from grid.protocol.updates import updates
from grid.transport.limits import PROTOCOL_VERSION

if TYPE_CHECKING:
    from dht.supervision import Supervisor
    from grid.peer.members.presence import Presence
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

INCOMPATIBLE: Final = "incompatible"
"""The state in `grid status` of a running machine whose release doesn't talk to ours."""
ASK_S: Final = 1.0
"""The time that an unconnected machine has to tell its version. It is short, as a user waits."""
ASKED_MAX: Final = 1_000
"""The most machines that are asked for their versions. `grid status` lists no more than this."""
REPORT_AGAIN_S: Final = 3600.0
"""The shortest time between two log messages about the same incompatible machine."""
MEMBERS_REPORTED_MAX: Final = 256


@dataclass
class Releases:
    """The releases of the grid's machines, as this peer sees them."""

    node: Node
    mesh: Mesh
    profile: Profile
    presence: Presence
    name: NameOf
    supervisor: Supervisor
    _reported_s: BoundedTable[PeerId, float] = field(
        default_factory=lambda: BoundedTable(MEMBERS_REPORTED_MAX)
    )
    """The time, on trio's clock, at which each incompatible member was last logged."""

    def declare(self, wiring: Wiring) -> None:
        """Register the callback for handshakes that fail because of a release."""
        self.mesh.on_incompatible = self._refused

    # ---- commands ----

    def annotate(self, own: Machine, rows: dict[PeerId, Machine]) -> list[Update]:
        """Fill in what the rows of `grid status` say about releases.

        `own` is this machine's row. Return the machines that should be updated.
        """
        refused = self.mesh.incompatible()
        for peer, version in refused.items():
            row = rows.setdefault(peer, Machine(peer.hex(), ""))
            row.version = row.version or version
            if row.name in ("", short_id(peer)):
                row.name = self.name(peer)
        own.protocol = PROTOCOL_VERSION
        running = {peer: row for peer, row in rows.items() if row.state != "gone"}
        for peer, row in running.items():
            if hello := self.mesh.hello(peer):
                row.protocol, row.version = PROTOCOL_VERSION, hello.version
            elif not release.can_talk(own.version, row.version) and (
                row.version or peer in refused
            ):
                row.state, row.slots = INCOMPATIBLE, SlotUse()
        outdated = updates(own, running.values())
        reasons = {each.id: each.reason for each in outdated}
        for row in (own, *rows.values()):
            row.update = reasons.get(row.id, "")
        return outdated

    async def outdated(self) -> list[Update]:
        """Return the machines that need an update. Unconnected ones are asked for their version."""
        rows = {
            peer: Machine(peer.hex(), hello.name)
            for peer in self.mesh.connected()
            if (hello := self.mesh.hello(peer))
        }

        async def ask(contact: Contact) -> None:
            with suppress(OSError, Unanswered, CodecError):
                rows[contact.id] = read_info(await self.node.ask_info(contact, ASK_S), contact.id)

        contacts = self.node.contacts()[:ASKED_MAX]
        has_row = {*rows, self.mesh.id}
        await for_each(ask, [each for each in contacts if each.id not in has_row])
        return self.annotate(
            Machine(self.mesh.id.hex(), self.profile.name, version=grid.__version__), rows
        )

    # ---- machines that can't talk to this one ----

    def _refused(self, peer: PeerId, version: str) -> None:
        now_s = trio.current_time()
        if peer not in self._reported_s or now_s - self._reported_s[peer] >= REPORT_AGAIN_S:
            self._reported_s.renew(peer, now_s)
            self.supervisor.start_soon(self._report, peer, version)

    async def _report(self, peer: PeerId, version: str) -> None:
        """Tell the user of an incompatible member, after asking it for its name."""
        with suppress(OSError, Unanswered, CodecError):
            if contact := await self.node.locate(peer):
                self.presence.met(peer, read_info(await self.node.ask_info(contact, ASK_S)).name)
        name = self.name(peer)
        if version and release.order(version) < release.order(grid.__version__):
            remedy = f"type: {release.upgrade_command([name])}"
        else:
            remedy = release.UPGRADE_HINT
        self.presence.tell(
            f"{name} runs an incompatible release of peergrid. To fix that, {remedy}"
        )
