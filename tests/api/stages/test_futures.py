"""Our futures skip `Future.__init__`, so these tests check that they get the same initial state."""

from __future__ import annotations

import concurrent.futures

import pytest

from grid.api.stages.futures import OrderedFuture
from grid.api.stages.outcomes import Outcome
from tests import PATIENCE_S
from tests.program import until


def test_a_new_future_has_the_state_of_a_standard_one() -> None:
    ours, standard = vars(OrderedFuture()), vars(concurrent.futures.Future())
    assert ours | {"_condition": None} == standard | {"_condition": None}


def test_all_threads_that_wait_for_a_future_get_its_result() -> None:
    future = OrderedFuture()
    with pytest.raises(TimeoutError):
        future.result(0)
    with concurrent.futures.ThreadPoolExecutor(3) as threads:
        waits = [threads.submit(future.result, 2 * PATIENCE_S) for _ in range(3)]
        until(lambda: len(future._condition.sleepers) == 3, "all three wait")
        future.settle(Outcome(7))
        assert [wait.result(PATIENCE_S) for wait in waits] == [7, 7, 7]
