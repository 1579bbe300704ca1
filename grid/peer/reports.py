"""The events that a running peer reports to the user who started it.

An event is a dictionary whose key "event" has one of these values:

- "ready" is sent once, when the peer has started. It describes the machine and its grid, and may
  have an invite, the word with which another machine can join.
- "invite" has a new invite, after the previous one has been used.
- "news" has a line about the grid's machines or jobs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import trio
from msgspec.structs import replace

from grid.ipc.answers.status import Ready
from grid.ipc.control_client import ControlError, plain
from grid.peer.control import Call
from grid.peer.home import ALWAYS, IF_ALONE, NEVER, JoinOptions
from grid.peer.members.members import Members
from grid.peer.members.membership import ALONE_NOTE, COMPANY_S
from grid.peer.metrics_option import metrics_note
from grid.peer.network.disconnection import Disconnection
from grid.peer.network.listening import port_note
from grid.protocol import limits

BOOTSTRAP_S: Final = 3.0
"""The time to wait for the first answer from another peer. Thanks to this wait, a peer has normally
found its grid before it reports that it is ready.
"""
LOOK_S: Final = 0.1
"""The interval between looks for a first contact, for a peer that waits to be dialled."""
MEMBERS_LISTED_MAX: Final = 100
"""The most names in the "ready" event, which must fit into `spawn.LINE_BYTES_MAX`."""
Report: TypeAlias = Callable[[dict[str, Any]], None]
log = logging.getLogger(__name__)


@dataclass
class Reports:
    """Builds the events, and passes each to `report`."""

    report: Report
    options: JoinOptions
    _ready: Ready = field(init=False)
    _members: Members = field(init=False)
    """`ready` sets `_ready` and `_members`. Other methods first check or await `_is_ready`."""
    _is_ready: trio.Event = field(default_factory=trio.Event)

    def news(self, text: str, is_loss: bool) -> None:
        """Report a line about the grid's machines or jobs."""
        self.report({"event": "news", "text": text, "is_loss": is_loss})

    async def ready(self, members: Members, disconnection: Disconnection) -> None:
        """Report that the peer is ready, with an invite if the options ask for one."""
        self._members, profile, node = members, members.profile, members.node
        with trio.move_on_after(BOOTSTRAP_S):
            await node.ready.wait()
        notes = [port_note(self.options, profile.listening[1]), metrics_note(profile.metrics)]
        if reason := profile.slots.rests_because:
            notes.append(f"This machine runs no tasks at the moment: {reason}")
        # This machine waits for a member to dial it. Give that member some time to do so.
        if self.options.wait:
            until_s = trio.current_time() + COMPANY_S
            while not node.contacts():
                if trio.current_time() > until_s:
                    notes.append(ALONE_NOTE)
                    break
                await trio.sleep(LOOK_S)
        why_alone = await disconnection.why_at_start()
        membership = profile.membership
        me = membership.identity.id
        roles = members.directory.roles()
        # `members.out` has the machines that were revoked.
        others = [peer for peer in roles if peer != me and peer not in members.out]
        self._ready = Ready(
            event="ready",
            grid=membership.grid.hex(),
            peer=me.hex(),
            name=profile.name,
            role=roles[me],
            owner_label=await members.own_owner(),
            members=sorted(map(members.presence.name, others))[:MEMBERS_LISTED_MAX],
            address=profile.address,
            metrics=profile.metrics,
            warning=profile.trust.warning,
            alone=why_alone,
            note="\n".join(filter(None, notes)),
        )
        self._ready.invite = await self._invite(self.options.invites)
        self.report({"schema": 1, **plain(self._ready)})
        self._is_ready.set()

    async def started(self, call: Call) -> Ready:
        """Wait until the peer is ready, and return that event to a command that has started it.

        The parameter "invites" has the meaning of `JoinOptions.invites`. Raises ControlError if the
        peer has had to restart with its earlier settings.
        """
        await self._is_ready.wait()
        if self.options.failed_change:
            code, message, hint = self.options.failed_change
            raise ControlError(code, f"{message}. The peer runs with its earlier settings", hint)
        return replace(self._ready, invite=await self._invite(call.params.get("invites", NEVER)))

    async def next_invite(self) -> None:
        """Report a new invite in place of a used one, if a user is watching the peer's output."""
        is_wanted = self.options.next_invite and self._is_ready.is_set() and self._ready.invite
        if is_wanted and (invite := await self._invite(IF_ALONE)):
            self.report({"event": "invite", "invite": invite})

    async def _invite(self, when: str) -> str:
        """Return a new invite, or "" if none is wanted or this machine may not invite.

        `when` is `ALWAYS`, `IF_ALONE` or `NEVER`. The invite can be used once, within a day.

        While the grid has no other member, the invited machine gets the same owner as this one,
        because people add their own machines first. Its role is member and not admin, so that a
        stolen laptop can't revoke the workstation.
        """
        is_alone = not self._ready.members
        if when == ALWAYS or (when == IF_ALONE and is_alone):
            try:
                with trio.move_on_after(limits.CONTROL_TIMEOUT_S):
                    return await self._members.admission.invite("member", 1, 86_400, is_alone)
            except ControlError as error:
                log.debug("no invite could be created: %s", error)
        return ""
