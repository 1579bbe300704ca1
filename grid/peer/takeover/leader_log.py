"""Writes to a job's log, and passes its leadership on, without needing a running script.

While a script runs, its events go through the scheduler's recorder. A leader that waits, or has yet
to start the script, has none. A *note* is a key and a value in the log.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dht.core.identity import PeerId
from grid.peer.takeover.detach_wait import DURABLE_S
from grid.protocol import remarks
from grid.protocol.errors import NotLeadingError
from grid.replication.state.events import JobEvent, Noted, Told

if TYPE_CHECKING:
    from grid.replication.replica import Replica
    from grid.storage.copies import CopyManager

STARTABLE: Final = "startable"
"""The key of a note in the log, whose value is `YES` once a machine was able to start the job."""
YES: Final = b"yes"
NO: Final = b""


def note_startable(replica: Replica) -> None:
    """Record in the log, if this peer leads it, that some machine can start the job."""
    if replica.job_state.notes.get(STARTABLE) != YES:
        with suppress(NotLeadingError):
            # Nobody waits for a `patient` event, so it may be batched with later ones.
            replica.propose([Noted(STARTABLE, YES)], patient=True)


@dataclass(frozen=True)
class LeaderLog:
    """A job's log during the epoch (Raft term) in which this peer leads it."""

    replica: Replica
    copies: CopyManager
    epoch: int

    async def commit(self, events: Sequence[JobEvent]) -> None:
        """Wait until `events` are committed. If the leadership ends first, the run is abandoned."""
        with suppress(NotLeadingError):
            await self.replica.committed(self.replica.propose(events))

    def propose(self, events: Sequence[JobEvent], *, patient: bool = False) -> None:
        """Append events without waiting for their commit, unless the leadership has ended."""
        with suppress(NotLeadingError):
            self.replica.propose(events, patient=patient)

    def notice(self, key: str, lines: Iterable[str]) -> list[JobEvent]:
        """Return the event that adds lines to the job's stderr while no script runs.

        There is none if the log already has a notice with this `key`.
        """
        state = self.replica.job_state
        data = "".join(f"grid: {line}\n" for line in lines).encode(errors="backslashreplace")
        if not data or key in state.told:
            return []
        return [Told(key, state.output_length[2], b"\n" + data if state.is_mid_line else data)]

    def remark(self, code: str, text: str) -> list[JobEvent]:
        """Return the event that gives a remark this text, or none if the log has that already."""
        key, value = remarks.key(code), text.encode(errors="backslashreplace")
        return [] if self.replica.job_state.notes.get(key, b"") == value else [Noted(key, value)]

    async def await_copies(self) -> None:
        """On the job's first leader, wait until other replicas have the job's files.

        `grid submit -d` waits for those copies too, and only this leader learns of them.
        """
        if self.epoch == 1 and not self.replica.branch.name:
            blobs = dict(self.replica.info.blobs)
            voters = self.replica.voters
            await self.copies.durable(blobs, self.copies.willing(voters, blobs), DURABLE_S)

    async def hand_over(self, voters: list[PeerId]) -> None:
        """Resign in favour of those `voters` that have the whole log. There may be none.

        Voters are the members of the job's Raft group that can be elected.
        """
        replica = self.replica
        raft = self.replica.raft
        await self.await_copies()
        caught_up_peers = {
            node.peer
            for node, progress in raft.progress.items()
            if progress.match == raft.log.last_index
        }
        if successors := [peer for peer in voters if peer in caught_up_peers]:
            replica.resign(successors)
