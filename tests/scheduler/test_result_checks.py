"""Tests the signatures, epochs and quorums that a leader demands of its helpers' results."""

from unittest.mock import Mock

import pytest

from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.evidence import RECEIPT_DOMAIN
from grid.protocol.signed import COMPLETION_DOMAIN, Completion, sign
from grid.scheduler.helpers.completions import Completions
from grid.scheduler.verify.decision import Basis, Vote, decide
from grid.scheduler.verify.verifier import Verifier
from tests.doubles.fakes import JOB
from tests.doubles.material import LEADER, OTHER, THIEF

EPOCH = 2


@pytest.fixture
def scheduler():
    return Mock(job=JOB, me=LEADER.id)


@pytest.fixture
def completions(scheduler):
    return Completions(scheduler, Mock(), EPOCH, Mock(), Mock(), Mock(), Mock(), Mock())


def batch(epoch):
    return sign(Completion(JOB, epoch, 0, ()), COMPLETION_DOMAIN, THIEF)


def test_batch_that_another_helper_signed_is_refused(completions):
    with pytest.raises(RefusedError, match="not signed by its sender"):
        completions.take(OTHER.id, batch(EPOCH))


def test_batch_for_a_later_leader_is_fenced(completions):
    with pytest.raises(FencedError):
        completions.take(THIEF.id, batch(EPOCH + 1))


@pytest.mark.parametrize("has_actors", [False, True])
async def test_batch_for_an_earlier_leader_counts_only_without_actors(
    scheduler, completions, has_actors
):
    scheduler.actors.exist = has_actors
    completions.take(THIEF.id, batch(EPOCH - 1))
    assert bool(completions._sessions) != has_actors


@pytest.mark.parametrize(("epoch", "counts"), [(EPOCH, True), (EPOCH - 1, False)])
def test_failure_that_names_no_arguments_counts_only_in_its_epoch(
    scheduler, completions, epoch, counts
):
    completions._pass_on_failure(THIEF.id, Mock(segment=b""), epoch)
    assert scheduler.gate.failure.called == counts


def test_receipt_for_other_results_is_refused():
    proof = sign(b"results", RECEIPT_DOMAIN, THIEF)
    signature = proof.key, proof.signature
    assert Verifier._signed(Mock(), THIEF.id, b"results", signature) == proof
    with pytest.raises(RefusedError, match="signature"):
        Verifier._signed(Mock(), THIEF.id, b"others", signature)


@pytest.mark.parametrize(("reads", "basis"), [((1, 0), None), ((1, 1), Basis.VARIES)])
def test_task_varies_only_if_a_quorum_says_so(reads, basis):
    votes = [
        Vote(peer, peer, peer, probed=True, reads=flags)
        for peer, flags in zip((b"a", b"b"), reads, strict=True)
    ]
    decision = decide(votes, 2, None, final=True, explain=lambda one, other: "")
    assert (decision and decision.basis) is basis
