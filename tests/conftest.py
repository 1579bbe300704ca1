"""Configures all tests: chooses their clocks, and undoes harmful shell settings."""

from __future__ import annotations

import gc
import inspect
import os
import random
import signal
import sys

import hypothesis
import pytest
from hypothesis.internal.conjecture import providers

from grid.ipc.inherited_variables import Code, divide
from tests import clocks

pytest_plugins = ["tests.tiers", "tests.ci"]

# A shell without job control starts background jobs with SIGINT ignored, and that is inherited:
# tests of Ctrl-C would hang.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Some container images turn off Python's bytecode cache. The tests start hundreds of processes, and
# each would then have to compile this project again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
# A job would otherwise get all packages of the tests' environment, if that is on the PATH.
os.environ["VIRTUAL_ENV"] = ""
# Every job would otherwise inherit these from the shell that has started the tests.
for name in divide(os.environ, Code([]), os.getcwd()).sent:
    del os.environ[name]
sys.dont_write_bytecode = False

# An example's duration depends on the machine's load, so Hypothesis must not limit it.
hypothesis.settings.register_profile(
    "random",
    deadline=None,
    derandomize=False,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
# By default each run tries the same examples, so that an old fault can't fail a change by chance.
hypothesis.settings.register_profile(
    "grid", hypothesis.settings.get_profile("random"), derandomize=True
)
hypothesis.settings.load_profile("grid")
# Hypothesis parses every imported module of the project, to use its constants in examples, and has
# no setting against that. It takes seconds, and makes the examples depend on which tests have run.
providers.is_local_module_file = lambda path: False


@pytest.fixture(scope="session", autouse=True)
def shared_folder(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Share the tests' temporary folders with sandboxed jobs, which signal to tests through
    files.
    """
    os.environ["GRID_SHARE"] = f"{tmp_path_factory.getbasetemp()}:rw"


@pytest.fixture(scope="module", autouse=True)
def no_baseline_of_settings() -> None:
    """Forget the baseline that an earlier module's embedded grid has left in this process.

    With a baseline, each call sends the settings that have changed since then. A test would thus
    warn about the logging handlers of whichever libraries the tests before it have imported.
    """
    if process := sys.modules.get("grid.api.settings.process"):
        process.PROCESS._base = {}


@pytest.fixture(autouse=True)
def same_order_of_tasks(request: pytest.FixtureRequest) -> None:
    """In virtual time, seed trio's task order with the test's name, so that failures reproduce."""
    if "autojump_clock" in request.fixturenames:
        patch = request.getfixturevalue("monkeypatch")
        patch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch.setattr("trio._core._run._r", random.Random(request.node.name))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--users-clocks",
        action="store_true",
        help="run real peers with all the timeouts, second copies and progress lines that users have",
    )
    parser.addoption(
        "--slots", type=int, help="the slots of each real peer whose test names no number"
    )


def pytest_configure(config: pytest.Config) -> None:
    if slots := config.getoption("slots"):
        from tests.e2e import grids

        grids.default_slots = slots


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Choose the clocks of the test's peers and commands, before its fixtures start any."""
    wanted = {name for mark in item.iter_markers("clocks") for name in mark.args}
    assert wanted <= clocks.CLOCKS.keys(), f"the clocks are {list(clocks.CLOCKS)}, not {wanted}"
    clocks.stoppable = frozenset(() if item.config.getoption("users_clocks") else clocks.CLOCKS)
    clocks.stopped = clocks.stoppable - wanted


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


def pytest_collection_finish() -> None:
    """Hide the objects that exist before the first test from the garbage collector.

    Scanning them would triple the duration of tests that collect garbage often.
    """
    # Hypothesis makes its generator at first use, and warns if that has only a hidden owner.
    hypothesis.find(hypothesis.strategies.none(), lambda _: True)
    gc.collect()
    gc.freeze()
