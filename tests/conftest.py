"""Configures all tests: sets the number of test processes, and undoes harmful shell settings."""

from __future__ import annotations

import gc
import inspect
import os
import random
import signal
import sys

import hypothesis
import pytest

# A shell without job control starts background jobs with SIGINT ignored, and that is inherited:
# tests of Ctrl-C would hang.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Some container images turn off Python's bytecode cache. The tests start hundreds of processes, and
# each would then have to compile this project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# An example's duration depends on the machine's load, so Hypothesis must not limit it.
hypothesis.settings.register_profile(
    "grid", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("grid")


@pytest.fixture(scope="session", autouse=True)
def shared_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Share the tests' temporary folders with sandboxed jobs, which signal to tests through
    files.
    """
    os.environ["GRID_SHARE"] = f"{tmp_path_factory.getbasetemp()}:rw"


@pytest.fixture(autouse=True)
def same_order_of_tasks(request: pytest.FixtureRequest) -> None:
    """In virtual time, seed trio's task order with the test's name, so that failures reproduce."""
    if "autojump_clock" in request.fixturenames:
        patch = request.getfixturevalue("monkeypatch")
        patch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr("trio._core._run._r", random.Random(request.node.name))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """Return the number of test processes.

    Tests spend a third of their time waiting, so the whole suite gets 1.5 processes per core.
    Selected files or tests run in the main process, which starts at once and allows a debugger.
    """
    whole = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    return (os.cpu_count() or 2) * 3 // 2 if whole else 0


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Reject a test that gets the virtual clock only through another fixture.

    pytest-trio looks for a clock only in the test's own arguments, so such a test would use real
    time.
    """
    for item in items:
        own = (
            inspect.signature(item.function).parameters if isinstance(item, pytest.Function) else ()
        )
        if "autojump_clock" in getattr(item, "fixturenames", ()) and "autojump_clock" not in own:
            raise pytest.UsageError(f"{item.nodeid} must take autojump_clock, too")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the `full` tests and Hypothesis's state machines as long tests.

    A state machine takes seconds, and ordinary tests cover the same behaviour with examples.
    """
    if item.name == "runTest" or item.get_closest_marker("full"):
        item.add_marker(pytest.mark.long)


def pytest_collection_finish() -> None:
    """Hide the objects that exist before the first test from the garbage collector.

    Scanning them would triple the duration of tests that collect garbage often.
    """
    gc.collect()
    gc.freeze()
