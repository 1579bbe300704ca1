"""Spreads announcements of jobs through the grid, and chooses the neighbours to send them to.

A job's leader signs an announcement of the job's state and sends it to its neighbours. Each peer
has a board, which is its table of known jobs. A peer verifies a new announcement once, stores it on
the board, and forwards it once. In this way every peer learns which jobs exist and who leads them.

Each peer stays connected to up to `limits.NEIGHBOURS` others, which in a small grid is all of them.
Half of the neighbours are the peers nearest by id, which keeps the graph connected. The rest are
random, which keeps paths through the graph short.

A neighbour may send an outdated announcement, for example from a former leader that has come back.
This peer then corrects the neighbour by sending it the current announcement.

During a network split, a job can continue separately on each side, in so-called branches. Each
branch can then reach its own ending. A peer that sees both endings makes sure that its neighbours
hear of both.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from dht.core.backoff import Backoff
from dht.core.bounded import BoundedTable
from dht.core.identity import PeerId
from dht.core.membership import ANY_TIME, Certificate, Chain, verify_chain
from dht.ticks import next_tick
from grid.protocol import limits
from grid.protocol.branches import wins
from grid.protocol.gossip.announcements import check_announcement
from grid.protocol.gossip.job_board import Entry, JobBoard, standing
from grid.protocol.job import FINAL, JobId, JobSpec, job_id, open_spec
from grid.protocol.messages import Announcement, JobsWanted, LoneFailure

if TYPE_CHECKING:
    from dht.node import Node
    from grid.peer.jobs.leader_check import Witnesses
    from grid.peer.wiring import Wiring
    from grid.transport.mesh import Mesh
    from grid.transport.outgoing import OutgoingQueue

NEIGHBOUR_CHECK_S: Final = 1.0
FIRST_CHECK_S: Final = 1 / 16
"""The first pause between two checks of the neighbours. The pause doubles up to
`NEIGHBOUR_CHECK_S`, so a new peer finds neighbours quickly.
"""
RECHOOSE_S: Final = 60.0
"""The interval for choosing new random neighbours, which repairs a badly connected graph."""
CORRECTED_MAX: Final = 1_024
"""The number of (peer, job) pairs for which the time of the last correction is remembered."""


@dataclass
class Gossip:
    """Receives and forwards announcements, and keeps this peer's neighbours connected."""

    me: PeerId
    grid: bytes
    board: JobBoard
    node: Node
    mesh: Mesh
    outgoing: OutgoingQueue
    check: Callable[[Chain], Certificate]
    """A function that verifies a member's certificate chain. Raises MembershipError."""
    rng: random.Random
    heard: Callable[[JobId, Entry], None]
    """A function that gets a job's entry on the board after each accepted announcement."""
    heard_running: Callable[[JobId, PeerId], None]
    """A function that learns of each claim to run a job, even if the claim's branch has lost."""
    witnesses: Witnesses
    """Asks a job's replicas to confirm a new leader (see `leader_check.py`)."""
    _neighbours: set[PeerId] = field(default_factory=set, init=False)
    _corrected_at_s: BoundedTable[tuple[PeerId, JobId], float] = field(
        default_factory=lambda: BoundedTable(CORRECTED_MAX), init=False
    )

    def declare(self, wiring: Wiring) -> None:
        """Exchange announcements with the neighbours, and keep them connected."""
        for kind in (Announcement, LoneFailure):
            wiring.message(kind, lambda peer, message: self.hear(message, peer))
        wiring.message(JobsWanted, lambda peer, message: self.wanted(peer))
        wiring.on_up.append(lambda peer, hello: self.up(peer))
        wiring.task(self.run)

    # ---- announcements ----

    def tell(self, announcement: Announcement) -> None:
        """Publish an announcement of a job that this peer leads."""
        self.hear(announcement, None)

    def send(self, peer: PeerId, announcement: Announcement) -> None:
        """Send an announcement to a peer."""
        self.outgoing.post(peer, announcement)

    def hear(self, announcement: Announcement, by: PeerId | None) -> None:
        """Verify an announcement, store it, and forward it if it is new.

        `by` is the neighbour that sent it, or None if it is this peer's own. An announcement that
        names a new leader may be accepted only later. The job's replicas (the peers that store its
        log) may first have to confirm that leader. Raises RefusedError, BadSignature,
        MembershipError or CodecError if the announcement is invalid.
        """
        job = job_id(announcement.spec.payload)
        spec = self.board.spec(job)
        if spec is None:
            # A job must be able to end even if its submitter's membership has been revoked. If the
            # announcement says that the job has ended, we therefore check only the signatures of
            # the submitter's certificates, and ignore revocation and expiry. We also ignore both
            # for any announcement that this peer makes itself.
            skips_membership = by is None or announcement.state in FINAL
            check = (
                partial(verify_chain, self.grid, now_s=ANY_TIME) if skips_membership else self.check
            )
            job, spec = open_spec(announcement.spec, check, self.grid)
        # Another peer's announcement needs checking only if it is newer or conflicts with ours.
        if by is not None and (
            self.board.is_newer(job, announcement) or self.board.is_conflict(job, announcement)
        ):
            entry = self.board.get(job)
            check_announcement(
                announcement,
                spec,
                # These are the job's replicas, as earlier announcements have listed them.
                entry.voters if entry else (),
                entry.announcement if entry else None,
            )
            # This calls `_accept` once the leader is confirmed, which may be at once, later or
            # never.
            self.witnesses.check(job, spec, announcement, by, partial(self._accept, job, spec, by))
        else:
            self._accept(job, spec, by, announcement)

    def _accept(
        self, job: JobId, spec: JobSpec, by: PeerId | None, announcement: Announcement
    ) -> None:
        """Store and forward a verified announcement, and correct its sender if it is outdated."""
        old_entry = self.board.get(job)
        old_ending = (
            old_entry.announcement
            if old_entry is not None and old_entry.announcement.state in FINAL
            else None
        )
        is_new = self.board.hear(job, spec, announcement, trio.current_time())
        entry = self.board.get(job)
        # The announcement was not stored, because the board is full of more important jobs.
        if entry is None:
            return
        if is_new and announcement.leader != self.me:
            self.mesh.learn(PeerId(announcement.leader), [announcement.leader_address])
        self.heard(job, entry)
        if announcement.state not in FINAL:
            self.heard_running(job, PeerId(announcement.leader))
        if is_new:
            for peer in self.mesh.neighbours():
                if peer != by and peer != announcement.leader:
                    self.send(peer, announcement)
        if old_ending is not None and old_ending.branch.name != entry.announcement.branch.name:
            # This peer knew `old_ending`, and another branch's ending has replaced it. Peers on
            # the other side of the split may never have heard of it, so send it to all neighbours.
            for peer in self.mesh.neighbours():
                self.send(peer, old_ending)
        # The sender is outdated if the board's announcement outranks the one that it sent.
        # `standing` is the rank, made of the branch, epoch, version and whether the job has ended.
        if by is not None and wins(standing(entry.announcement), standing(announcement)):
            self._correct(by, job, entry, announcement)

    def _correct(self, by: PeerId, job: JobId, entry: Entry, announcement: Announcement) -> None:
        """Send the current announcement to a neighbour that has sent an outdated one.

        Corrections are rate-limited, because the neighbour's message may merely have been delayed.
        """
        current = entry.announcement
        # The neighbour knows the right leader of a running job, and will get its next announcement.
        is_same_branch = announcement.branch.name == current.branch.name
        if entry.live and is_same_branch and announcement.epoch == current.epoch:
            return
        now_s = trio.current_time()
        if now_s - self._corrected_at_s.get((by, job), -limits.ANNOUNCE_S) < limits.ANNOUNCE_S:
            return
        self._corrected_at_s.renew((by, job), now_s)
        self.send(by, entry.announcement)

    def wanted(self, peer: PeerId) -> None:
        """Send the announcements of all running jobs to a neighbour that has asked for them."""
        for _, entry in self.board.live(trio.current_time()):
            self.outgoing.post(peer, entry.announcement)

    def up(self, peer: PeerId) -> None:
        """Greet a peer that has just connected, if it is one of the chosen neighbours."""
        if peer in self._neighbours:
            self._greet(peer)

    def _greet(self, peer: PeerId) -> None:
        """Ask a new neighbour for its running jobs, and send it the endings of jobs that branched.

        The neighbour may have been on the other side of a network split, where such a job ended
        differently.
        """
        self.outgoing.post(peer, JobsWanted())
        for end in self.board.ended_branches():
            self.send(peer, end)

    # ---- neighbours ----

    async def run(self) -> None:
        """Keep the neighbours connected, until cancelled."""
        chosen_s = -RECHOOSE_S
        backoff = Backoff(FIRST_CHECK_S, NEIGHBOUR_CHECK_S)
        while True:
            now_s = trio.current_time()
            contacts = {
                contact.id: contact for contact in self.node.contacts() if contact.id != self.me
            }
            lost_neighbours = self._neighbours - set(contacts)
            if (
                lost_neighbours
                or now_s - chosen_s >= RECHOOSE_S
                or len(self._neighbours) < min(limits.NEIGHBOURS, len(contacts))
            ):
                chosen_s = now_s
                self._choose(set(contacts))
            for peer in sorted(self._neighbours):
                self.mesh.keep(peer, [contacts[peer].address] if peer in contacts else [])
            await next_tick(backoff.take())

    def _choose(self, peers: set[PeerId]) -> None:
        """Choose the neighbours among `peers`: half by XOR distance of ids, and half at random."""
        own_number = int.from_bytes(self.me, "big")
        by_distance = sorted(peers, key=lambda peer: int.from_bytes(peer, "big") ^ own_number)
        nearest_peers = by_distance[: limits.NEIGHBOURS // 2]
        other_peers = sorted(peers - set(nearest_peers))
        random_count = min(len(other_peers), limits.NEIGHBOURS - len(nearest_peers))
        neighbours = {*nearest_peers, *self.rng.sample(other_peers, random_count)}
        for peer in sorted(self._neighbours - neighbours):
            self.mesh.unkeep(peer)
        for peer in sorted((neighbours - self._neighbours).intersection(self.mesh.connected())):
            self._greet(peer)
        self._neighbours = neighbours
