"""Tests the pure decision rules of replication.

The rules decide which peers hold a job's replicas, what a replica without a leader does after it
has surveyed the others, and which of two rival histories (branches) continues.
"""

from __future__ import annotations

import itertools

import msgspec
import pytest

from dht.core.identity import PeerId
from grid.protocol.branches import Branch, Standing, wins
from grid.protocol.messages import Surveyed
from grid.replication import placement
from grid.replication.raft.messages import NodeId, config_of
from grid.replication.survey import Step, judge

A, B, C, D, E = (NodeId(bytes([65 + n]) * 20, n + 1) for n in range(5))


def has(
    node: NodeId, last_term: int = 1, last_index: int = 5, led: bool = False, final: bool = False
) -> Surveyed:
    return Surveyed(node.incarnation, 1, last_term, last_index, led, final)


# ---- choice ----

AGES = {PeerId(node.peer): 100.0 - number for number, node in enumerate((A, B, C, D, E))}


def test_the_submitter_comes_first_then_the_oldest() -> None:
    assert placement.choose(PeerId(A.peer), AGES, 3) == [A.peer, E.peer, D.peer]


def test_in_a_small_grid_everybody_is_chosen() -> None:
    assert set(placement.choose(PeerId(C.peer), AGES, 5)) == set(AGES)


def test_ties_of_age_go_by_id() -> None:
    assert placement.by_rank(dict.fromkeys(reversed(AGES), 1.0)) == sorted(AGES)


def test_desks_and_then_borrowed_machines_come_last_however_old_they_are() -> None:
    tenures = placement.Tenure.BORROWED, placement.Tenure.WORKSTATION, placement.Tenure.STEADY
    ranks = {
        peer: placement.rank(placement.hello_info(1.0 + age, tenure=tenure), 100.0)
        for age, (peer, tenure) in enumerate(zip(AGES, tenures, strict=False))
    }
    assert placement.by_rank(ranks) == [C.peer, B.peer, A.peer]


def test_newcomers_are_no_members_and_not_shunned() -> None:
    assert placement.newcomers(AGES, [PeerId(E.peer)], [PeerId(D.peer)]) == [C.peer, B.peer, A.peer]


def test_an_age_in_the_future_counts_as_just_started_and_garbage_too() -> None:
    assert placement.started_s(placement.hello_info(50.0), 100.0) == 50.0
    assert placement.started_s(placement.hello_info(500.0), 100.0) == 100.0
    assert placement.started_s(b"", 100.0) == placement.started_s(b"\xff\x00", 100.0) == 100.0


# ---- the survey ----

FIVE = config_of([A, B, C, D, E])


def test_a_reachable_majority_elects_and_nobody_branches() -> None:
    assert judge(A, (1, 5), FIVE, {B: has(B), C: has(C)}, strict=False).step is Step.WAIT


def test_a_minority_branches_by_its_most_advanced_survivor() -> None:
    assert judge(A, (1, 5), FIVE, {B: has(B, 1, 6)}, strict=False).step is Step.FOLLOW
    assert judge(B, (1, 6), FIVE, {A: has(A, 1, 5)}, strict=False).step is Step.OPEN
    verdict = judge(A, (2, 1), FIVE, {B: has(B, 1, 6)}, strict=False)
    assert verdict.step is Step.OPEN
    assert verdict.missing == (C, D, E)


def test_of_equal_survivors_the_lowest_id_branches() -> None:
    assert judge(A, (1, 5), FIVE, {B: has(B)}, strict=False).step is Step.OPEN
    assert judge(B, (1, 5), FIVE, {A: has(A)}, strict=False).opener == A


def test_a_peer_that_lost_its_journal_counts_for_nothing() -> None:
    answers = {B: has(B), C: Surveyed(0), D: Surveyed(D.incarnation + 1, last_term=9)}
    assert judge(A, (1, 5), FIVE, answers, strict=False).step is Step.OPEN


@pytest.mark.parametrize(
    ("answer", "step"), [(has(B, led=True), Step.WAIT), (has(B, led=True, final=True), Step.FINAL)]
)
def test_who_is_led_or_done_stops_the_others(answer: Surveyed, step: Step) -> None:
    assert judge(A, (9, 9), FIVE, {B: answer}, strict=False).step is step
    assert judge(A, (9, 9), FIVE, {B: answer}, strict=True).step is step


def test_a_strict_job_waits_for_its_majority() -> None:
    assert judge(A, (1, 5), FIVE, {B: has(B)}, strict=True).step is Step.STRICT


def test_a_learner_that_alone_is_left_carries_on() -> None:
    config = config_of([A, B], [C])
    assert judge(C, (1, 5), config, {}, strict=False).step is Step.OPEN


def test_exactly_one_of_those_who_see_each_other_opens() -> None:
    ends = {A: (1, 5), B: (2, 3), C: (2, 3)}
    steps = [
        judge(
            me,
            end,
            FIVE,
            {node: has(node, *other) for node, other in ends.items() if node != me and node != C},
            strict=False,
        ).step
        for me, end in ends.items()
        if me != C
    ]
    assert sorted(step.value for step in steps) == ["follow", "open"]


# ---- meetings ----

ROOT = Branch()
ONE = Branch(b"1", (b"",), 2, 7)
TWO = Branch(b"2", (b"",), 2, 7)
DEEP = Branch(b"0", (b"", b"2"), 3, 1, ((2, 7),))


@pytest.mark.parametrize(
    ("winner", "loser"),
    [
        ((ROOT, 2, 1, False), (ROOT, 1, 9, False)),
        ((ROOT, 2, 2, False), (ROOT, 2, 1, False)),
        ((ROOT, 1, 1, True), (ROOT, 2, 1, False)),
        ((ONE, 1, 1, False), (ROOT, 2, 7, False)),
        ((ROOT, 2, 8, False), (ONE, 9, 9, False)),
        ((ONE, 1, 1, True), (ROOT, 3, 1, False)),  # An ended branch beats a running one.
        ((ROOT, 1, 1, True), (ONE, 9, 9, True)),
        ((ONE, 1, 1, True), (ROOT, 2, 7, False)),
        ((ONE, 1, 1, False), (TWO, 9, 9, False)),
        ((ONE, 1, 1, False), (DEEP, 9, 9, False)),
        ((DEEP, 1, 1, False), (TWO, 3, 1, False)),
        ((ROOT, 2, 8, False), (DEEP, 9, 9, False)),
        ((DEEP, 1, 1, False), (ROOT, 2, 7, False)),
        ((TWO, 1, 1, True), (ONE, 9, 9, False)),
        ((ONE, 1, 1, True), (TWO, 9, 9, True)),
    ],
)
def test_one_of_two_histories_wins(winner: Standing, loser: Standing) -> None:
    assert wins(winner, loser)
    assert not wins(loser, winner)


def test_a_branch_of_a_branch_knows_what_each_of_its_ancestors_had() -> None:
    child = ROOT.child(1, 5, b"", b"x", 2, 7)
    grandchild = child.child(1, 9, b"", b"y", 3, 1)
    assert (grandchild.base(b""), grandchild.base(child.name)) == ((2, 7), (3, 1))
    with pytest.raises(ValueError, match="not in tuple"):
        child.base(b"?")


def test_of_two_branches_the_one_with_more_of_their_parents_log_wins() -> None:
    ends = [(2, 5), (1, 300), (1, 299), (1, 7)]
    branches = [ROOT.child(*end, bytes([number]), b"x", 1, 1) for number, end in enumerate(ends)]
    for more, less in itertools.pairwise(branches):
        assert wins((more, 1, 1, False), (less, 9, 9, False))
    assert [branch.lacks(b"", 1, 299) for branch in branches] == [False, False, False, True]


def test_of_two_branches_the_one_that_was_shown_wins() -> None:
    low, high = sorted(
        (ROOT.child(1, 9, b"", opener, 1, 1) for opener in (b"x", b"y")),
        key=lambda branch: branch.name,
    )
    shown = msgspec.structs.replace(high, shown=1)
    assert wins((low, 1, 1, False), (high, 1, 1, False))
    for heir in (shown, shown.child(1, 2, b"", b"x", 1, 1)):
        assert wins((heir, 1, 1, False), (low, 1, 1, False))
        assert not wins((low, 1, 1, False), (heir, 1, 1, False))
    children = [shown.child(1, end, b"", b"x", 1, 1) for end in (5, 4)]
    assert wins((children[0], 1, 1, False), (children[1], 1, 1, False))


def test_no_two_histories_beat_each_other_and_none_itself() -> None:
    standings = [
        (branch, epoch, version, final)
        for branch in (ROOT, ONE, TWO, DEEP)
        for epoch in (1, 2, 3)
        for version in (1, 7, 8)
        for final in (False, True)
    ]
    for a, b in itertools.product(standings, repeat=2):
        assert not (wins(a, b) and wins(b, a))
        if a[0].name != b[0].name:
            assert wins(a, b) or wins(b, a)
