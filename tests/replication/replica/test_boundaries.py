"""Tests the rules of majorities, leases and terms exactly at their boundaries."""

from unittest.mock import Mock

import pytest
import trio

from grid.replication.client import collect_endorsements
from grid.replication.raft.effects import Receive
from grid.replication.raft.messages import InstallSnapshot, RequestVote, config_of
from grid.replication.raft_loop import HEARTBEAT_S, RaftLoop
from grid.replication.recovery import _waiting_message
from grid.replication.repair import GroupRepair
from grid.replication.replica import Replica
from grid.replication.state.job_state import is_met
from grid.replication.stickiness import Role, Stickiness
from grid.replication.survey import Step, Verdict, judge
from tests.doubles.material import LEADER
from tests.replication.replica.test_rules import FIVE, A, B, C, D, E, has

FOUR = config_of([A, B, C, D])


def test_half_of_a_group_cannot_elect_and_so_branches():
    assert judge(A, (1, 5), FOUR, {B: has(B)}, strict=False).step is Step.OPEN


@pytest.mark.parametrize(
    ("config", "revoked", "step"),
    [(FOUR, [C, D], Step.OPEN), (FOUR, [C], Step.STRICT), (FIVE, [C, D, E], Step.STRICT)],
)
def test_strict_job_continues_only_without_a_revoked_half(config, revoked, step):
    gone = [node.peer for node in revoked]
    assert judge(A, (1, 5), config, {B: has(B)}, strict=True, revoked=gone).step is step


@pytest.mark.parametrize(("revoked", "advice"), [([C, D], "waits"), ([B, C, D], "submit it again")])
def test_strict_job_is_given_up_only_if_most_voters_are_revoked(revoked, advice):
    replica = Mock(revoked=lambda: [node.peer for node in revoked])
    replica.raft.log.config = FOUR
    assert advice in _waiting_message(replica, Verdict(Step.STRICT, A, (B, C, D)), str, ())


def test_half_of_a_group_is_a_majority_only_after_a_revocation():
    assert not is_met([A.peer, B.peer], [A.peer], [])
    assert is_met([A.peer, B.peer], [A.peer], [B.peer])


@pytest.mark.parametrize(("config", "removed"), [(FOUR, D), (FIVE, None)])
def test_irreplaceable_silent_voter_is_removed_only_to_lower_the_quorum(config, removed):
    repair = Mock(_client=Mock(ages=dict), _has_left=lambda node: False, _ranked_candidates=list)
    assert GroupRepair._to_remove(repair, config, [D]) == removed


def test_leader_ignores_challengers_until_its_majority_or_its_lease_is_gone():
    raft = Mock(
        term=1, leader=A, role=Role.LEADER, log=Mock(config=FIVE), quorum_until_s=lambda: 10.0
    )
    challenge = RequestVote(term=2, last_index=1, last_term=1)
    stickiness = Stickiness(raft)
    heard = [stickiness.admits(Receive(node, A, challenge), 9.0) for node in (B, C, D)]
    assert heard == [False, False, True]
    assert Stickiness(raft).admits(Receive(B, A, challenge), 10.0)


@pytest.mark.parametrize(("now_s", "pulses"), [(9.9, True), (10.0, False)])
async def test_pulses_stop_at_the_moment_when_the_lease_ends(autojump_clock, now_s, pulses):
    raft = Mock(progress={B: Mock(contact_s=0.0)}, quorum_until_s=lambda: 10.0)
    loop = Mock(raft=raft, _clock=lambda: now_s, _round_began_s=0.0)
    with trio.move_on_after(3 * HEARTBEAT_S):
        await RaftLoop._send_pulses(loop)
    assert loop._send.called == pulses


async def test_late_proof_starts_no_leader_in_another_term_or_on_a_follower(peers, autojump_clock):
    async with peers(3) as world:
        job = await world.found()
        host, leader = await world.led(job)
        await world.say(leader, 0, b"a")
        follower = world[2].replica(job)
        before = [*host.said, *world[2].said]
        leader.take_over(leader.term - 1, leader.proof)
        follower.take_over(follower.term, leader.proof)
        assert [*host.said, *world[2].said] == before


async def test_snapshot_never_replaces_the_last_committed_entry(peers, autojump_clock):
    async with peers(3) as world:
        job = await world.found()
        await world.led(job)
        raft = world[2].replica(job).raft
        await world.until(lambda: raft.commit > 0)
        index, term = raft.commit, raft.term
        rival = InstallSnapshot(term + 1, index, term + 1, raft.log.config, 0, 1, b"x")
        raft._install_snapshot(raft.leader, rival)
        assert raft.log.term_at(index) == term


@pytest.mark.parametrize(("now_s", "leads"), [(9.9, True), (10.0, False)])
def test_leadership_ends_at_the_moment_when_the_lease_ends(now_s, leads):
    raft = Mock(role=Role.LEADER, term=1, quorum_until_s=lambda: 10.0)
    member = Mock(raft=raft, _leading_term=1, _clock=lambda: now_s)
    assert Replica.has_lease(member) == RaftLoop.hears_leader(member) == leads


@pytest.mark.parametrize(("others", "takes_over"), [((), True), ((B.peer,), False)])
async def test_own_endorsement_suffices_only_for_a_sole_voter(others, takes_over):
    replica = Mock(job=bytes(32), voters=(LEADER.id, *others), has_lease=lambda: False)
    replica.branch.name = b""
    await collect_endorsements(LEADER, Mock(), replica, 2)
    assert replica.take_over.called == takes_over
