"""Runs a seeded sample of the oracle on real peers."""

import pytest

from tests.e2e.transfers.oracle import real_peers
from tests.e2e.transfers.oracle.draws import draw, with_cuts

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

CI_SEEDS = 6, 7, 149, 255, 472
"""Two jobs append rows in 6, and a machine is lost in 7. Release 0.14.0 loses a retried shell's
edit to `--file` in 255, and an edit at home to a retried shell in 472. Edits follow live
into a shell whose machine is then lost in 149.
"""
SEEDS = [
    pytest.param(seed, marks=[] if seed in CI_SEEDS else [pytest.mark.full])
    for seed in sorted({*CI_SEEDS, *range(1, 25)})
]


@pytest.mark.parametrize("seed", SEEDS)
def test_no_content_is_lost(seed):
    if (outcome := real_peers.check(draw(seed))).broken_rule:
        pytest.fail(str(outcome), pytrace=False)


@pytest.mark.parametrize("seed", [63, pytest.param(217, marks=pytest.mark.full)])
def test_interruptions_cost_nothing(seed):
    if (outcome := real_peers.check(with_cuts(draw(seed)))).broken_rule:
        pytest.fail(str(outcome), pytrace=False)
