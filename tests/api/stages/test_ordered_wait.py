"""Tests that `as_completed` and `wait` report futures in the order in which they completed, even if
the script asks much later.
"""

from __future__ import annotations

import concurrent.futures
from concurrent.futures import FIRST_COMPLETED

import pytest

import grid
from grid.api.stages import ordered_wait
from grid.api.stages.outcomes import Outcome
from grid.api.stages.submit_stage import GridFuture
from tests import PATIENCE_S
from tests.api.fake_peer import FakePeer
from tests.api.test_calls import square


@pytest.fixture
def futures(peer: FakePeer) -> list[GridFuture]:
    """Return futures that have no result yet."""
    peer.release.clear()
    made = [grid.submit(square, x) for x in range(40)]
    assert all(isinstance(future, GridFuture) for future in made)
    return made  # type: ignore[return-value]


ORDER = [7, 3, 39, 0, 21, 20, 8]


def test_as_completed_begins_with_those_done_first(
    futures: list[GridFuture], peer: FakePeer
) -> None:
    for index in ORDER:
        futures[index].settle(Outcome(index))
    found = ordered_wait.as_completed(futures, 20)
    assert [next(found).result() for _ in ORDER] == ORDER
    futures[30].settle(Outcome(30))
    assert next(found) is futures[30]
    peer.release.set()
    assert {future.result(PATIENCE_S) for future in found} == {x * x for x in range(40)} - {
        x * x for x in [*ORDER, 30]
    }


def test_as_completed_may_be_given_up(futures: list[GridFuture]) -> None:
    futures[1].settle(Outcome(1))
    found = ordered_wait.as_completed(iter([*futures, futures[1]]))
    next(found)
    found.close()  # type: ignore[attr-defined]
    with pytest.raises(TimeoutError, match=r"39 \(of 40\)"):
        list(ordered_wait.as_completed(futures, 0.01))
    assert list(ordered_wait.as_completed([])) == []


def test_wait_for_the_first_gives_the_first(futures: list[GridFuture]) -> None:
    for index in ORDER:
        futures[index].settle(Outcome(index))
    pending, found = set(futures), []
    for _ in ORDER:
        done, pending = ordered_wait.wait(pending, 20, FIRST_COMPLETED)
        found += [future.result() for future in done]
    assert found == ORDER
    assert len(pending) == 40 - len(ORDER)
    assert len(ordered_wait.wait(futures, 0).done) == len(ORDER)


def test_cancelled_ones_have_their_place(futures: list[GridFuture]) -> None:
    futures[5].settle(Outcome(5))
    futures[2].cancel()
    futures[2].cancel()
    futures[9].settle(Outcome(9))
    found = ordered_wait.as_completed(futures[:10], 20)
    assert [futures.index(next(found)) for _ in range(3)] == [5, 2, 9]


def test_other_futures_are_left_to_the_standard_library(futures: list[GridFuture]) -> None:
    plain: concurrent.futures.Future[int] = concurrent.futures.Future()
    plain.set_result(1)
    futures[0].settle(Outcome(0))
    assert {future.result() for future in ordered_wait.as_completed([plain])} == {1}
    done, pending = ordered_wait.wait([plain, *futures], 20, FIRST_COMPLETED)
    assert done == {plain, futures[0]}
    assert len(pending) == 39


def test_sets_of_futures_have_one_order(futures: list[GridFuture]) -> None:
    assert [hash(future) for future in futures] == [
        hash((futures[0].stage.number, index)) for index in range(40)
    ]
