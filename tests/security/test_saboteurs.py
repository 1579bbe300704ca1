"""Tests the validator of `--verify` in isolation, against peers that return false results.

The scenarios come from `simulations.experiments.sabotage`, and are cheap enough to run with many
seeds.
"""

from __future__ import annotations

import random
from collections import Counter
from itertools import count, islice

import pytest

from dht.core.identity import PeerId
from grid.ipc.verification import TRUST_RESULTS, TRUSTED_SHARE, Mode
from grid.scheduler.verify.decision import Basis, Vote
from grid.scheduler.verify.escrow import LAG_S
from grid.scheduler.verify.trust import Trust
from grid.scheduler.verify.validator import Conditions, Validator
from simulations.experiments.sabotage import KINDS, Saboteur

PEERS = [PeerId(bytes([number])) for number in range(20)]
ME, A, B = PEERS[:3]
GRANT, BATCH, TASK_S = 50, 5, 0.01


def validator_of(trust: Trust, rng: random.Random, share: float = TRUSTED_SHARE) -> Validator:
    return Validator(Mode(2, share, TRUST_RESULTS), ME, trust, rng, lambda right, other: "", 0.0)


def job(
    kind: Saboteur,
    peers: list[PeerId],
    tasks: int,
    caught: list[PeerId],
    rng: random.Random,
    total: Counter[str],
) -> bool:
    """Run a job in which the last two peers are saboteurs. Return whether the job finished."""
    validator, begun, runs, relied = (
        validator_of(Trust(quarantined=caught), rng),
        0,
        Counter[PeerId](),
        set[frozenset[PeerId]](),
    )
    queues: dict[PeerId, list[int]] = {peer: [] for peer in peers}
    lost: list[int] = []
    end, total["late runs"] = total["results"] + tasks, 0
    for step in count():
        peer, able = peers[step % len(peers)], {each: each for each in peers if each not in caught}
        queue = queues[peer]
        if peer in caught:
            lost += [task for task in queue if task not in validator.open[0]]
            queue.clear()
        elif not queue:
            new = min(GRANT, validator.room(peer, 0, 1), tasks - begun)
            queue += [task for _, lo, hi in validator.due[peer].ranges() for task in range(lo, hi)]
            queue += [*lost, *range(begun, begun + new)]
            begun, lost = begun + new, []
            del validator.due[peer]
        votes = {}
        for task in islice(queue, BATCH):
            runs[peer] += 1
            total["late runs"] += task >= tasks // 2
            lies = peer in peers[-2:] and runs[peer] > kind.honest and rng.random() < kind.share
            votes[task] = Vote(
                peer, peer, (b"wrong" if kind.colludes else peer) if lies else b"right", probed=True
            )
        del queue[:BATCH]
        now = Conditions(able, TASK_S, step // len(peers) * BATCH * TASK_S, begun < tasks)
        decisions = validator.take(0, votes, now) + (
            validator.sweep(0, now) if step % (20 * len(peers)) == 0 else []
        )
        relied.update(
            frozenset(vote.peer for vote in each.decision.witnesses) for each in decisions
        )
        if caught and any(map({*caught}.issuperset, relied)):
            return False
        total["results"] += len(decisions)
        total["wrong"] += sum(each.decision.witnesses[0].hash != b"right" for each in decisions)
        if total["results"] >= end:
            break
    return True


def world(kind: Saboteur, seed: int, peers: int, tasks: int) -> Counter[str]:
    total, caught, rng = Counter[str](), list[PeerId](), random.Random(seed)
    while not job(kind, PEERS[:peers], tasks, caught, rng, total):
        total["failed"] += 1
    assert set(caught) <= set(PEERS[peers - 2 : peers])
    return total


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_peer_that_turns_liar_once_trusted_gets_nothing_through(seed: int) -> None:
    assert (
        world(KINDS["once-trusted"]._replace(colludes=False), seed, peers=5, tasks=1500)["wrong"]
        == 0
    )


def test_no_long_stretch_of_a_batch_escapes_the_sample_and_nothing_leaves_before_its_check() -> (
    None
):
    validator, now = (
        validator_of(Trust({A: TRUST_RESULTS}), random.Random(1)),
        Conditions({A: A, B: B}, 0.0, 0.0),
    )
    assert not validator.take(0, {task: Vote(A, A, b"right") for task in range(512)}, now)
    assert not validator.sweep(0, now := now._replace(now_s=LAG_S))
    sample = validator.due[B].of(0)
    assert max(hi - lo for lo, hi in sample.gaps(0, 512)) < 64
    assert (
        len(validator.take(0, {task: Vote(B, B, b"right") for task in sample.indexes()}, now))
        == 512
    )


def test_results_do_not_wait_long_for_later_ones() -> None:
    validator, now = (
        validator_of(Trust({A: TRUST_RESULTS}), random.Random(1), 0.0),
        Conditions({A: A}, 0.0, 0.0, queued=True),
    )
    assert not validator.take(0, {0: Vote(A, A, b"right")}, now)
    assert [each.decision.basis for each in validator.sweep(0, now._replace(now_s=LAG_S))] == [
        Basis.TRUSTED
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [3, pytest.param(30, marks=pytest.mark.full)])
@pytest.mark.parametrize("share", [1, 0.3, 0.1, 0.03, 0.02, 0.01, 0.003])
def test_a_tenth_of_saboteurs_at_any_rate(share: float, seeds: int) -> None:
    tasks = 10_000
    worlds = [
        world(KINDS["once-trusted"]._replace(share=share), seed, len(PEERS), tasks)
        for seed in range(seeds)
    ]
    total, each = (
        sum(worlds, Counter[str]()),
        sorted(1000 * found["wrong"] / found["results"] for found in worlds),
    )
    wrong, extra = (
        1000 * total["wrong"] / total["results"],
        2 * total["late runs"] / tasks / len(worlds) - 1,
    )
    print(
        f"{share}: {wrong:.2f} in 1,000, at worst {each[-1]:.2f}, over 1 in {sum(x > 1 for x in each)} worlds; {extra:.1%}"
    )
    assert wrong <= 1
    assert extra <= 0.15
