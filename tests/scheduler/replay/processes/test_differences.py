"""Tests replays, in real processes, in which equal arguments are pickled to different bytes.

A replay is a rerun of the script after a failure. Only real differences may count as changes.
"""

from __future__ import annotations

import pytest

from tests.scheduler.replay.processes.conftest import Play
from tests.scheduler.replay.processes.leader import Run, Stage

pytestmark = pytest.mark.slow

BY_ADDRESS = """
import grid, time
class A: pass
class B: pass
class C: pass
class D: pass
KINDS = {A, B, C, D, int, None, len, time.sleep}   # in the order of their addresses
def name(kind): return getattr(kind, "__name__", str(kind))
def work(item):
    n, kinds = item
    return n, sorted(map(name, kinds)), len(KINDS)
print(list(grid.map(work, [(n, set(KINDS)) for n in range(30)])))
"""

CLOCK = """
import grid, time
STARTED = time.time()
def work(item): return item[0] * 2
items = [(n, [STARTED] if n % 10 == 3 else [f"text{n}"], {n: (n, 1.5)}) for n in range(40)]
print(list(grid.map(work, items)))
"""


def ask_of_each_segment(run: Run) -> None:
    """Have the script compare each batch of arguments whose bytes differ from the recorded
    batch.
    """

    def compare(run: Run, stage: Stage, first: int) -> None:
        assert run.earlier is not None
        (recorded,) = run.earlier.stages
        (old,) = [data for at, _, data in recorded.segments if at == first]
        (count, new) = next((count, data) for at, count, data in stage.segments if at == first)
        run.ask(old, new, stage.number, first, count)

    run.compare = compare


def answered(run: Run) -> set[int]:
    """Return the indexes of the tasks whose arguments the script found to be unchanged."""
    return {index for ranges in run.same.values() for lo, hi in ranges for index in range(lo, hi)}


async def test_order_of_addresses_is_no_difference(play: Play) -> None:
    first = await play(BY_ADDRESS)
    for _ in range(2):
        again = await play(BY_ADDRESS, first, prepare=ask_of_each_segment)
        assert again.stdout == first.stdout
        assert answered(again) == {index for _, index in again.reruns}


async def test_clock_in_arguments_makes_only_those_items_differ(play: Play) -> None:
    first = await play(CLOCK)
    again = await play(CLOCK, first, prepare=ask_of_each_segment)
    assert again.maps != first.maps
    assert {index for _, index in again.reruns} - answered(again) == {3, 13, 23, 33}


async def test_clock_that_only_other_functions_use_makes_no_difference(play: Play) -> None:
    source = CLOCK.replace("[STARTED] if", "[0] if")
    source = source.replace(
        "def work",
        "def elapsed(): return time.time() - STARTED\nclass Timer: began = time.time()\ndef work",
    )
    first = await play(source)
    again = await play(source, first)
    assert again.reruns == []


async def test_clock_in_the_function_makes_it_another(play: Play) -> None:
    source = CLOCK.replace("return item[0] * 2", "return item[0] * 2, len([STARTED])").replace(
        "[STARTED] if", "[0] if"
    )
    first = await play(source)
    again = await play(source, first)
    assert {index for _, index in again.reruns} == set(range(40))
