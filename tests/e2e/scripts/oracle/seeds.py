"""Says which generator a seed belongs to."""

from __future__ import annotations

from tests.e2e.scripts.oracle.generator import Generator
from tests.e2e.scripts.oracle.programs import Program
from tests.e2e.scripts.oracle.python_315 import NewGenerator, NewWideGenerator
from tests.e2e.scripts.oracle.wide_generator import WideGenerator

FIRST_WIDE_SEED = 201
"""The programs below this seed stay as they are, because `test_oracle.py` has verdicts for them."""
NODES_EVERY = 4
"""From there on, each fourth program is still one about shared nodes."""
FIRST_315_SEED = 233
PYTHON_315_EVERY = 8
"""From that seed on, two of this many programs need Python 3.15, one of each generator."""


def generate(seed: int) -> Program:
    """Return the program for a seed."""
    variants = {1: NewGenerator, 5: NewWideGenerator}
    if seed >= FIRST_315_SEED and (variant := variants.get(seed % PYTHON_315_EVERY)):
        return variant(seed).program()
    is_wide = seed >= FIRST_WIDE_SEED and seed % NODES_EVERY != 0
    return (WideGenerator if is_wide else Generator)(seed).program()
