"""News of jobs among neighbours, and who the neighbours are.

Every peer keeps connections to up to NEIGHBOURS others (all of them in a small grid): the nearest
by id, so that the graph hangs together, and random ones, so that it is shallow. News is verified
once and passed on once; who tells what is over (an earlier leader that came back, a branch that
lost) is told what replaced it. Where two ends of a job meet, both sides hear of both.
"""

from __future__ import annotations

import logging
import random
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import PeerId
from dht.core.membership import ANY_TIME, Certificate, Chain, verify_chain
from grid.protocol import limits
from grid.protocol.branches import wins
from grid.protocol.gossip.announcements import check_announcement
from grid.protocol.gossip.job_board import Entry, JobBoard, standing
from grid.protocol.job import FINAL, JobId, JobSpec, job_id, open_spec
from grid.protocol.messages import Announcement, JobsWanted

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.jobs.leader_check import Witnesses
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

NEIGHBOUR_CHECK_S: Final = 1.0
FIRST_CHECK_S: Final = 1 / 16
"""After the start, then twice as long each time, so that newcomers soon have neighbours."""
RECHOOSE_S: Final = 60.0
"""Random neighbours are chosen anew this often, so that an unlucky graph doesn't stay."""
CORRECTED_MAX: Final = 1_024
"""Peers and jobs for which the time of the last correction is remembered."""
log = logging.getLogger(__name__)


@dataclass
class Gossip:
    """Spreads announcements of jobs."""

    me: PeerId
    grid: bytes
    board: JobBoard
    node: Node
    mesh: Mesh
    outgoing: OutgoingQueue
    check: Callable[[Chain], Certificate]
    rng: random.Random
    heard: Callable[[JobId, Entry], None]
    witnesses: Witnesses
    _kept: set[PeerId] = field(default_factory=set, init=False)
    _corrected: OrderedDict[tuple[PeerId, JobId], float] = field(
        default_factory=OrderedDict, init=False
    )

    # ---- news ----

    def tell(self, announcement: Announcement) -> None:
        """Tell the neighbours of a job that this peer leads."""
        self.hear(announcement, None)

    def hear(self, announcement: Announcement, by: PeerId | None) -> None:
        """Take in an announcement and pass it on if it is new. by: the neighbour; None: this peer.

        Raises RefusedError, BadSignature, MembershipError, CodecError.
        """
        job = job_id(announcement.spec.payload)
        spec = self.board.spec(job)
        if spec is None:
            # a revoked member's job must be able to end
            ending = by is None or announcement.state in FINAL
            check = partial(verify_chain, self.grid, now_s=ANY_TIME) if ending else self.check
            job, spec = open_spec(announcement.spec, check, self.grid)
        if by is not None and (
            self.board.is_newer(job, announcement) or self.board.is_conflict(job, announcement)
        ):
            known = self.board.get(job)
            check_announcement(
                announcement,
                spec,
                known.voters if known else (),
                known.announcement if known else None,
            )
            self.witnesses.check(job, spec, announcement, by, partial(self._believe, job, spec, by))
        else:
            self._believe(job, spec, by, announcement)

    def _believe(
        self, job: JobId, spec: JobSpec, by: PeerId | None, announcement: Announcement
    ) -> None:
        before = self.board.get(job)
        end = (
            before.announcement
            if before is not None and before.announcement.state in FINAL
            else None
        )
        fresh = self.board.hear(job, spec, announcement, trio.current_time())
        entry = self.board.get(job)
        if entry is None:  # the table is full of jobs that matter more
            return
        if fresh and announcement.leader != self.me:
            self.mesh.learn(PeerId(announcement.leader), [announcement.leader_address])
        self.heard(job, entry)
        if fresh:
            for peer in self.mesh.neighbours():
                if peer != by and peer != announcement.leader:
                    self.outgoing.post(peer, announcement)
        if end is not None and end.branch.name != entry.announcement.branch.name:
            # where the other end is known, nobody may have heard of this one
            for peer in self.mesh.neighbours():
                self.outgoing.post(peer, end)
        if by is not None and wins(standing(entry.announcement), standing(announcement)):
            self._correct(by, job, entry, announcement)

    def _correct(self, by: PeerId, job: JobId, entry: Entry, announcement: Announcement) -> None:
        """Tell a neighbour that it is behind; seldom, as its message may have taken long."""
        known = entry.announcement
        if entry.live and (announcement.branch.name, announcement.epoch) == (
            known.branch.name,
            known.epoch,
        ):
            return
        now_s = trio.current_time()
        if now_s - self._corrected.get((by, job), -limits.ANNOUNCE_S) < limits.ANNOUNCE_S:
            return
        self._corrected[by, job] = now_s
        self._corrected.move_to_end((by, job))
        while len(self._corrected) > CORRECTED_MAX:
            self._corrected.popitem(last=False)
        self.outgoing.post(by, entry.announcement)

    def wanted(self, peer: PeerId) -> None:
        """Answer a neighbour that asks for all live jobs."""
        for _, entry in self.board.live(trio.current_time()):
            self.outgoing.post(peer, entry.announcement)

    def up(self, peer: PeerId) -> None:
        """A connection to a peer stands."""
        if peer in self._kept:
            self._greet(peer)

    def _greet(self, peer: PeerId) -> None:
        """Ask a new neighbour what it knows, and tell it how branches ended: its side may have come
        to another end.
        """
        for message in (JobsWanted(), *self.board.ended_branches()):
            self.outgoing.post(peer, message)

    # ---- neighbours ----

    async def run(self) -> None:
        """Keep the neighbours connected, until cancelled."""
        chosen_s = -RECHOOSE_S
        pause_s = FIRST_CHECK_S
        while True:
            now_s = trio.current_time()
            contacts = {
                contact.id: contact for contact in self.node.contacts() if contact.id != self.me
            }
            gone = self._kept - set(contacts)
            if (
                gone
                or now_s - chosen_s >= RECHOOSE_S
                or len(self._kept) < min(limits.NEIGHBOURS, len(contacts))
            ):
                chosen_s = now_s
                self._choose(set(contacts))
            for peer in sorted(self._kept):
                self.mesh.keep(peer, [contacts[peer].address] if peer in contacts else [])
            await trio.sleep(pause_s)
            pause_s = min(2 * pause_s, NEIGHBOUR_CHECK_S)

    def _choose(self, peers: set[PeerId]) -> None:
        own = int.from_bytes(self.me, "big")
        near = sorted(peers, key=lambda peer: int.from_bytes(peer, "big") ^ own)[
            : limits.NEIGHBOURS // 2
        ]
        rest = sorted(peers - set(near))
        chosen = {*near, *self.rng.sample(rest, min(len(rest), limits.NEIGHBOURS - len(near)))}
        for peer in sorted(self._kept - chosen):
            self.mesh.unkeep(peer)
        for peer in sorted((chosen - self._kept).intersection(self.mesh.connected())):
            self._greet(peer)
        self._kept = chosen
