"""A pytest plugin that divides the tests into three tiers, and selects those that CI runs.

| Tier    | Command          | Tests                                                              |
| ------- | ---------------- | ------------------------------------------------------------------ |
| `quick` | `pytest`         | The journeys, and the cheapest other tests up to a fixed budget.   |
| `slow`  | `pytest -m slow` | All tests that are in neither of the other tiers.                  |
| `full`  | `pytest -m full` | The tests with that mark, which need much time or a special host.  |

`pytest -m slow --share` runs the slow tests that are marked `essential`, and a share of the others
that depends on the commit (see `budgets.py`). Naming a folder or a file runs all its tests that are
not marked `long`, whatever they cost. A new test is slow until it is measured (see `costs.py`).
"""

from __future__ import annotations

import fcntl
import os
from collections import Counter
from collections.abc import Generator, Iterable, Sequence
from pathlib import Path

import pytest

from tests import budgets, costs
from tests.costs import Row

TIERS = ("quick", "slow", "full")
COSTS = costs.load()
QUICK = budgets.quick_rows(COSTS)
CHEAPEST_SLOW = budgets.quick_rows(COSTS, budgets.ALWAYS_S) - QUICK
QUICK_FILES = {row.file for row in QUICK}
FULL_TIMEOUT_S = 3600
"""The time after which a test of the full tier counts as hung. Some take ten minutes if busy."""
PROCESSES_PER_CORE = {"quick": 1.0, "slow": 1.5}
"""Tests on real processes spend a third of their time waiting, while the quick tests hardly wait.
More processes would only make each test last longer, and its peers' heartbeats cost more.
"""


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.addoption
    add("--record-costs", action="store_true", help="measure the tests, and update costs.json")
    add("--share", action="store_true", help="run only the share that CI runs for this commit")
    add("--part", metavar="K/N", help="run only one of N parts of about equal cost")


def _names_paths(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS


def _selection(config: pytest.Config) -> str:
    """Return the expression of marks that selects the tests of this run."""
    if config.option.markexpr:
        return str(config.option.markexpr)
    if config.option.record_costs:
        return "not full"
    return "not long" if _names_paths(config) or config.option.keyword else "quick"


def pytest_configure(config: pytest.Config) -> None:
    config.option.markexpr = _selection(config)
    if config.option.record_costs:
        config.pluginmanager.register(costs.Meter())
        if not hasattr(config, "workerinput"):
            config.pluginmanager.register(costs.Recorder())


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of test processes.

    Named files and folders run in the main process, which starts at once and allows a debugger.
    """
    per_core = PROCESSES_PER_CORE["quick" if _selection(config) == "quick" else "slow"]
    return 0 if _names_paths(config) else round(per_core * (os.cpu_count() or 2))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file for the quick tier or the journeys if it has no such test.

    This saves time, and lets the journeys run without the packages that only other tests need.
    """
    if not collection_path.match("test_*.py"):
        return None
    if config.option.markexpr == "journey":
        return None if "mark.journey" in collection_path.read_text("utf-8") else True
    file = os.path.relpath(collection_path, config.rootpath)
    return True if config.option.markexpr == "quick" and file not in QUICK_FILES else None


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let only one test process at a time import a file.

    All processes import the same modules in the same order. In a fresh clone, each would compile
    all of them, whereas the one that has waited finds their bytecode.
    """
    # The session collects its folders within its own call, which would lock them twice.
    if isinstance(collector, pytest.Session) or not hasattr(collector.config, "workerinput"):
        return (yield)
    descriptor = os.open(collector.path, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return (yield)
    finally:
        # A process that was forked by an import may still have the descriptor.
        fcntl.flock(descriptor, fcntl.LOCK_UN)
        os.close(descriptor)


def _row_of(item: pytest.Item) -> Row:
    return costs.row_of(item.nodeid, {mark.name for mark in item.iter_markers()})


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the marks that follow from a test's fixtures and other marks, including its tier."""
    fixtures = item._fixtureinfo.name2fixturedefs.values()  # type: ignore[attr-defined]
    if any(each[-1].func.__module__.startswith("tests.e2e.") for each in fixtures):
        item.add_marker("real")
    # Hypothesis calls the test of a state machine `runTest`. It takes seconds, and ordinary tests
    # cover the same behaviour with examples.
    if item.name == "runTest" or item.get_closest_marker("full"):
        item.add_marker("long")
    if _row_of(item) in CHEAPEST_SLOW:
        item.add_marker("essential")
    if not item.get_closest_marker("full"):
        item.add_marker("quick" if _row_of(item) in QUICK else "slow")
    elif not item.get_closest_marker("timeout"):
        item.add_marker(pytest.mark.timeout(FULL_TIMEOUT_S))


def _costs_of(items: Sequence[pytest.Item]) -> dict[pytest.Item, float]:
    """Return the cost of each test. The cases of one row count as equal."""
    rows = {item: _row_of(item) for item in items}
    cases = Counter(rows.values())
    return {
        item: COSTS[row] / cases[row] if row in COSTS else budgets.UNMEASURED_S
        for item, row in rows.items()
    }


def _file_of(node_id: str) -> str:
    return node_id.partition("::")[0]


def _by_file(items: Iterable[pytest.Item], seconds: dict[pytest.Item, float]) -> dict[str, float]:
    totals: dict[str, float] = Counter()
    for item in items:
        totals[_file_of(item.nodeid)] += seconds[item]
    return totals


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply `--share` and `--part` to the tests that the marks have selected, and order them."""
    seconds = _costs_of(items)
    if config.option.share:
        essential = {item for item in items if item.get_closest_marker("essential")}
        others = _by_file((item for item in items if item not in essential), seconds)
        free_s = budgets.CI_S - sum(seconds[item] for item in items if item in essential)
        files = budgets.share(others, free_s, *budgets.history(config.rootpath))
        items[:] = [item for item in items if item in essential or _file_of(item.nodeid) in files]
    if config.option.part:
        part, parts = map(int, config.option.part.split("/"))
        files = {*budgets.in_part(_by_file(items, seconds), part, parts)}
        items[:] = [item for item in items if _file_of(item.nodeid) in files]
    if hasattr(config, "workerinput"):
        # The longest files come first, so that no process is left with one of them at the end.
        totals = _by_file(items, seconds)
        items.sort(key=lambda item: -totals[_file_of(item.nodeid)])


def pytest_xdist_node_collection_finished(node: object, ids: Sequence[str]) -> None:
    """Print the files of a share, as soon as the first test process knows them."""
    config = node.config  # type: ignore[attr-defined]
    if config.option.share and node.gateway.id == "gw0":  # type: ignore[attr-defined]
        write = config.pluginmanager.get_plugin("terminalreporter").write_line
        write(f"The share of commit {budgets.history(config.rootpath)[0]}:")
        for file, count in sorted(Counter(map(_file_of, ids)).items()):
            write(f"{count:6} {file}")
