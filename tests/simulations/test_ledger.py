"""Tests the simulation's own bookkeeping of the members of Raft groups."""

from types import SimpleNamespace

import pytest

from grid.replication.raft.log import Durable
from grid.replication.raft.messages import HardState, NodeId
from simulations.ledger import Groups


def member(number, term=0):
    node = NodeId(bytes([number]) * 20, number)
    raft = SimpleNamespace(node=node, term=term, log=SimpleNamespace(last_index=0))
    return SimpleNamespace(job=b"job", branch=SimpleNamespace(name=b""), node=node, raft=raft)


@pytest.mark.parametrize("has_lost_its_write", [False, True])
def test_member_of_an_abandoned_group_is_checked_against_that_group(has_lost_its_write):
    found, written = [], [HardState(1, None)]
    groups, follower = Groups(SimpleNamespace(violation=found.append)), member(1)
    groups.began(follower, Durable([]), founds=False)
    groups.began(member(2), Durable([]), founds=True)
    groups.group(follower).checker.torn(follower.node, written)
    follower.raft.term = 1
    groups.began(member(3), Durable([]), founds=True)
    if has_lost_its_write:
        groups.began(member(1), Durable([]), founds=False)
    else:
        groups.began(member(1, term=1), Durable(written), founds=False)
    assert len(found) == has_lost_its_write
