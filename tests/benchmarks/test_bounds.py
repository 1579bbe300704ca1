"""Keeps a change from adding work to the path of every call without anyone noticing."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable

import pytest

from benchmarks.counts import bounds, lockstep, simulated

pytestmark = pytest.mark.slow

WITHOUT_LAZY_IMPORTS = pytest.mark.skipif(
    sys.version_info >= (3, 15), reason="the bounds lack the calls that look for lazy imports"
)


@pytest.mark.parametrize(
    ("count", "roles"),
    [
        pytest.param(lockstep.count, ("script", "worker"), id="script", marks=WITHOUT_LAZY_IMPORTS),
        pytest.param(simulated.count, ("leader", "replicas"), id="peers", marks=pytest.mark.slow),
    ],
)
def test_python_calls_for_one_task_stay_within_their_bounds(
    count: Callable[[], dict[str, Counter[str]]], roles: tuple[str, ...]
) -> None:
    counts = count()
    recorded = {name for name in json.loads(bounds.RECORDED.read_text()) if name.endswith(roles)}
    assert {name for name, calls in counts.items() if calls} == recorded
    assert not bounds.exceeded(counts)
