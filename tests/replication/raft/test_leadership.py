"""Tests that a Raft leader can resign, and that it steps down when it loses its majority.

Section numbers (3.10 and 6.2) refer to Diego Ongaro's dissertation on Raft.
"""

from __future__ import annotations

import math

from grid.replication.raft import effects as fx
from grid.replication.raft.base import Role
from grid.replication.raft.messages import AppendReply, RequestVote, TimeoutNow
from tests.replication.raft.cluster import Cluster
from tests.replication.raft.test_elections import sent
from tests.replication.raft.test_replication import led
from tests.replication.raft.world import node


def resign(cluster: Cluster, n: int) -> list[fx.Effect]:
    return cluster.handle(node(n), fx.Resign())


def test_leader_that_resigns_is_replaced_at_once() -> None:
    """TimeoutNow "has the same effect as the target server's election timer firing" (3.10), without
    a pre-vote.
    """
    cluster = led()
    resign(cluster, 1)
    assert cluster[1].role is Role.FOLLOWER
    cluster.deliver()
    asked = [packet.message for packet in cluster.wire]
    assert asked == [RequestVote(2, 2, 1, force=True)] * 2
    cluster.stabilize()
    assert {cluster[2].role, cluster[3].role} == {Role.LEADER, Role.FOLLOWER}


def test_what_was_sent_before_resigning_is_committed_by_the_next_leader() -> None:
    cluster = led()
    cluster.propose(1, b"x")
    resign(cluster, 1)
    cluster.stabilize()
    assert [cluster.terms(n) for n in (1, 2, 3)] == [[1, 1, 1, 2]] * 3
    assert max(cluster[n].commit for n in (2, 3)) == 4


def test_voter_with_most_of_the_log_is_told_to_stand() -> None:
    cluster = led(5)
    cluster.isolate(2, 3, 4)
    cluster.propose(1, b"x")
    cluster.stabilize()
    assert [effect.to for effect in resign(cluster, 1) if isinstance(effect, fx.Send)] == [node(5)]


def test_dead_voter_is_not_told_to_stand() -> None:
    cluster = led()
    cluster.crash(node(2))
    cluster.advance(0.5)
    resign(cluster, 1)
    cluster.stabilize()
    assert cluster[3].role is Role.LEADER


def test_next_timeout_decides_if_nobody_stands_now() -> None:
    """The TimeoutNow message is lost. The next leader must still have all committed entries."""
    cluster = led()
    cluster.propose(1, b"x")
    cluster.stabilize()
    resign(cluster, 1)
    cluster.drop()
    cluster.advance(10)
    assert [cluster[n].role for n in (1, 2, 3)].count(Role.LEADER) == 1
    assert cluster.terms(1)[:3] == [1, 1, 1]


def test_lone_voter_leads_again_in_another_term() -> None:
    cluster = led(1, learners=1)
    assert sent(resign(cluster, 1), TimeoutNow) == []
    cluster.advance(3)
    assert (cluster[1].role, cluster[1].term) == (Role.LEADER, 2)


def test_timeout_now_from_a_stranger_or_an_old_leader_is_ignored() -> None:
    cluster = led()
    assert sent(cluster.receive(2, 3, TimeoutNow(1)), RequestVote) == []
    cluster.crash(node(1))
    cluster.now_s += 3
    cluster.elect(3)
    assert sent(cluster.receive(2, 1, TimeoutNow(1)), RequestVote) == []
    assert cluster[2].term == 2


def test_leader_steps_down_without_a_majority() -> None:
    """ "a leader in Raft steps down if an election timeout elapses without a successful round of
    heartbeats to a majority of its cluster" (6.2), and says nothing more.
    """
    cluster = led(5)
    cluster.isolate(1, 2)
    cluster.advance(2.3)
    assert cluster[1].role is Role.FOLLOWER
    cluster.wire.clear()
    cluster.now_s = cluster[1].election_due_s - 0.01
    assert sent(cluster.tick(1), object) == []


def test_leader_with_a_majority_stays() -> None:
    cluster = led(5)
    cluster.isolate(4, 5)
    cluster.advance(10)
    assert cluster[1].role is Role.LEADER


def test_one_way_cut_does_not_block_an_election() -> None:
    """The leader's heartbeats arrive, but the answers don't. The leader must stop sending, because
    otherwise no other member would ever start an election.
    """
    cluster = led()
    cluster.blocked |= {(node(2), node(1)), (node(3), node(1))}
    cluster.advance(6)
    assert {cluster[2].role, cluster[3].role} == {Role.LEADER, Role.FOLLOWER}
    assert cluster[1].role is not Role.LEADER


def test_sleeper_acts_on_nothing_when_it_wakes() -> None:
    """A leader that was suspended for a minute steps down before it does anything else. It does so
    on any event, without waiting for a timer.
    """
    for event in (
        fx.Propose((b"x",)),
        fx.Tick(),
        fx.Receive(node(2), node(1), AppendReply(1, ok=True, index=2)),
    ):
        cluster = led()
        cluster.now_s += 60
        effects = cluster.handle(node(1), event)
        assert effects[0] == fx.SteppedDown(1, fx.Why.LOST_QUORUM)
        assert sent(effects, object) == []


def test_lease_counts_from_when_the_question_left() -> None:
    """A slow answer says little about the present. `quorum_until_s` therefore counts the election
    timeout from the time when the answered message was sent.
    """
    cluster = led()
    cluster.now_s = 0.2
    cluster.tick(1)
    cluster.now_s = 1.0
    cluster.stabilize()
    assert cluster[1].quorum_until_s() == 0.2 + 2.0
    assert cluster[2].quorum_until_s() == -math.inf
    # An answer with a sending time in the future must not extend the lease.
    cluster.receive(1, 2, AppendReply(1, ok=True, index=2, sent_us=10**15))
    assert cluster[1].quorum_until_s() == 1.0 + 2.0


def test_lone_voter_never_loses_its_majority() -> None:
    assert Cluster().found(1)[1].quorum_until_s() == math.inf
