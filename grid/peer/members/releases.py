"""Finds out which release of peergrid each machine runs, and which machines should be updated.

`grid status`, `grid explain` and `grid doctor` show the result. There are three sources:

- A connected machine has sent its version and its optional features in its hello, the first message
  of a connection.
- Any member can be asked over the DHT (distributed hash table) for its row of `grid status`, which
  includes its version.
- A connection to a machine with another protocol version fails, and the failure includes that
  version's number.

One old release needs special treatment. The early 0.1.0 uses protocol 1, so
we can't connect to it, but it still exchanges DHT messages with us. Its rows of `grid status` have
eight fields, and it shows a machine as "silent" if the machine's row has any other number of
fields. This peer therefore answers that release with a row of eight fields. The row's state field
asks that machine's user to update. There is no other way to show that user a message.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import trio

import grid
from dht.core.callbacks import NameOf
from dht.core.identity import PeerId, short_id
from dht.core.messages import Count
from dht.node import Contact, Node, Unanswered
from grid.ipc import release
from grid.ipc.answers.machines import Machine, SlotUse, Update
from grid.peer.asking import for_each
from grid.peer.members.profile import Profile, read_info
from grid.protocol import codec, features
from grid.protocol.codec import CodecError
from grid.protocol.updates import FEATURES_MAX, HINT, WORD_CHARS_MAX, Release, updates
from grid.transport.limits import PROTOCOL_VERSION

if TYPE_CHECKING:
    from dht.supervision import Supervisor
    from grid.peer.members.presence import Presence
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh

INCOMPATIBLE: Final = "incompatible"
"""The state in `grid status` of a running machine whose protocol version differs from ours."""
FIRST_PROTOCOL: Final = 1
ASK_S: Final = 1.0
"""The time that an unconnected machine has to tell its version. It is short, as a user waits."""
ASKED_MAX: Final = 1_000
"""The most machines that are asked for their versions. `grid status` lists no more than this."""
REPORT_AGAIN_S: Final = 3600.0
"""The shortest time between two log messages about the same incompatible machine."""
MEMBERS_REPORTED_MAX: Final = 256
CALLERS_REPORTED_MAX: Final = 8
"""Incoming connections with an incompatible protocol are logged by address. At most this many
addresses are logged within `REPORT_AGAIN_S`. The limit is low because anyone can open such a
connection, and could otherwise flood the log.
"""


def read_any_info(info: bytes, peer: bytes = b"") -> Machine:
    """Decode a machine's row of `grid status`, in our format or in that of the early 0.1.0.

    Raises CodecError if it has neither format.
    """
    try:
        return read_info(info, peer)
    except CodecError:
        fields = codec.decode(
            info, tuple[str, bytes, Count, Count, tuple[bytes, ...], str, str, str]
        )
        name, owner, _, _, _, version, _, user = fields
        # `UNNUMBERED` is "0.1.0". A sender of another version has used the old format only because
        # it mistook our machine for the early 0.1.0. Its row must not be marked as incompatible.
        if version != release.UNNUMBERED:
            raise
        return Machine(
            peer.hex(),
            name,
            owner=owner.hex(),
            owner_name=user,
            state=INCOMPATIBLE,
            version=version,
            protocol=FIRST_PROTOCOL,
        )


@dataclass
class Releases:
    """The releases of the grid's machines, as this peer sees them."""

    node: Node
    mesh: Mesh
    profile: Profile
    presence: Presence
    name: NameOf
    supervisor: Supervisor
    _members_reported: dict[PeerId, float] = field(default_factory=dict)
    """The time, on trio's clock, at which each incompatible member was last logged."""
    _callers_reported: dict[str, float] = field(default_factory=dict)
    """The time at which an incompatible connection from each address was last logged."""

    def declare(self, wiring: Wiring) -> None:
        """Register the callbacks for failed handshakes, and for answering the early 0.1.0."""
        self.mesh.on_incompatible = self._dial_failed
        self.mesh.on_incompatible_caller = self._call_failed
        self.node.info_for = self._info_for

    # ---- commands ----

    def annotate(self, own: Machine, rows: dict[PeerId, Machine]) -> list[Update]:
        """Fill in `features`, `protocol` and `update` in the rows of `grid status`.

        `own` is this machine's row. Return the machines that should be updated.
        """
        for peer, protocol in self.mesh.incompatible().items():
            row = rows.setdefault(peer, Machine(peer.hex(), ""))
            row.state, row.protocol, row.slots = INCOMPATIBLE, protocol, SlotUse()
            if row.name in ("", short_id(peer)):
                row.name = self.name(peer)
        own.features = list(features.SUPPORTED)
        own.protocol = PROTOCOL_VERSION
        for peer, row in rows.items():
            if hello := self.mesh.hello(peer):
                row.features = [name[:WORD_CHARS_MAX] for name in hello.features[:FEATURES_MAX]]
                row.protocol, row.version = PROTOCOL_VERSION, row.version or hello.version
            elif row.version == release.UNNUMBERED:
                row.features = []
        running = [_release(row) for row in rows.values() if row.state != "gone"]
        outdated = updates(_release(own), running)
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
                rows[contact.id] = read_any_info(
                    await self.node.ask_info(contact, ASK_S), contact.id
                )

        contacts = self.node.contacts()[:ASKED_MAX]
        has_row = {*rows, self.mesh.id}
        await for_each(ask, [each for each in contacts if each.id not in has_row])
        return self.annotate(
            Machine(self.mesh.id.hex(), self.profile.name, version=grid.__version__), rows
        )

    # ---- machines that can't talk to this one ----

    def _dial_failed(self, peer: PeerId, protocol: int) -> None:
        if _is_due(self._members_reported, peer, MEMBERS_REPORTED_MAX):
            self.supervisor.start_soon(self._report_member, peer, protocol)

    async def _report_member(self, peer: PeerId, protocol: int) -> None:
        for contact in [contact for contact in self.node.contacts() if contact.id == peer]:
            with suppress(OSError, Unanswered, CodecError):
                self.presence.met(
                    peer, read_any_info(await self.node.ask_info(contact, ASK_S)).name
                )
        self.presence.tell(_cannot_talk(self.name(peer), protocol))

    def _call_failed(self, host: str, protocol: int) -> None:
        """Log an incoming connection that uses another protocol version.

        The handshake fails before the caller sends its name, so only its address is known. It may
        be a machine that is trying to join.
        """
        if not _is_due(self._callers_reported, host, CALLERS_REPORTED_MAX):
            return
        # If the address may belong to a member, log nothing. This peer's own attempt to connect to
        # that member will fail too, and `_report_member` then logs the member's name.
        if not any(
            contact.ip == host and self.mesh.hello(contact.id) is None
            for contact in self.node.contacts()
        ):
            self.presence.tell(_cannot_talk(f"a machine at {host}", protocol))

    def _info_for(self, peer: PeerId) -> bytes | None:
        """Return this machine's row in the old format if `peer` runs the early 0.1.0, else None."""
        if self.mesh.incompatible().get(peer) != FIRST_PROTOCOL:
            return None
        own_row = read_info(self.profile.info())
        # The old peer shows this text as our state, so "this machine" means the old one.
        state = "runs a newer release: update peergrid on this machine to talk to it"
        return codec.encode(
            (
                own_row.name,
                bytes.fromhex(own_row.owner),
                0,
                0,
                (),
                own_row.version,
                state,
                own_row.owner_name,
            )
        )


def _release(row: Machine) -> Release:
    version = row.version[:WORD_CHARS_MAX]
    feature_names = row.features
    name = row.name[:WORD_CHARS_MAX] or row.id[:8]
    protocol = PROTOCOL_VERSION if row.protocol is None else row.protocol
    return Release(
        row.id,
        name,
        version,
        release.order(version),
        protocol,
        None if feature_names is None else tuple(feature_names),
    )


def _cannot_talk(who: str, protocol: int) -> str:
    age, hint = (
        ("an older", HINT)
        if protocol < PROTOCOL_VERSION
        else ("a newer", HINT.replace("there", "here"))
    )
    versions = f"protocol {protocol}, and this machine has {PROTOCOL_VERSION}"
    return f"{who} runs {age} peergrid ({versions}), so they can't talk. To fix that, {hint}"


def _is_due(reported: dict[Any, float], key: Any, count_max: int) -> bool:
    """Return whether `key` may be logged now. If so, record the current time in `reported`."""
    now_s = trio.current_time()
    for expired_key in [each for each, at_s in reported.items() if now_s - at_s >= REPORT_AGAIN_S]:
        del reported[expired_key]
    if key in reported or len(reported) >= count_max:
        return False
    reported[key] = now_s
    return True
