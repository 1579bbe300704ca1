"""Tests the leader's handling of reserved tasks, whose arguments come later and in any order."""

from __future__ import annotations

import pytest

from grid.protocol.errors import RefusedError
from grid.protocol.signed import StageOptions
from grid.scheduler.ledger import Ledger, StageState

F = b"f" * 32


def reserved(count: int, ordered: bool = False) -> tuple[Ledger, StageState]:
    ledger = Ledger()
    stage = ledger.open_stage("f", ordered, StageOptions(), F, 3)
    ledger.add_segments(0, count, [])
    return ledger, stage


def test_reserved_tasks_are_not_lost_do_not_throttle_and_take_no_result() -> None:
    ledger, stage = reserved(10)
    ledger.add_segments(0, 4, [(2, 64, ())])
    assert (stage.unsettled, ledger.missing(0)) == (2, [(4, 6)])
    with pytest.raises(RefusedError):
        ledger.complete(0, F, 3, 5)
    with pytest.raises(RefusedError):
        ledger.fail(0, F, 6, "raised")


def test_a_closed_stage_takes_the_arguments_of_its_reserved_tasks_once() -> None:
    ledger, stage = reserved(3)
    ledger.close_stage(0, 3)
    ledger.add_segments(0, 1, [(2, 64, ())])
    for first in (-1, 2, 3):
        with pytest.raises(RefusedError):
            ledger.add_segments(0, first, [(1, 64, ())])
    ledger.complete(0, F, 1, 3)
    assert not stage.complete
    assert ledger.cancel(0, 0, 1) == [(0, 1)]
    assert stage.complete
    assert stage.unsettled == 0


def test_pages_that_cross_the_cancellation_of_their_stage_leave_nothing_open() -> None:
    ledger, stage = reserved(3)
    ledger.cancel(0, 0, -1)
    ledger.add_segments(0, 1, [(1, 64, ())])
    ledger.add_segments(0, 5, [])
    assert stage.complete
    assert stage.unsettled == 0


def test_an_ordered_stage_skips_no_task() -> None:
    with pytest.raises(RefusedError, match="must be number 0, not 3"):
        reserved(3, ordered=True)
