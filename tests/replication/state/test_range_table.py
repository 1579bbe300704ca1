"""Compares a range table whose rows span several blocks with a plain list of task indexes."""

from itertools import combinations

import pytest

from grid.replication.state import range_table
from grid.replication.state.range_table import WIDTH, RangeTable

TASKS = 24


def test_every_cut_removes_exactly_its_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(range_table, "BLOCK_ROWS_MAX", 2)
    for lo, hi in combinations(range(TASKS + 1), 2):
        table = RangeTable()
        for first in range(0, TASKS, 2):
            table.put(first, first + 2, (0,) * (WIDTH - 1), None)
        removed = [task for row in table.cut(lo, hi) for task in range(*row[:2])]
        left = [task for row in table.overlapping(0, TASKS) for task in range(*row[:2])]
        assert removed == [*range(lo, hi)]
        assert left == [*range(lo), *range(hi, TASKS)]
