"""The events that a running peer reports to the user who started it.

An event is a dictionary whose key "event" has the value "ready", "invite" or "news".
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import trio

from dht.node import Node
from grid.ipc.answers.status import Ready
from grid.ipc.control_client import ControlError, plain
from grid.peer.home import JoinOptions
from grid.peer.members.admission import Admission
from grid.peer.members.membership import ALONE_NOTE, COMPANY_S
from grid.peer.members.profile import Profile
from grid.peer.metrics_option import metrics_note
from grid.peer.network.listening import port_note
from grid.peer.network.solitude import Solitude
from grid.protocol import limits

BOOTSTRAP_S: Final = 3.0
"""The time to wait for the first answer from another peer. Thanks to this wait, a peer has normally
found its grid before it reports that it is ready.
"""
LOOK_S: Final = 0.1
"""The interval between looks for a first contact, for a peer that waits to be dialled."""
Report: TypeAlias = Callable[[dict[str, Any]], None]
log = logging.getLogger(__name__)


@dataclass
class Reports:
    """Builds the events, and passes each to `report`."""

    report: Report
    options: JoinOptions

    def news(self, text: str) -> None:
        """Report a line about the grid's machines or jobs."""
        self.report({"event": "news", "text": text})

    async def ready(
        self, profile: Profile, node: Node, solitude: Solitude, admission: Admission
    ) -> None:
        """Report that the peer is ready, with an invite if it may invite other machines."""
        with trio.move_on_after(BOOTSTRAP_S):
            await node.ready.wait()
        notes = [port_note(self.options, profile.listening[1]), metrics_note(profile.metrics)]
        if reason := profile.slots.rests_because:
            notes.append(f"This machine runs no tasks at the moment: {reason}")
        if self.options.wait:
            until_s = trio.current_time() + COMPANY_S
            while not node.contacts():
                if trio.current_time() > until_s:
                    notes.append(ALONE_NOTE)
                    break
                await trio.sleep(LOOK_S)
        alone = await solitude.why_at_start()
        invite = ""
        with trio.move_on_after(limits.CONTROL_TIMEOUT_S):
            invite = await _new_invite(admission)
        ready = Ready(
            event="ready",
            grid=profile.membership.grid.hex(),
            peer=profile.membership.identity.id.hex(),
            address=profile.address,
            metrics=profile.metrics,
            invite=invite,
            warning=profile.trust.warning,
            alone=alone,
            note="\n".join(filter(None, notes)),
        )
        self.report({"schema": 1, **plain(ready)})

    async def next_invite(self, admission: Admission) -> None:
        """Report a new invite in place of a used one, if a user is watching the peer's output."""
        if self.options.next_invite and (invite := await _new_invite(admission)):
            self.report({"event": "invite", "invite": invite})


async def _new_invite(admission: Admission) -> str:
    try:
        return await admission.invite("member", 1, 86_400, False)
    except ControlError as error:
        log.debug("no invite could be created: %s", error)
        return ""
