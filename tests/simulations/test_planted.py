"""Tests the simulation's checkers by deliberately planting bugs in the product.

The checkers must find each bug within 200 seeds of a scenario in which the bug does harm.
"""

from __future__ import annotations

import pytest

from simulations import scenario, world
from simulations.experiments.planted import BUGS, WHERE

SEEDS = 200


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_caught(bug: str) -> None:
    of = scenario.load(WHERE[bug])
    for seed in range(1, SEEDS + 1):
        with BUGS[bug]():
            planted = world.run(of, seed)
        # The same seed must pass without the bug, which shows that the bug caused the failure.
        if not planted.ok and world.run(of, seed).ok:
            return
    pytest.fail(
        f"a product that {bug} ran {SEEDS} worlds of {of.name} without a violation of its own"
    )
