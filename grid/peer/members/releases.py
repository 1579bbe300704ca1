"""Finds out which release each other machine runs, for `grid status`, `explain` and `doctor`.

There are three sources:

- The hello of a connected machine has its version and its features.
- Any member answers the DHT's question for its line of `grid status`, which has its version.
- A machine that speaks another version of the protocol fails our dial with that version's number.

Release 19180a6 speaks protocol 1, so no connection to it can be made, but its DHT still talks to
ours. Its line of `grid status` has eight fields, and it shows a machine as "silent" unless that
machine answers with exactly eight. We therefore answer it in its own format, with a state that
tells its user to update. That is the only text of ours that it ever shows.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import trio

import grid
from dht.core.identity import PeerId, peer_id
from dht.core.messages import Count
from dht.node import Contact, Unanswered
from grid.ipc import release
from grid.peer.members.profile import read_info, row
from grid.protocol import codec, features
from grid.protocol.codec import CodecError
from grid.protocol.updates import FEATURES_MAX, HINT, WORD_CHARS_MAX, Release, updates
from grid.transport.limits import PROTOCOL_VERSION

if TYPE_CHECKING:
    from dht.node import Node
    from dht.supervision import Overseer
    from grid.peer.control import Call, Handler
    from grid.peer.members.directory import Directory
    from grid.peer.members.presence import Presence
    from grid.peer.members.profile import Profile
    from grid.transport.mesh import Mesh

INCOMPATIBLE: Final = "incompatible"
"""The state, in `grid status`, of a machine that runs but can't talk to this one."""
FIRST_PROTOCOL: Final = 1
ASK_S: Final = 1.0
"""Machines that are not connected get this long to say which version they run, as a person is
waiting.
"""
ASKED_MAX: Final = 1_000
"""At most this many machines are asked, which is as many as `grid status` lists."""
TOLD_AGAIN_S: Final = 3600.0
"""The log names a machine that can't talk to this one at most this often."""
MEMBERS_TOLD_MAX: Final = 256
CALLERS_TOLD_MAX: Final = 8
"""Addresses logged in that time. Anybody can call with another version, so strangers get few."""


def read_any_info(info: bytes) -> dict[str, Any]:
    """Return another machine's line of `grid status`, also if it runs 19180a6. Raises
    CodecError.
    """
    try:
        return read_info(info)
    except CodecError:
        fields = codec.decode(
            info, tuple[str, bytes, Count, Count, tuple[bytes, ...], str, str, str]
        )
        name, owner, _, _, _, version, _, user = fields
        # a later release that still takes this machine for 19180a6
        if version != release.UNNUMBERED:
            raise
        return row(name, owner, version=version, state=INCOMPATIBLE, user=user) | {
            "protocol": FIRST_PROTOCOL
        }


@dataclass
class Releases:
    """The releases of the grid's machines, as this peer sees them."""

    node: Node
    mesh: Mesh
    profile: Profile
    presence: Presence
    directory: Directory
    overseer: Overseer
    _members_told: dict[PeerId, float] = field(default_factory=dict)
    _callers_told: dict[str, float] = field(default_factory=dict)
    """These tables hold the time, by trio's clock, at which the log last named a machine or an
    address.
    """

    def start(self) -> None:
        """Begin to hear of failed handshakes, and to answer 19180a6 in its own format."""
        self.mesh.on_incompatible = self._dial_failed
        self.mesh.on_incompatible_caller = self._call_failed
        self.node.info_for = self._info_for

    # ---- commands ----

    def annotate(
        self, own: dict[str, Any], rows: dict[PeerId, dict[str, Any]]
    ) -> list[dict[str, Any]]:
        """Add "features", "protocol" and "update" to rows of `grid status`. Return who should
        update.
        """
        for peer, protocol in self.mesh.incompatible().items():
            found = rows.setdefault(peer, {"id": peer.hex(), "address": ""} | row(""))
            found |= {"state": INCOMPATIBLE, "protocol": protocol, "slots": {"total": 0, "busy": 0}}
            if found["name"] in ("", peer.hex()[:8]):
                found["name"] = self._name(peer)
        own |= {"features": list(features.SUPPORTED), "protocol": PROTOCOL_VERSION}
        for peer, found in rows.items():
            if hello := self.mesh.hello(peer):
                announced = [name[:WORD_CHARS_MAX] for name in hello.features[:FEATURES_MAX]]
                found |= {
                    "features": announced,
                    "protocol": PROTOCOL_VERSION,
                    "version": found["version"] or hello.version,
                }
            found.setdefault("features", [] if found["version"] == release.UNNUMBERED else None)
            found.setdefault("protocol", None)
        running = [_release(found) for found in rows.values() if found["state"] != "gone"]
        outdated = updates(_release(own), running)
        reasons = {each["id"]: each["reason"] for each in outdated}
        for found in (own, *rows.values()):
            found["update"] = reasons.get(found["id"], "")
        return outdated

    async def outdated(self) -> list[dict[str, Any]]:
        """Return the machines that should be updated. Only those without a connection are asked."""
        hellos = {peer: hello for peer in self.mesh.connected() if (hello := self.mesh.hello(peer))}
        rows = {peer: {"id": peer.hex()} | row(hello.name) for peer, hello in hellos.items()}

        async def ask(contact: Contact) -> None:
            with suppress(OSError, Unanswered, CodecError):
                rows[contact.id] = {"id": contact.id.hex()} | read_any_info(
                    await self.node.ask_info(contact, ASK_S)
                )

        async with trio.open_nursery() as nursery:
            for contact in self.node.contacts()[:ASKED_MAX]:
                if contact.id not in hellos and contact.id != self.mesh.id:
                    nursery.start_soon(ask, contact)
        return self.annotate(
            {"id": self.mesh.id.hex()} | row(self.profile.name, version=grid.__version__), rows
        )

    def with_updates(self, handler: Handler) -> Handler:
        """Return a command that adds the key "updates" to this command's answer."""

        async def command(call: Call) -> Any:
            return {**await handler(call), "updates": await self.outdated()}

        return command

    # ---- machines that can't talk to this one ----

    def _name(self, peer: PeerId) -> str:
        """Return a machine's name, from the roster or an earlier meeting if it hasn't said it
        lately.
        """
        if (name := self.presence.name(peer)) != peer.hex()[:8]:
            return name
        return next(
            (
                each.name
                for key, each in self.directory.machines().items()
                if peer_id(key) == peer and each.name
            ),
            name,
        )

    def _dial_failed(self, peer: PeerId, protocol: int) -> None:
        if _is_due(self._members_told, peer, MEMBERS_TOLD_MAX):
            self.overseer.start_soon(self._tell_of_member, peer, protocol)

    async def _tell_of_member(self, peer: PeerId, protocol: int) -> None:
        for contact in [contact for contact in self.node.contacts() if contact.id == peer]:
            with suppress(OSError, Unanswered, CodecError):
                self.presence.met(
                    peer, read_any_info(await self.node.ask_info(contact, ASK_S))["name"]
                )
        self.presence.tell(_cannot_talk(self._name(peer), protocol))

    def _call_failed(self, host: str, protocol: int) -> None:
        """Log a caller of another protocol version. It may be joining, and it gets no chance to say
        its name.
        """
        if not _is_due(self._callers_told, host, CALLERS_TOLD_MAX):
            return
        # If it may be a member, our own dial finds out which one.
        if not any(
            contact.ip == host and self.mesh.hello(contact.id) is None
            for contact in self.node.contacts()
        ):
            self.presence.tell(_cannot_talk(f"a machine at {host}", protocol))

    def _info_for(self, peer: PeerId) -> bytes | None:
        """Return this machine's line of `grid status` for a machine that runs 19180a6, else
        None.
        """
        if self.mesh.incompatible().get(peer) != FIRST_PROTOCOL:
            return None
        own = read_info(self.profile.info())
        state = "newer: update peergrid on this machine to talk to it"
        return codec.encode(
            (
                own["name"],
                bytes.fromhex(own["owner"]),
                0,
                0,
                (),
                own["version"],
                state,
                own["owner_name"],
            )
        )


def update_checks(outdated: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the lines of `grid doctor`. They are notes: an older machine is no fault of this
    one.
    """
    return [
        {"name": "update", "ok": None, "text": each["text"], "hint": each["hint"]}
        for each in outdated
    ]


def _release(found: Mapping[str, Any]) -> Release:
    version, announced = found["version"][:WORD_CHARS_MAX], found["features"]
    name = found["name"][:WORD_CHARS_MAX] or found["id"][:8]
    protocol = PROTOCOL_VERSION if found["protocol"] is None else found["protocol"]
    return Release(
        found["id"],
        name,
        version,
        release.order(version),
        protocol,
        None if announced is None else tuple(announced),
    )


def _cannot_talk(who: str, protocol: int) -> str:
    age, hint = (
        ("an older", HINT)
        if protocol < PROTOCOL_VERSION
        else ("a newer", HINT.replace("there", "here"))
    )
    versions = f"protocol {protocol}, and this machine has {PROTOCOL_VERSION}"
    return f"{who} runs {age} peergrid ({versions}), so they can't talk. To mend that, {hint}"


def _is_due(told: dict[Any, float], key: Any, count_max: int) -> bool:
    """Return whether the log may name `key` now, and note it in the table `told` if so."""
    now_s = trio.current_time()
    for old in [each for each, at_s in told.items() if now_s - at_s >= TOLD_AGAIN_S]:
        del told[old]
    if key in told or len(told) >= count_max:
        return False
    told[key] = now_s
    return True
