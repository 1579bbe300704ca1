"""Keeps the table of the tests' processor time, from which `tiers.py` fills its budgets.

`pytest --record-costs` measures all tests but the full tier, and updates `costs.json`. With paths
or `-m`, it measures only those tests. The table has one row for each test function and kind of
case, with the seconds of all those cases together, including their fixtures and their processes.

Only the ratios between the rows matter, but the budgets are in the same seconds. If your machine is
much faster or slower than the one that filled the table, measure all tests and adjust the budgets.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from collections import Counter
from collections.abc import Container, Generator
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest

from grid.platform import processes

TABLE = Path(__file__).with_name("costs.json")
PLAIN, JOURNEY, HEAVY, FULL = "plain", "journey", "heavy", "full"


class Row(NamedTuple):
    """The cases of one test function that are of one kind."""

    file: str
    kind: str
    function: str


def row_of(node_id: str, marks: Container[str]) -> Row:
    """Return the row to which a test with these marks belongs."""
    file, _, name = node_id.partition("::")
    if "journey" in marks:
        kind = JOURNEY
    elif "full" in marks:
        kind = FULL
    else:
        kind = HEAVY if "real" in marks or "long" in marks else PLAIN
    return Row(file, kind, name.partition("[")[0])


def load() -> dict[Row, float]:
    """Return the seconds of each row."""
    return {
        Row(file, kind, function): seconds
        for file, kinds in json.loads(TABLE.read_text()).items()
        for kind, functions in kinds.items()
        for function, seconds in functions.items()
    }


def processor_s() -> float:
    """Return the processor time of this process and its descendants, whether they run or not.

    A process that has left this tree, such as the peer of `grid join -d`, is missed.
    """
    times = os.times()
    total_s = time.process_time() + times.children_user + times.children_system
    waiting = processes.children(os.getpid())
    while waiting:
        pid = waiting.pop()
        waiting += processes.children(pid)
        with contextlib.suppress(psutil.Error):
            total_s += sum(psutil.Process(pid).cpu_times()[:4])
    return total_s


class Meter:
    """Attaches each test's processor time to its last report, which reaches the main process."""

    def __init__(self) -> None:
        self._last_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._last_s = processor_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, item: pytest.Item, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        if call.when == "teardown":
            before_s, self._last_s = self._last_s, processor_s()
            row = row_of(item.nodeid, {mark.name for mark in item.iter_markers()})
            item.user_properties.append(("cost", (*row, max(0.0, self._last_s - before_s))))
        return (yield)


class Recorder:
    """Collects the tests' costs in the main process, and writes the table at the end."""

    def __init__(self) -> None:
        self._measured: dict[Row, float] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            *row, seconds = dict(report.user_properties)["cost"]
            self._measured[Row(*row)] += seconds

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        table: dict[str, dict[str, dict[str, float]]] = {}
        for (file, kind, function), seconds in (load() | self._measured).items():
            path = session.config.rootpath / file
            if path.exists() and function.partition("::")[0] in path.read_text("utf-8"):
                table.setdefault(file, {}).setdefault(kind, {})[function] = round(seconds, 3)
        TABLE.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n")
