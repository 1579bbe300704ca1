"""Tests the simulation's checkers by deliberately planting bugs in the product.

The checkers must find each bug within 200 seeds of a scenario in which the bug does harm. The
seed that `test_worlds.py` runs comes first, and should be one that reveals the bug. Any change to
the peers' messages changes the worlds, so the other seeds are still tried if that one misses it.
"""

from __future__ import annotations

from functools import cache

import pytest

from simulations import scenario, world
from simulations.experiments.planted import BUGS, WHERE
from tests.simulations.test_worlds import seeds_of

pytestmark = pytest.mark.slow


SEEDS = 200
FIRST = {
    "lets a minority failure end the job everywhere": (154,),
    "survives only a few outages": (841,),
    "keeps a removal from machines that were away": (25,),
}
"""The revealing seeds of bugs that share their scenario with others."""


class UntilViolation(world.World):
    """A world that ends at its first violation."""

    def violation(self, text: str, error: BaseException | None = None) -> None:
        super().violation(text, error)
        self.nursery.cancel_scope.cancel()


@cache
def is_clean(name: str, seed: int) -> bool:
    """Return whether a world passes without a bug, unless `test_worlds.py` demands that anyway."""
    return seed in seeds_of(name) or world.run(scenario.load(name), seed).ok


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("bug", BUGS)
def test_planted_bug_is_caught(bug: str) -> None:
    of = scenario.load(WHERE[bug])
    first = (*FIRST.get(bug, ()), *seeds_of(of.name))
    for seed in dict.fromkeys((*first, *range(1, SEEDS + 1))):
        with BUGS[bug]():
            planted = world.run(of, seed, make=UntilViolation)
        # A patch that no longer fits the product crashes, which proves nothing about the checkers.
        assert not any("AttributeError" in text for text in planted.violations)
        # The same seed must pass without the bug, which shows that the bug caused the failure.
        if not planted.ok and is_clean(of.name, seed):
            return
    pytest.fail(
        f"a product that {bug} ran {SEEDS} worlds of {of.name} without a violation of its own"
    )
