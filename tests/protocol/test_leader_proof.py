"""Tests the proof that a majority of replicas chose a job's leader, and the names of branches.

A branch is one history of a job's log.
"""

from __future__ import annotations

import random

import msgspec
import pytest

from dht.core.identity import BadSignature, Identity
from grid.protocol import branches, codec
from grid.protocol.branches import (
    DEPTH_MAX,
    ENDORSEMENT_DOMAIN,
    VOTERS_MAX,
    Branch,
    Endorsement,
    LeaderProof,
    check_leader_proof,
    endorse,
    precedes,
    wins,
)
from grid.protocol.errors import RefusedError

JOB = b"j" * 32
EPOCH = 4
PEERS = [Identity(bytes([number]) * 32) for number in range(1, 6)]
LEADER = PEERS[0]
ROOT = Branch()


def proof(endorsers: int, voters: int = 5, **changed: object) -> LeaderProof:
    said: dict[str, object] = {
        "job": JOB,
        "branch": b"",
        "epoch": EPOCH,
        "leader": LEADER.id,
        **changed,
    }
    endorsements = tuple(endorse(voter=peer, **said) for peer in PEERS[:endorsers])  # type: ignore[arg-type]
    return LeaderProof(tuple(peer.id for peer in PEERS[:voters]), endorsements)


def check(shown: LeaderProof, known: tuple[bytes, ...] = (PEERS[1].id,)) -> None:
    check_leader_proof(shown, JOB, b"", EPOCH, LEADER.id, known)


def test_majority_endorses() -> None:
    for endorsers, voters in ((3, 5), (5, 5), (2, 3), (2, 2), (1, 1)):
        check(proof(endorsers, voters), (LEADER.id,))


def test_half_is_no_majority() -> None:
    for endorsers, voters in ((2, 5), (2, 4), (1, 2), (0, 1)):
        with pytest.raises(RefusedError, match="not a majority"):
            check(proof(endorsers, voters), (LEADER.id,))


def test_one_voter_signs_often() -> None:
    shown = proof(2)
    with pytest.raises(RefusedError, match="twice"):
        check(LeaderProof(shown.voters, (*shown.endorsements, shown.endorsements[0])))


def test_strangers_endorse() -> None:
    shown = proof(2)
    stranger = endorse(JOB, b"", EPOCH, LEADER.id, Identity(b"s" * 32))
    with pytest.raises(RefusedError, match="not among the voters"):
        check(LeaderProof(shown.voters, (*shown.endorsements, stranger)))


@pytest.mark.parametrize(
    "changed",
    [{"job": b"k" * 32}, {"branch": b"other"}, {"epoch": EPOCH + 1}, {"leader": PEERS[1].id}],
    ids=lambda changed: next(iter(changed)),
)
def test_endorsement_of_something_else(changed: dict[str, object]) -> None:
    with pytest.raises(BadSignature):
        check(proof(3, **changed))


def test_signature_of_another_purpose() -> None:
    shown = proof(2)
    statement = codec.encode((JOB, b"", EPOCH, LEADER.id))
    assert ENDORSEMENT_DOMAIN != "grid/news/1"
    false = Endorsement(PEERS[2].public, PEERS[2].sign("grid/news/1", statement))
    with pytest.raises(BadSignature):
        check(LeaderProof(shown.voters, (*shown.endorsements, false)))


def test_leader_is_no_voter() -> None:
    shown = proof(5)
    with pytest.raises(RefusedError, match="not a voter"):
        check(LeaderProof(shown.voters[1:], shown.endorsements[1:]))


def test_group_of_which_nobody_is_known() -> None:
    with pytest.raises(RefusedError, match="known"):
        check(proof(5), (b"x" * 20,))


def test_no_voters_or_too_many() -> None:
    with pytest.raises(RefusedError, match="voters"):
        check(LeaderProof())
    with pytest.raises(RefusedError, match="too many"):
        check(LeaderProof((LEADER.id,) * (VOTERS_MAX + 1), proof(1).endorsements))


def test_leader_proof_survives_the_wire() -> None:
    shown = proof(3)
    assert codec.decode(codec.encode(shown), LeaderProof) == shown
    with pytest.raises(codec.CodecError):
        codec.decode(codec.encode((1, 2)), LeaderProof)


def test_branch_is_named_by_all_it_is_based_on() -> None:
    def child(**changed: object) -> Branch:
        based: dict[str, object] = {
            "last_term": 3,
            "last_index": 70,
            "state": b"state",
            "opener": LEADER.id,
            "epoch": 3,
            "version": 5,
            **changed,
        }
        return ROOT.child(**based)  # type: ignore[arg-type]

    branch = child()
    assert branch == child()
    assert (branch.ancestors, branch.base_epoch, branch.base_version) == ((b"",), 3, 5)
    others = [
        child(last_term=4),
        child(last_index=71),
        child(state=b"other"),
        child(opener=PEERS[1].id),
    ]
    others.append(branch.child(3, 70, b"state", LEADER.id, 3, 5))
    assert len({branch.name, *(other.name for other in others)}) == 6
    assert others[-1].ancestors == (b"", branch.name)
    assert codec.decode(codec.encode(branch), Branch) == branch


def confirmed(branch: Branch) -> Branch:
    return msgspec.structs.replace(branch, shown=len(branch.ancestors))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_shortened_ancestry_ranks_near_rivals_as_the_whole_one_does(seed, monkeypatch) -> None:
    """A history loses its majority again and again. A rival may branch off at each of its steps."""

    def histories() -> list[tuple[Branch, Branch]]:
        rng, line, pairs = random.Random(seed), [ROOT], []
        rate = rng.choice((0.05, 0.5, 1.0))

        def child_of(parent: Branch) -> Branch:
            child = parent.child(1, rng.randrange(9), b"", rng.randbytes(4), 1, 1)
            return confirmed(child) if rng.random() < rate else child

        for _ in range(100):
            line.append(child_of(line[-1]))
            pairs.append((line[-1], child_of(rng.choice(line[-4:-1]))))
        return pairs

    shortened = histories()
    monkeypatch.setattr(branches, "DEPTH_MAX", 1_000)
    for (one, rival), whole in zip(shortened, histories(), strict=True):
        assert len(one.bases) < len(one.ancestors) <= DEPTH_MAX
        assert (one.ancestors[0], one.is_shown) == (b"", whole[0].is_shown)
        assert precedes(one, rival) == precedes(*whole) != precedes(rival, one)


def test_history_after_a_thousand_outages_beats_each_of_its_forgotten_ancestors() -> None:
    line = [ROOT]
    for number in range(1_000):
        line.append(confirmed(line[-1].child(1, number % 7, b"", LEADER.id, 1, 1)))
    assert len(codec.encode(line[-1])) < 600
    for earlier in line[:-1]:
        assert wins((line[-1], 1, 1, False), (earlier, 1, 1, False))
        assert not wins((earlier, 1, 1, False), (line[-1], 1, 1, False))


def test_branch_of_the_first_version_is_the_root() -> None:
    assert codec.decode(msgspec.msgpack.encode([]), Branch) == ROOT
