"""For all tests: how many processes run them, and what of the caller's shell must not touch
them.
"""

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

# Some images forbid Python to keep what it compiled. Tests start hundreds of processes, and each
# would compile us anew.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# How long an example takes says how busy the machine is.
hypothesis.settings.register_profile("grid", deadline=None)
hypothesis.settings.load_profile("grid")


@pytest.fixture(scope="session", autouse=True)
def shared_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Jobs run in the sandbox, and see the tests' folders: gates and notes lie there."""
    os.environ["GRID_SHARE"] = f"{tmp_path_factory.getbasetemp()}:rw"


@pytest.fixture(autouse=True)
def same_order_of_tasks(request: pytest.FixtureRequest) -> None:
    """In virtual time a test's name seeds the order in which trio runs tasks, so a failure can be
    replayed.
    """
    if "autojump_clock" in request.fixturenames:
        patch = request.getfixturevalue("monkeypatch")
        patch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr("trio._core._run._r", random.Random(request.node.name))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int | None:
    """For the whole suite half as many processes again as there are cores: a third of the time,
    tests wait.

    One for chosen files or tests: it starts at once, and a debugger works.
    """
    whole = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    return (os.cpu_count() or 2) * 3 // 2 if whole else 0


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """See that time is virtual where fixtures need it: pytest-trio looks for a clock in a test's
    own arguments only.
    """
    for item in items:
        own = (
            inspect.signature(item.function).parameters if isinstance(item, pytest.Function) else ()
        )
        if "autojump_clock" in getattr(item, "fixturenames", ()) and "autojump_clock" not in own:
            raise pytest.UsageError(f"{item.nodeid} must take autojump_clock, too")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Hypothesis's state machines are long: each takes seconds, and what it checks has tests by
    example, too.
    """
    if item.name == "runTest":
        item.add_marker(pytest.mark.long)


def pytest_collection_finish() -> None:
    """What is there for all tests is no garbage. Tests that collect often took three times as long
    looking through it.
    """
    gc.collect()
    gc.freeze()
