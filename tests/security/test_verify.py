"""Tests the rules by which `--verify` checks, trusts and quarantines peers."""

from __future__ import annotations

import array
import datetime
import os
import pickle
import random
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity, PeerId
from dht.core.membership import ROLES, Membership
from grid.api.pickling import serialize
from grid.ipc.verification import (
    CHANCE,
    CLOCK,
    LOCAL,
    MACHINE,
    NUMERIC,
    TRUST_RESULTS,
    Mode,
    parse_mode,
)
from grid.peer.policy.quarantine import Quarantine
from grid.protocol.errors import RefusedError
from grid.protocol.evidence import QUARANTINE_S, RECEIPT_DOMAIN, Receipt
from grid.protocol.messages import Evidence
from grid.protocol.signed import Signed, sign
from grid.replication.state.job_state import JobState
from grid.replication.state.snapshot import decode_state, encode_state
from grid.scheduler.verify import differences
from grid.scheduler.verify.decision import Basis, Vote
from grid.scheduler.verify.findings import Findings
from grid.scheduler.verify.owners import Owners
from grid.scheduler.verify.trust import Trust
from grid.scheduler.verify.validator import Conditions, DecidedTask, Validator
from grid.worker import result_hashes
from grid.worker.child.probe import Probe
from simulations.experiments import sabotage
from tests.doubles.material import LEADER, MEMBERSHIP, NOW_S, OTHER, THIEF

ME, A, B, C, D = (PeerId(name) for name in (b"me", b"a", b"b", b"c", b"d"))
SEEN: list[int] = []


class Panel:
    """A validator, and peers that run its requests at once. Each peer has a different owner."""

    def __init__(
        self,
        *peers: PeerId,
        share: float = 1.0,
        seed: int = 0,
        trust: Trust | None = None,
        cause: str = "",
    ) -> None:
        mode = Mode(2, share, TRUST_RESULTS)
        self.validator = Validator(
            mode, ME, trust or Trust(), random.Random(seed), lambda right, other: cause, 0.0
        )
        self.now = Conditions({peer: peer for peer in peers}, 0.0, 100.0)
        self.task = 0

    def run(self, peer: PeerId | None, *liars: PeerId, reads: int = 0) -> DecidedTask | None:
        """A peer runs a new task. Return what comes of it."""
        self.task += 1
        while peer is not None:
            vote = Vote(
                peer,
                self.now.able[peer],
                b"wrong" if peer in liars else b"right",
                probed=True,
                reads=reads,
            )
            for decided in self.validator.take(0, {self.task: vote}, self.now):
                return decided
            peer = self.validator.ballots[0][self.task].checker
        return None

    def decide(self, peer: PeerId, *liars: PeerId, reads: int = 0) -> DecidedTask:
        decided = self.run(peer, *liars, reads=reads)
        assert decided is not None
        return decided


def test_trust_is_earned_by_valid_results_and_lost_by_one_bad_one() -> None:
    panel = Panel(ME, A, share=0.1)
    bases = [panel.decide(A).decision.basis for _ in range(TRUST_RESULTS + 1000)]
    assert bases[:TRUST_RESULTS] == [Basis.AGREED] * TRUST_RESULTS
    assert 70 < bases[TRUST_RESULTS:].count(Basis.AGREED) < 130
    caught = next(each for _ in range(1000) if (each := panel.decide(A, A)).decision.dissent)
    assert (caught.decision.witnesses[0].peer, caught.liars) == (ME, [])  # word against word
    assert {panel.decide(A).decision.basis for _ in range(TRUST_RESULTS)} == {Basis.AGREED}


def test_neither_the_same_owner_nor_a_volunteer_confirms_a_result() -> None:
    panel = Panel()
    panel.now = panel.now._replace(able={A: A, B: A})
    assert panel.run(A) is None
    assert not panel.validator.take(0, {1: Vote(C, C, b"right")}, panel.now)


@pytest.mark.parametrize("seed", range(5))
def test_colluders_in_the_majority_frame_nobody(seed: int) -> None:
    panel = Panel(ME, A, B, C, D, seed=seed)
    assert {panel.decide(A, B, C, D).decision.witnesses[0].hash for _ in range(30)} == {b"right"}
    assert sorted(panel.validator.trust.quarantined) == [B, C, D]


def test_leader_alone_against_a_quorum_decides_nothing() -> None:
    assert Panel(ME, A, B).decide(ME, ME).decision.basis is Basis.CONTRADICTED


def test_leader_without_slots_goes_by_the_majority_and_never_by_a_tie() -> None:
    assert Panel(A, B, C).decide(A, A).liars == [A]
    assert Panel(A, B).run(A, A) is None


def test_time_stamps_that_agree_by_chance_convict_nobody() -> None:
    decided = Panel(ME, A, B).decide(A, A, reads=CLOCK)
    assert (decided.liars, [cause for _, cause in decided.decision.dissent]) == (
        [],
        ["it reads the clock"],
    )


@pytest.mark.parametrize("witnesses", [(ME, B), (ME,)])
def test_later_leader_fails_the_job_when_it_catches_a_peer_that_an_earlier_one_trusted(
    witnesses: tuple[PeerId, ...],
) -> None:
    failures: list[str] = []

    def lead(state: JobState) -> Findings:
        recorder = SimpleNamespace(record=state.apply, tell=lambda key, text: None)
        return Findings(
            state.notes,
            cast(Any, recorder),
            lambda peers: b"+".join(peers).decode(),
            failures.append,
        )

    first = lead(state := JobState())
    panel = Panel(ME, A, B, C, share=0.1, trust=first.trust)
    assert first.record_decisions(
        "f", [panel.decide(C, C), *(panel.decide(A) for _ in range(2 * TRUST_RESULTS))]
    )
    second = lead(decode_state(encode_state(state)))
    assert (second.describe(), second.trust.quarantined) == (first.describe(), [C])
    assert not second.record_decisions("f", [Panel(A, *witnesses, trust=second.trust).decide(A, A)])
    assert "output may be wrong" in failures[0]


def test_difference_that_may_have_grown_from_rounding_is_no_lie_but_fails_a_job_that_relied_on_it() -> (
    None
):
    def probed(value: Any) -> bytes:
        return result_hashes.join([pickle.dumps(value, 5)], NUMERIC)

    assert [
        differences.explain(probed((1, 0.5)), probed(other)) for other in ((1, 0.7), (2, 0.7))
    ] == [differences.DRIFT, ""]
    failures: list[str] = []
    findings = Findings({}, cast(Any, SimpleNamespace(record=id, tell=max)), str, failures.append)
    panel = Panel(ME, A, B, share=0.1, trust=findings.trust, cause=differences.DRIFT)
    assert findings.record_decisions(
        "f", [panel.decide(A, A), *(panel.decide(A) for _ in range(2 * TRUST_RESULTS))]
    )
    assert not findings.record_decisions("f", [panel.decide(A, A) for _ in range(100)])
    assert (findings.trust.quarantined, findings.trust.streaks[A]) == ([], 0)
    assert differences.DRIFT in failures[0]


def member(sponsor: Membership, identity: Identity) -> Membership:
    return Membership(
        sponsor.grid, identity, sponsor.admit(identity.public, ROLES["member"], b"", NOW_S)
    )


def test_owners_that_a_member_makes_up_count_as_that_member() -> None:
    minter, other = member(MEMBERSHIP, THIEF), member(MEMBERSHIP, OTHER)
    puppet = member(minter, Identity(b"1" * 32))
    owners, members = (
        Owners({other.owner}),
        (member(puppet, Identity(b"2" * 32)), puppet, minter, other, MEMBERSHIP),
    )
    assert [owners.of(each.chain) for each in members] == [THIEF.id] * 3 + [OTHER.id, LEADER.id]


def receipt(signer: Identity, value: bytes, segment: bytes = b"arguments", lo: int = 7) -> Signed:
    return sign(Receipt(b"j" * 32, 0, b"f", segment, lo, value * 16), RECEIPT_DOMAIN, signer)


def test_evidence_is_checked_by_all_and_binds_only_its_judges_owner(tmp_path: Path) -> None:
    sent: list[Evidence] = []

    def quarantine(who: Membership, now_s: float = NOW_S) -> Quarantine:
        return Quarantine(
            tmp_path / who.owner.hex(),
            who,
            lambda: now_s,
            lambda _, each: sent.append(each),
            lambda: [A],
        )

    judge, other = quarantine(MEMBERSHIP), member(MEMBERSHIP, OTHER)
    wrong, own, witness = receipt(THIEF, b"w"), receipt(LEADER, b"r"), receipt(OTHER, b"r")
    for frame in (
        (receipt(THIEF, b"r"), own, witness),
        (receipt(THIEF, b"w", segment=b"other arguments"), own, witness),
        (receipt(THIEF, b"w", lo=8), own, witness),
        (replace(receipt(OTHER, b"w"), key=THIEF.public), own, witness),
        (wrong, own, own),
        (wrong, witness, own),
        (wrong, own, receipt(OTHER, b"x")),
    ):
        with pytest.raises((RefusedError, BadSignature)):
            judge.accuse(7, frame)
    judge.accuse(7, (wrong, own, witness))
    (evidence,) = sent
    with pytest.raises(RefusedError):
        quarantine(other).hear(A, replace(evidence, chain=other.chain))
    quarantine(other).hear(A, evidence)
    assert [quarantine(other).bars(owner.id, THIEF.id) for owner in (LEADER, OTHER)] == [
        True,
        False,
    ]
    assert not quarantine(other, NOW_S + QUARANTINE_S).findings()


def segment(value: Any) -> bytes:
    return b"".join(serialize.dump_results([value]))


@pytest.mark.parametrize(
    ("right", "other", "cause"),
    [
        ({"sum": 0.1 + 0.2 + 0.3}, {"sum": 0.3 + 0.2 + 0.1}, differences.ROUNDING),
        ("is 0.6", "is 0.6000000000000001", differences.ROUNDING),
        (array.array("f", [1, 2, 3]), array.array("f", [1, 2.000001, 3]), differences.ROUNDING),
        ({0, 8}, {*[8], 0}, differences.ORDER),
        (["ab", "ab"], ["ab", b"ab".decode()], differences.ORDER),
        (0.6, 0.61, ""),
        (10**9, 10**9 + 1, ""),
        (True, False, ""),
        ([1, 2], (1, 2), ""),
        (array.array("q", [1, 2, 3]), array.array("q", [1, 2, 4]), ""),
    ],
)
def test_honest_differences_are_told_from_wrong_values(right: Any, other: Any, cause: str) -> None:
    assert segment(right) != segment(other)
    assert differences.explain(segment(right), segment(other)) == cause


@pytest.mark.parametrize(
    ("function", "reads"),
    [
        (time.time_ns, CLOCK),
        (datetime.date.today, CLOCK),
        (os.getpid, MACHINE),
        (socket.gethostname, MACHINE),
        (Path(os.devnull).read_bytes, LOCAL),
        (Path("/no/such/file").exists, LOCAL),
        (Path.home, LOCAL),
        (lambda: time.mktime((2000, 1, 1, 0, 0, 0, 0, 0, 0)), LOCAL),
        (Path(random.__file__).read_bytes, 0),
        (lambda: os.environ.get("LEARNING_RATE"), 0),
        (random.Random, CHANCE),
        (lambda: random.Random(1), 0),
        (lambda: "now", CLOCK),
        (lambda: SEEN.append(1), LOCAL),
        (dict, 0),
    ],
)
def test_probe_sees_what_varies(function: Callable[[], Any], reads: int) -> None:
    probe = Probe(lambda _: function())
    probe(None)
    assert probe.reads & ~NUMERIC == reads


def test_damaged_results_are_refused_or_have_other_hashes() -> None:
    values, rng = [1, "two 2.0", (3.0, b"12345678")], random.Random(1)
    whole = result_hashes.join([pickle.dumps(value, 5) for value in values])
    singles = cast(list[bytes], result_hashes.split(whole, 3))
    for _ in range(1000):
        data = bytearray(whole)
        data[rng.randrange(len(data))] = rng.randrange(256)
        differences.explain(whole, bytes(data))
        with suppress(RefusedError):
            for value, right, part in zip(
                values, singles, cast(list[bytes], result_hashes.split(bytes(data), 3)), strict=True
            ):
                differences.explain(right, part)
                assert result_hashes.hash_of(part) != result_hashes.hash_of(
                    right
                ) or serialize.load_results(part) == [value]


@pytest.mark.parametrize(
    "text", ["spot", "spot:0%", "spot:101%", "spot:nan%", "quorum:1", "quorum:10", "all"]
)
def test_mode_that_makes_no_sense_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="quorum:N"):
        parse_mode(text)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["once-trusted", "always"])
def test_saboteur_is_caught_and_no_wrong_result_has_status_0(kind: str) -> None:
    report = sabotage.run(kind, seed=1, peers=4, tasks=800)
    assert not report.violations
    assert (report.counters["caught"], report.counters["wrong with status 0"]) == (1, 0)
