"""The tests, with one folder for each part of the project. `CONTRIBUTING.md` has their rules."""

from typing import Any

PATIENCE_S = 150.0
"""The timeout of every wait in real time. It exists only to end a hang, and is long so that a slow
machine still passes.
"""


def seeds(first: int, count: int) -> list[Any]:
    """Return `count` seeds for `parametrize`. Seeds from `first` onwards are marked `slow`."""
    # Every command of every test imports this package, and should not have to import pytest.
    import pytest

    return [
        pytest.param(seed, marks=[pytest.mark.slow] if seed >= first else [])
        for seed in range(count)
    ]
