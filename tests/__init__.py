"""Tests of the grid, one folder a part of it; `CONTRIBUTING.md` has their rules."""

from typing import Any

import pytest

PATIENCE_S = 150.0
"""The deadline of every wait that does not run in virtual time: it ends a hang, and asks no speed
of the machine.
"""


def seeds(first: int, count: int) -> list[Any]:
    """For `parametrize`: so many seeds, of which all but the first few belong to the long part."""
    return [
        pytest.param(seed, marks=[pytest.mark.long] if seed >= first else [])
        for seed in range(count)
    ]
