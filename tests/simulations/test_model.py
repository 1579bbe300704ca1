"""Checks the model of the branches for three machines, and that each of its rules is needed."""

import pytest

from simulations.model import spin

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not spin.is_available(), reason="Spin or a C compiler is missing"),
]


@pytest.mark.parametrize("part", spin.PARTS)
def test_three_machines_and_three_branches_keep_the_properties(part):
    verdict = spin.check(part)
    assert verdict.error == ""
    # A model that blocks at once would have no violation either.
    assert verdict.states > 100_000


@pytest.mark.parametrize("rule", spin.RULES)
def test_model_without_a_rule_violates_a_property(rule):
    assert "assertion violated" in spin.check(spin.RULES[rule], without=[rule]).error
