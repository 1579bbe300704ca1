"""Tests that an announcement of a job's state is accepted only from the job's leader."""

from __future__ import annotations

import msgspec
import pytest

from dht.core.identity import BadSignature, Identity
from dht.core.membership import Membership
from grid.protocol.branches import Branch, LeaderProof, endorse
from grid.protocol.errors import FencedError, RefusedError
from grid.protocol.gossip import announcements as news_module
from grid.protocol.gossip.announcements import check_announcement, sign_announcement
from grid.protocol.job import BlobRef, JobSpec, job_id, sign_spec
from grid.protocol.lineage import extend, prove
from grid.protocol.messages import Announcement

ROOT, LEADER, STRANGER = (Identity.from_seed(bytes([n]) * 32) for n in (1, 2, 3))
MEMBER = Membership.found(LEADER, ROOT, 1_000_000)
SPEC = JobSpec(
    nonce=bytes(16),
    grid=MEMBER.grid,
    submitter=LEADER.public,
    owner=bytes(MEMBER.owner),
    name="job.py",
    script="job.py",
    argv=(),
    code=BlobRef(bytes(32), 1),
    python="3.11",
    seed=1,
    created_s=0.0,
)
ROOT_BRANCH = Branch()
NEWS = Announcement(
    sign_spec(SPEC, LEADER, MEMBER.chain), 1, LEADER.id, ("127.0.0.1", 1), 1, "running", work=True
)


def test_leader_is_believed() -> None:
    check_announcement(sign_announcement(NEWS, LEADER), SPEC)


@pytest.mark.parametrize(
    "change",
    [
        {"state": "cancelled"},
        {"version": 9},
        {"work": False},
        {"leader_address": ("127.0.0.1", 2)},
        {"signature": b""},
    ],
)
def test_changed_news_is_not_believed(change: dict[str, object]) -> None:
    with pytest.raises(BadSignature):
        check_announcement(msgspec.structs.replace(sign_announcement(NEWS, LEADER), **change), SPEC)


def test_member_that_does_not_lead_the_job_is_not_believed() -> None:
    forged = sign_announcement(
        msgspec.structs.replace(NEWS, leader=STRANGER.id, state="failed"), STRANGER
    )
    with pytest.raises(RefusedError):
        check_announcement(forged, SPEC)


def test_epoch_that_nobody_was_elected_to_is_fenced() -> None:
    with pytest.raises(FencedError):
        check_announcement(sign_announcement(msgspec.structs.replace(NEWS, epoch=2), LEADER), SPEC)


# ---- later leaders and branches ----

JOB = job_id(NEWS.spec.payload)
REPLICAS = [Identity.from_seed(bytes([n]) * 32) for n in range(10, 15)]
HELD = msgspec.structs.replace(SPEC, replicas=tuple(peer.id for peer in REPLICAS))
NEWCOMERS = [Identity.from_seed(bytes([n]) * 32) for n in range(20, 26)]


def proof(
    leader: Identity,
    voters: list[Identity],
    count: int = 3,
    epoch: int = 2,
    branch: Branch = ROOT_BRANCH,
) -> LeaderProof:
    endorsements = tuple(
        endorse(JOB, branch.name, epoch, leader.id, voter) for voter in voters[:count]
    )
    return LeaderProof(tuple(voter.id for voter in voters), endorsements)


def led_by(
    leader: Identity,
    known: LeaderProof,
    epoch: int = 2,
    branch: Branch = ROOT_BRANCH,
    **changes: object,
) -> Announcement:
    news = msgspec.structs.replace(
        NEWS, leader=leader.id, epoch=epoch, branch=branch, proof=known, **changes
    )
    return sign_announcement(news, leader)


def test_elected_leader_is_believed() -> None:
    check_announcement(led_by(REPLICAS[1], proof(REPLICAS[1], REPLICAS)), HELD)


def test_leader_of_a_branch_is_believed() -> None:
    branch = Branch(b"b" * 20, (b"",), 2, 7)
    check_announcement(
        led_by(REPLICAS[1], proof(REPLICAS[1], REPLICAS[:2], 2, 3, branch), 3, branch), HELD
    )


def test_minority_elects_nobody() -> None:
    with pytest.raises(RefusedError, match="not a majority"):
        check_announcement(led_by(REPLICAS[0], proof(REPLICAS[0], REPLICAS, 2)), HELD)


def test_leader_proof_of_another_epoch_or_branch_is_refused() -> None:
    known = proof(REPLICAS[0], REPLICAS)
    with pytest.raises(BadSignature):
        check_announcement(led_by(REPLICAS[0], known, epoch=3), HELD)
    with pytest.raises(BadSignature):
        check_announcement(led_by(REPLICAS[0], known, branch=Branch(b"b", (b"",))), HELD)


def test_news_of_an_elected_leader_are_signed_by_it() -> None:
    news = led_by(REPLICAS[0], proof(REPLICAS[0], REPLICAS))
    with pytest.raises(RefusedError):
        check_announcement(msgspec.structs.replace(news, key=STRANGER.public), HELD)
    with pytest.raises(BadSignature):
        check_announcement(msgspec.structs.replace(news, version=7), HELD)


def test_strangers_that_elect_each_other_are_refused() -> None:
    with pytest.raises(RefusedError, match="known voters"):
        check_announcement(led_by(NEWCOMERS[0], proof(NEWCOMERS[0], NEWCOMERS[:3], 2)), HELD)


def test_replicas_of_an_accepted_leader_proof_vouch_for_later_ones() -> None:
    known = proof(NEWCOMERS[0], NEWCOMERS[:3], 2)
    check_announcement(led_by(NEWCOMERS[0], known), HELD, [NEWCOMERS[1].id])
    with pytest.raises(RefusedError, match="known voters"):
        # The proof lists this replica as a voter, but has no signature from it.
        check_announcement(led_by(NEWCOMERS[0], known), HELD, [NEWCOMERS[2].id])


def test_lineage_ties_replicas_nobody_here_knows_to_the_spec() -> None:
    last = proof(NEWCOMERS[1], NEWCOMERS[:3], 2, 5)
    job = job_id(led_by(NEWCOMERS[1], last).spec.payload)
    step = extend((), job, NEWCOMERS[0].id, REPLICAS[0])
    lineage = extend(step, job, NEWCOMERS[1].id, NEWCOMERS[0])
    check_announcement(led_by(NEWCOMERS[1], last, 5, lineage=lineage), HELD)
    assert (
        prove(extend(lineage, job, NEWCOMERS[0].id, NEWCOMERS[1]), job, HELD, NEWCOMERS[0].id)
        == step
    )
    by_itself, of_another_job = (
        extend(step, job, NEWCOMERS[1].id, NEWCOMERS[1]),
        extend((), b"j", NEWCOMERS[1].id, REPLICAS[0]),
    )
    for forged in (step, lineage[1:], by_itself, of_another_job):
        with pytest.raises(RefusedError):
            check_announcement(led_by(NEWCOMERS[1], last, 5, lineage=forged), HELD)


def test_leader_proof_that_was_accepted_is_not_verified_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    news = led_by(REPLICAS[1], proof(REPLICAS[1], REPLICAS))
    check_announcement(news, HELD)
    newer = led_by(REPLICAS[1], news.proof, version=8)
    monkeypatch.setattr(news_module, "check_leader_proof", None)
    check_announcement(newer, HELD, (), news)
    with pytest.raises(TypeError):
        check_announcement(newer, HELD, (), None)


@pytest.mark.parametrize(
    "branch",
    [
        Branch(b"", (b"",)),
        Branch(b"b"),
        Branch(b"b", (b"", b"b")),
        Branch(b"b" * 33, (b"",)),
        Branch(b"b", (b"",) * 17),
    ],
)
def test_branches_that_make_no_sense_are_refused(branch: Branch) -> None:
    with pytest.raises(RefusedError):
        check_announcement(
            led_by(REPLICAS[0], proof(REPLICAS[0], REPLICAS, 3, 2, branch), branch=branch), HELD
        )
