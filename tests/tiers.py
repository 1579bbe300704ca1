"""A pytest plugin that lets the marks `slow` and `full` decide which tests run.

| Command                       | Tests                                                     |
| ----------------------------- | --------------------------------------------------------- |
| `pytest`, `pytest FOLDER`     | Those with neither mark.                                  |
| `pytest FILE`, `FILE::TEST`   | All that are named, whatever their marks.                 |
| `pytest -k WORD`              | All that match. Those of the full tier are skipped.       |
| `pytest -m EXPRESSION`        | Those that the expression selects. `full` implies `slow`. |
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Generator
from pathlib import Path

import pytest

FULL_TIMEOUT_S = 3600
"""The time after which a test of the full tier counts as hung. Some take ten minutes if busy."""
SLOW_PROCESSES_PER_CORE = 1.5
"""Tests on real processes spend a third of their time waiting, while the others hardly wait.
More processes would only make each test last longer, and its peers' heartbeats cost more.
"""
SLOW_FILE = re.compile(r"^pytestmark = \[?\s*pytest\.mark\.(slow|full)\b", re.MULTILINE)
"""The line that marks all tests of a file. A mark that is written in another way still counts,
but only after the file has been imported.
"""


def _named_paths(config: pytest.Config) -> set[Path]:
    """Return the files and folders on the command line, or the default folder of the tests."""
    folder = config.invocation_params.dir
    return {(folder / word.partition("::")[0]).resolve() for word in config.args}


def _omits_slow_tests(config: pytest.Config) -> bool:
    """Return True if no option selects tests, so that slow ones run only if they are named."""
    repeats_failures = config.getoption("lf", default=False) and config.cache.get(
        "cache/lastfailed", {}
    )
    return not (config.option.markexpr or config.option.keyword or repeats_failures)


def is_default_run(config: pytest.Config) -> bool:
    """Return True if no slow test can be in this run."""
    return _omits_slow_tests(config) and all(path.is_dir() for path in _named_paths(config))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of test processes.

    Named files and subfolders run in the main process, which starts at once and allows a debugger.
    """
    if not _named_paths(config) <= {config.rootpath, config.rootpath / "tests"}:
        return 0
    per_core = SLOW_PROCESSES_PER_CORE if config.option.markexpr else 1
    return round(per_core * (os.cpu_count() or 2))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Don't import a file that has no test for this run.

    Importing all files would take a third of the default run's time. This also lets the smoke tests
    run without the packages that only other tests need.
    """
    if not collection_path.match("test_*.py") or collection_path.resolve() in _named_paths(config):
        return None
    text = collection_path.read_text("utf-8")
    if config.option.markexpr == "smoke" and "mark.smoke" not in text:
        return True
    return True if _omits_slow_tests(config) and SLOW_FILE.search(text) else None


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


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add the marks that `full` implies."""
    if item.get_closest_marker("full"):
        item.add_marker("slow")
        if not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(FULL_TIMEOUT_S))


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the slow tests that nobody has asked for."""
    named = _named_paths(config)
    unnamed = [item for item in items if item.path.resolve() not in named]
    if _omits_slow_tests(config):
        slow = {item for item in unnamed if item.get_closest_marker("slow")}
        config.hook.pytest_deselected(items=list(slow))
        items[:] = [item for item in items if item not in slow]
    elif config.option.keyword and not config.option.markexpr:
        for item in unnamed:
            if item.get_closest_marker("full"):
                item.add_marker(pytest.mark.skip("it is in the full tier: add -m full"))


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if is_default_run(config):
        terminalreporter.write_line(
            'To run the slow tests too, name their file or add -m "not full".'
        )
