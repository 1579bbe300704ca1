"""A pytest plugin that divides the tests into three tiers by their cost.

| Tier    | Command          | Tests                                                      |
| ------- | ---------------- | ---------------------------------------------------------- |
| `quick` | `pytest`         | The journeys, and the cheap tests without real processes.  |
| `slow`  | `pytest -m slow` | All tests that are in neither of the other tiers.          |
| `full`  | `pytest -m full` | The tests with that mark. CI runs only the first two tiers. |

`deferred.txt` lists the tests that are in the full tier only to keep CI within its time.

Naming a folder or a file runs all its tests that are not marked `long`, whatever they cost.

`costs.json` holds the measurements. For each file, it has the seconds that the file's tests take,
and the processor time of each test function that is too costly for the quick tier. A new test is
quick until it is measured, unless it is `real` or `long`. `pytest --record-costs` runs both of CI's
tiers and rewrites the table. With paths, it rewrites only the entries of those files.
"""

from __future__ import annotations

import json
import os
import resource
import time
from collections import Counter, defaultdict
from collections.abc import Generator
from pathlib import Path
from statistics import mean
from typing import Any

import pytest

TABLE = Path(__file__).with_name("costs.json")
COSTS: dict[str, dict[str, Any]] = json.loads(TABLE.read_text())
DEFERRED = {
    line
    for line in TABLE.with_name("deferred.txt").read_text().splitlines()
    if line and not line.startswith("#")
}
TIERS = ("quick", "slow", "full")
QUICK_CASE_S_MAX = 0.1
QUICK_FUNCTION_S_MAX = 1.0
"""A quick test function takes at most this much processor time for its average case, and for all
its cases together. The limits keep the README's command under two minutes on two slow cores.
"""
PROCESSES_PER_CORE = {"quick": 1.0, "slow": 1.5}
"""Tests on real processes spend a third of their time waiting, while the quick tests hardly wait.
More processes would only make each test last longer, and its peers' heartbeats cost more.
"""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--record-costs", action="store_true", help="measure the tests, and update tests/costs.json"
    )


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
    if config.option.record_costs and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder())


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
    if config.option.markexpr == "journey" and collection_path.match("test_*.py"):
        return None if "mark.journey" in collection_path.read_text("utf-8") else True
    file = os.path.relpath(collection_path, config.rootpath)
    return True if config.option.markexpr == "quick" and not _has_quick_tests(file) else None


def _has_quick_tests(file: str) -> bool:
    return bool(COSTS.get(file, {}).get("has_quick_tests", True))


def _file_and_function(node_id: str) -> tuple[str, str]:
    file, _, name = node_id.partition("::")
    return file, name.partition("[")[0]


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the marks that follow from a test's fixtures and other marks, including its tier."""
    fixtures = item._fixtureinfo.name2fixturedefs.values()  # type: ignore[attr-defined]
    if any(each[-1].func.__module__.startswith("tests.e2e.") for each in fixtures):
        item.add_marker("real")
    if item.nodeid in DEFERRED or item.nodeid.partition("[")[0] in DEFERRED:
        item.add_marker("deferred")
        item.add_marker("full")
    # Hypothesis calls the test of a state machine `runTest`. It takes seconds, and ordinary tests
    # cover the same behaviour with examples.
    if item.name == "runTest" or item.get_closest_marker("full"):
        item.add_marker("long")
    marks = {mark.name for mark in item.iter_markers()}
    if "full" in marks:
        return
    file, function = _file_and_function(item.nodeid)
    is_costly = function in COSTS.get(file, {}).get("costly", ())
    is_quick = "journey" in marks or not (is_costly or marks & {"real", "long"})
    item.add_marker("quick" if is_quick and _has_quick_tests(file) else "slow")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Begin with the longest files, so that no process is left with one of them at the end."""
    if hasattr(config, "workerinput"):
        items.sort(
            key=lambda item: -COSTS.get(item.nodeid.partition("::")[0], {}).get("seconds", 0)
        )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    item.stash[_BEGAN_S] = _processor_s()
    return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    """Attach the test's processor time to its last report, which reaches the main process."""
    if call.when == "teardown":
        item.user_properties.append(("processor_s", _processor_s() - item.stash[_BEGAN_S]))


_BEGAN_S = pytest.StashKey[float]()


def _processor_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime


class Recorder:
    """Collects the tests' costs in the main process, and writes the table at the end."""

    def __init__(self) -> None:
        self._seconds: Counter[str] = Counter()
        self._with_journeys: set[str] = set()
        self._candidates: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
        """The processor time of each test that would be quick if it were cheap, by file and
        function.
        """

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file, function = _file_and_function(report.nodeid)
        self._seconds[file] += report.duration  # type: ignore[assignment]
        if "journey" in report.keywords:
            self._with_journeys.add(file)
        elif report.when == "teardown" and not {"real", "long"} & report.keywords.keys():
            self._candidates[file][function].append(dict(report.user_properties)["processor_s"])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        table = {
            file: row for file, row in COSTS.items() if (session.config.rootpath / file).exists()
        }
        for file, seconds in self._seconds.items():
            costly = {
                function: round(sum(cases), 1)
                for function, cases in self._candidates[file].items()
                if mean(cases) > QUICK_CASE_S_MAX or sum(cases) > QUICK_FUNCTION_S_MAX
            }
            table[file] = {"seconds": round(seconds)}
            if file not in self._with_journeys and len(costly) == len(self._candidates[file]):
                table[file]["has_quick_tests"] = False
            elif costly:
                table[file]["costly"] = costly
        TABLE.write_text(json.dumps(table, indent=1, sort_keys=True) + "\n")
