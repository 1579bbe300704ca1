"""Keeps a change from adding work to the path of every call without anyone noticing."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Callable
from types import FrameType

import pytest

from benchmarks.counts import bounds, gates, lockstep, simulated

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("count", "roles"),
    [
        pytest.param(lockstep.count, ("script", "worker"), id="script"),
        pytest.param(simulated.count, ("leader", "replicas"), id="peers"),
    ],
)
def test_python_calls_for_one_task_stay_within_their_bounds(
    count: Callable[[], dict[str, Counter[str]]], roles: tuple[str, ...]
) -> None:
    counts = count()
    recorded = {name for name in json.loads(bounds.RECORDED.read_text()) if name.endswith(roles)}
    assert {name for name, calls in counts.items() if calls} == recorded
    assert not bounds.exceeded(counts)


def test_a_generator_counts_once_on_every_python() -> None:
    source = "def numbers(): yield from (n for n in range(3))\nlist(numbers())"
    code = compile(source, "example.py", "exec")
    calls = gates.Calls()

    def see(frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and (name := calls.name_of(frame)):
            calls.add(name)

    sys.setprofile(see)
    try:
        exec(code, {"__name__": "grid"})
    finally:
        sys.setprofile(None)
    names = "grid.<module>", "grid.numbers", "grid.numbers.<locals>.<genexpr>"
    assert calls.counts == dict.fromkeys(names, 1)
