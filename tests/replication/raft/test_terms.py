"""Tests how the log and the messages treat terms that contradict each other."""

import pytest

from grid.replication.raft.log import Durable, InvariantError, RaftLog
from grid.replication.raft.messages import Appended, Entry, HardState, Snapshot, entries_fault


@pytest.fixture
def log():
    return RaftLog(Durable([HardState(4), Snapshot(5, 3), Appended((Entry(6, 4),))]))


def test_log_of_an_older_term_can_agree_only_before_the_snapshot(log):
    assert [log.agree_at_most(6, term) for term in (2, 3, 4)] == [4, 5, 6]


def test_snapshot_of_another_term_does_not_compact_the_log(log):
    with pytest.raises(InvariantError, match="does not match"):
        log.compact(Snapshot(6, 3))


def test_journal_never_goes_back_to_an_earlier_term():
    with pytest.raises(InvariantError, match="goes back"):
        Durable([HardState(2), HardState(1)])


def test_term_of_an_entry_lies_between_its_predecessors_and_its_leaders():
    accepted = [term for term in range(1, 5) if not entries_fault(1, 2, 3, (Entry(2, term),))]
    assert accepted == [2, 3]
