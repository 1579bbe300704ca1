"""Runs a seeded sample of the oracle on real peers."""

import pytest

from tests.e2e.resuming.oracle import real_peers
from tests.e2e.resuming.oracle.draws import draw

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

CI_SEED = 6
"""It has a power cut, a kill and a stop, and the data disk is away twice."""
SEEDS = [
    pytest.param(seed, marks=[] if seed == CI_SEED else [pytest.mark.full]) for seed in range(1, 31)
]


@pytest.mark.parametrize("seed", SEEDS)
def test_safe_save_is_never_lost(seed):
    outcome = real_peers.check(draw(seed, is_short=True))
    if outcome.verdict == "wrong":
        pytest.fail(str(outcome), pytrace=False)
