"""Says which generator a seed belongs to."""

from __future__ import annotations

from tests.e2e.scripts.oracle.generator import Generator
from tests.e2e.scripts.oracle.programs import Program
from tests.e2e.scripts.oracle.wide_generator import WideGenerator

FIRST_WIDE_SEED = 201
"""The programs below this seed stay as they are, because `test_oracle.py` has verdicts for them."""
NODES_EVERY = 4
"""From there on, each fourth program is still one about shared nodes."""


def generate(seed: int) -> Program:
    """Return the program for a seed."""
    is_wide = seed >= FIRST_WIDE_SEED and seed % NODES_EVERY != 0
    return (WideGenerator if is_wide else Generator)(seed).program()
