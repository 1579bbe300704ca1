"""Reaching the catalogue from any peer.

Rules: changes go to the leader, and again to the next one under the same id. Questions do, too; if
too few replicas answer to elect one, the longest log answers and says that it may be stale. A
catalogue that somebody has heard of is never taken for an empty one.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import trio
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.filesystem import witnesses
from grid.filesystem.events import Content, Operation, Outcome
from grid.filesystem.group import Group
from grid.filesystem.messages import Commit, Count, Found, List, Locate
from grid.filesystem.peers import NoAnswer, Peers
from grid.protocol.signed import Signed

WAIT_S: Final = 90.0
"""For a leader: enough for a branch, several times over."""
ELECTION_WAIT_S: Final = 10.0
"""For a majority that answers to elect one, before a question does without; and for any replica to
answer.
"""
RETRY_S: Final = 0.05
RETRY_S_MAX: Final = 0.5
"""Pauses grow, for each try is a survey of all peers."""
STALE_S: Final = 1.0
"""For so long a replica that answered without a leader is asked again, without a survey."""
AWAY: Final = "the machines that keep the names in grid:// don't answer: start one (lost for good? grid fsck --accept-loss)"


class CatalogueClient:
    """leader: the peer that was last heard to lead. grants: returns what shows that this peer works
    for a job.
    """

    def __init__(self, peers: Peers, group: Group) -> None:
        self.leader: PeerId | None = None
        self.grants: Callable[[bytes], tuple[Signed, ...]] = lambda job: ()
        self._peers = peers
        self._group = group
        self._stale: tuple[PeerId, float] | None = None

    async def commit(self, operation: Operation, job: bytes = b"") -> Outcome:
        """Return what came of an operation. Raises OSError; then it may count all the same."""
        outcome: Outcome | None = await self.ask(Commit(self._group.event(operation), job), Outcome)
        return outcome or Outcome(errno.ENOENT)

    async def holders(self, blob: bytes) -> list[PeerId]:
        """Return the peers that hold a file's content, those connected first; none if that can't be
        told.
        """
        with suppress(OSError):
            if (content := await self.ask(Locate(blob=blob), Content | None)) is not None:
                return sorted(
                    content.holders, key=lambda peer: self._peers.mesh.hello(peer) is None
                )
        return []

    async def ensure(self, anyway: bool = False) -> None:
        """Have the catalogue founded if there is none. Raises OSError."""
        with trio.move_on_after(WAIT_S):
            while anyway or await self.ask(List(), Any) is None:
                with suppress(NoAnswer):
                    await self._peers.ask(min(await self._peers.survey()), Found(anyway))
                    anyway = False
                await trio.sleep(RETRY_S)
            return
        raise OSError(errno.ETIMEDOUT, "no machine could begin grid://: see grid doctor")

    async def ask(self, request: Commit | List | Locate | Count, kind: Any) -> Any:
        """Return the catalogue's answer; None if this grid never had one. Raises OSError."""
        began_s, pause_s = trio.current_time(), 0.0
        while (waited_s := trio.current_time() - began_s) < WAIT_S:
            # what was written here is in the other history after a merge
            async with self._group.lock:
                replica = self._group.replica
            leader = (replica.standing.leader if replica is not None else None) or self.leader
            try:
                if leader is not None:
                    return await self._peers.ask(leader, request, kind)
                if (
                    self._stale
                    and trio.current_time() < self._stale[1]
                    and not isinstance(request, Commit)
                ):
                    return await self._peers.ask(self._stale[0], replace(request, stale=True), kind)
            except NoAnswer:
                self.leader = self._stale = None
                if isinstance(request, Commit) and not self._peers.may_submit(self._peers.me):
                    # they can be large, and are needed once
                    request = replace(request, grants=self.grants(request.job))
            await trio.sleep(pause_s)
            pause_s = min(pause_s + RETRY_S, RETRY_S_MAX)
            if not await self._search(patient=waited_s < ELECTION_WAIT_S):
                return None
        raise OSError(
            errno.ETIMEDOUT,
            "the machines that keep the names in grid:// did not agree in time: see grid status",
        )

    async def is_leader(self, peer: PeerId) -> bool:
        """Return whether a peer leads the catalogue, by more than its own word."""
        if peer != self.leader:
            await self._search(patient=True)
        return peer == self.leader

    async def _search(self, patient: bool) -> bool:
        """Find out whom to ask. Return False if nobody has heard of a catalogue. Raises OSError."""
        statuses = await self._peers.survey()
        told = [status.standing for status in statuses.values() if status.standing]
        standings = [
            each for each in witnesses.believed(statuses, self._peers.may_submit) if each.end[1]
        ]
        if best := witnesses.best_leader(standings):
            self.leader = best.leader
        elif witnesses.best_leader(told):
            # a doubtful one may have newer files: wait until the others have a leader, which merges
            # them
            pass
        elif standings:
            if not patient or not any(
                2 * sum(each.node in one.members for each in told) > len(one.members)
                for one in standings
            ):
                replicas = Counter(each.history for each in standings)
                best = max(
                    standings, key=lambda each: (replicas[each.history], each.history, each.end)
                )
                self._stale = PeerId(best.node.peer), trio.current_time() + STALE_S
        elif not any(status.knows_files for status in statuses.values()):
            return False
        elif not patient:
            raise OSError(errno.EHOSTUNREACH, AWAY)
        return True
