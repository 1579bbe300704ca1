"""Tests that peers accept job announcements, forward them once, and correct outdated neighbours."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
import trio
import trio.testing

from dht.core.identity import Identity, PeerId
from grid.peer.jobs.gossip import Gossip
from grid.protocol import limits
from grid.protocol.branches import Branch, LeaderProof, endorse
from grid.protocol.errors import RefusedError
from grid.protocol.gossip.announcements import sign_announcement
from grid.protocol.gossip.job_board import JobBoard
from grid.protocol.job import FINISHED, RUNNING, job_id
from grid.protocol.lineage import extend
from grid.protocol.messages import Announcement, JobsWanted
from tests.doubles.fakes import FakeQueue
from tests.doubles.material import LEADER, MEMBERSHIP, NOW_S, ROOT, signed_spec

ME, NEAR, FAR, OTHER = (PeerId(bytes([n]) * 20) for n in (1, 2, 3, 4))
SIGNED = signed_spec()
JOB = job_id(SIGNED.payload)
NEXT = Identity(b"2" * 32)
Clock = trio.testing.MockClock


class Peer:
    """One peer's gossip component, with a record of the messages that it sends."""

    def __init__(self) -> None:
        self.board = JobBoard()
        self.outgoing = FakeQueue()
        links = [NEAR, FAR, OTHER]
        mesh = SimpleNamespace(
            connected=lambda: links,
            neighbours=lambda: [NEAR, FAR],
            learn=lambda *known: None,
            unkeep=lambda peer: None,
            hello=lambda peer: None,
        )
        self.gossip = Gossip(
            ME,
            ROOT.public,
            self.board,
            cast(Any, None),
            cast(Any, mesh),
            cast(Any, self.outgoing),
            lambda chain: MEMBERSHIP.check(chain, NOW_S),
            random.Random(1),
            lambda job, entry: None,
            lambda job, leader: None,
            cast(Any, SimpleNamespace(check=lambda job, spec, claim, by, believe: believe(claim))),
        )

    def told(self, peer: PeerId) -> list[tuple[int, int, str]]:
        """Return the announcements that were sent to `peer` since the last call."""
        found = [(m.epoch, m.version, m.state) for to, m in self.outgoing.sent if to == peer]
        self.outgoing.sent = [(to, m) for to, m in self.outgoing.sent if to != peer]
        return found


def first(version: int = 1, state: str = RUNNING) -> Announcement:
    return sign_announcement(
        Announcement(SIGNED, 1, LEADER.id, ("h", 1), version, state, work=True), LEADER
    )


def second(
    version: int = 1, voters: tuple[Identity, ...] = (LEADER, NEXT), epoch: int = 2
) -> Announcement:
    proof = LeaderProof(
        tuple(v.id for v in voters), tuple(endorse(JOB, b"", epoch, NEXT.id, v) for v in voters)
    )
    return sign_announcement(
        Announcement(SIGNED, epoch, NEXT.id, ("h", 1), version, RUNNING, work=True, proof=proof),
        NEXT,
    )


@pytest.fixture
def peer() -> Peer:
    return Peer()


async def test_news_of_an_elected_leader_are_passed_on_once(peer: Peer) -> None:
    for _ in range(2):
        peer.gossip.hear(second(), NEAR)
    assert peer.told(FAR) == [(2, 1, RUNNING)]
    assert peer.told(NEAR) == []
    assert peer.told(OTHER) == [], "a connection for work, which comes and goes, is no neighbour's"


async def test_neighbours_are_asked_what_they_know_when_they_are_chosen_or_come(peer: Peer) -> None:
    for other in (NEAR, OTHER):
        peer.gossip.up(other)
    assert peer.outgoing.sent == []
    peer.gossip._choose({NEAR, PeerId(b"\x05" * 20)})
    assert peer.outgoing.sent == [(NEAR, JobsWanted())]
    peer.gossip.up(PeerId(b"\x05" * 20))
    assert peer.outgoing.sent[1:] == [(PeerId(b"\x05" * 20), JobsWanted())]


async def test_who_has_just_joined_has_neighbours_as_soon_as_it_knows_others(
    autojump_clock: Clock, peer: Peer
) -> None:
    """Announcements go only to neighbours, so a newcomer without any would learn of jobs late."""
    contacts: list[Any] = []
    kept: dict[PeerId, float] = {}
    peer.gossip.node = cast(Any, SimpleNamespace(contacts=lambda: contacts))
    peer.gossip.mesh.keep = lambda peer, addresses: kept.setdefault(peer, trio.current_time())  # type: ignore[method-assign, assignment]
    began_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(peer.gossip.run)
        await trio.sleep(0.2)
        contacts.append(SimpleNamespace(id=NEAR, address=("h", 1)))
        await trio.sleep(60.0)
        contacts.append(SimpleNamespace(id=FAR, address=("h", 2)))
        await trio.sleep(1.0)
        nursery.cancel_scope.cancel()
    assert kept[NEAR] - began_s < 0.5
    assert FAR in kept


async def test_leader_that_nobody_elected_is_not_heard(peer: Peer) -> None:
    with pytest.raises(RefusedError):
        peer.gossip.hear(msgspec.structs.replace(second(), proof=LeaderProof()), NEAR)
    assert peer.board.get(JOB) is None


async def test_who_tells_of_an_earlier_epoch_learns_of_the_present_one_now_and_then(
    autojump_clock: Clock, peer: Peer
) -> None:
    peer.gossip.hear(second(), FAR)
    peer.told(NEAR)
    for version in range(5):
        peer.gossip.hear(first(version + 1), NEAR)
    assert peer.told(NEAR) == [(2, 1, RUNNING)]
    await trio.sleep(limits.ANNOUNCE_S)
    peer.gossip.hear(first(9), NEAR)
    assert peer.told(NEAR) == [(2, 1, RUNNING)]
    assert peer.told(FAR) == []


async def test_who_thinks_that_the_job_runs_learns_that_it_ended(peer: Peer) -> None:
    peer.gossip.hear(first(5, FINISHED), FAR)
    peer.told(NEAR)
    peer.gossip.hear(first(4), NEAR)
    assert peer.told(NEAR) == [(1, 5, FINISHED)]


async def test_older_word_of_the_same_leader_is_no_reason_to_answer(peer: Peer) -> None:
    peer.gossip.hear(first(5), FAR)
    peer.told(NEAR)
    peer.gossip.hear(first(4), NEAR)
    assert peer.told(NEAR) == []


async def test_replicas_that_were_all_replaced_are_known_to_a_newcomer_by_their_lineage(
    peer: Peer,
) -> None:
    peer.gossip.hear(first(), NEAR)
    peer.gossip.hear(second(), NEAR)
    stranger = Identity(b"3" * 32)
    peer.gossip.hear(second(1, (NEXT, stranger), 3), NEAR)
    late = second(2, (NEXT, stranger), 3)
    with pytest.raises(RefusedError):
        Peer().gossip.hear(late, NEAR)
    told = msgspec.structs.replace(late, lineage=extend((), JOB, NEXT.id, LEADER))
    newcomer = Peer()
    newcomer.gossip.hear(told, NEAR)
    entry = newcomer.board.get(JOB)
    assert entry is not None
    assert entry.announcement.epoch == 3


def alone(name: bytes) -> Announcement:
    """Return the announcement of a job that ended in a branch, which one isolated replica
    opened.
    """
    proof = LeaderProof((LEADER.id,), (endorse(JOB, name, 2, LEADER.id, LEADER),))
    branch = Branch(name, (b"",), 1, 1, shown=1)
    return sign_announcement(
        Announcement(
            SIGNED, 2, LEADER.id, ("h", 1), 1, FINISHED, work=True, proof=proof, branch=branch
        ),
        LEADER,
    )


async def test_where_two_ends_of_a_job_meet_both_sides_hear_of_both(peer: Peer) -> None:
    """After a long network split, the two sides are not neighbours.

    The peer that learns of both outcomes must therefore pass each one to the other side.
    """
    peer.gossip.hear(alone(b"z"), FAR)
    peer.outgoing.sent.clear()
    peer.gossip.hear(alone(b"a"), NEAR)
    assert [(to, message.branch.name) for to, message in peer.outgoing.sent] == [
        (FAR, b"a"),
        (NEAR, b"z"),
        (FAR, b"z"),
    ]
    peer.outgoing.sent.clear()
    peer.gossip.hear(alone(b"a"), FAR)
    assert peer.outgoing.sent == []
