"""Runs CPython's own executor tests against `grid.Executor`, on a local, embedded grid.

The tests come from the installed standard library. `EXPECTED` lists the tests that are known to
fail, with the reasons. If one of those passes unexpectedly, that counts as a failure too.
"""

from __future__ import annotations

import importlib
import os
import sys
import tempfile
import time
import types
from collections.abc import Callable, Iterator
from importlib import util
from pathlib import Path
from typing import Any

import cloudpickle
import pytest

import grid
from grid.api.session import current

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]

NAME = "test.test_concurrent_futures"
MIXINS = (
    *("ExecutorTest", "ExecutorShutdownTest", "WaitTests", "AsCompletedTests"),
    *("InitializerMixin", "FailingInitializerMixin"),
)
EXPECTED = {
    "test_submit_after_interpreter_shutdown": "the grid still takes calls of exit handlers",
}
SPEED_DEPENDENT = "test_cancel_futures"
"""This test must submit 50 calls before 30 of them have slept for 0.1 s, and a busy machine is too
slow for that. `test_calls.py` checks the same rule with tasks that wait for the test.
"""
OUTLASTED = (
    *("test_map_timeout", "test_timeout", "test_zero_timeout"),
    *("test_first_completed", "test_first_completed_some_already_completed"),
    *("test_first_exception", "test_first_exception_one_already_failed"),
    "test_first_exception_some_already_complete",
)
"""These tests expect a call of `time.sleep` to be unfinished when they look, with a margin of only
one or two seconds. Their sleeps therefore last until the test has ended.
"""


def _modules() -> list[types.ModuleType]:
    """Return CPython's executor tests, which are one module up to 3.11.4 and a package after
    that.
    """
    found = util.find_spec(NAME)
    # Some Pythons, such as pyenv's 3.11.7, are installed without their tests. In that case, use the
    # tests of another Python that is installed next to this one.
    if found is None:
        for path in sorted(
            Path(sys.base_prefix).parent.glob("3.*/lib/python3.10/test/test_concurrent_futures.py")
        ):
            found = util.spec_from_file_location(NAME, path)
    if found is None or found.loader is None:
        reason = (
            "this Python is installed without its tests (Debian: apt install libpython3-testsuite)"
        )
        pytest.skip(reason, allow_module_level=True)
    module = util.module_from_spec(found)
    sys.modules[NAME] = module
    found.loader.exec_module(module)
    parts = ("util", "executor", "test_shutdown", "test_wait", "test_as_completed", "test_init")
    return (
        [importlib.import_module(f"{NAME}.{part}") for part in parts]
        if found.submodule_search_locations
        else [module]
    )


def _named(name: str) -> Any:
    return next(vars(module)[name] for module in MODULES if name in vars(module))


MODULES = _modules()
for module in MODULES:
    if hasattr(module, "assert_python_ok"):
        run = module.assert_python_ok

        def ok(
            *words: str, run: Any = run, folder: str = os.path.dirname(module.__file__ or "")
        ) -> Any:
            """Run a script in which the executor and CPython's tests can both be imported."""
            text = words[-1].replace("from concurrent.futures", "from grid")
            if (
                util.find_spec("test").submodule_search_locations[0] != folder
                and f"from {NAME} import" in text
            ):  # type: ignore
                text = text.replace(
                    f"from {NAME}",
                    f"import sys; sys.path.append({folder!r}); from {NAME.partition('.')[2]}",
                )
            return run(*words[:-1], text)

        module.assert_python_ok = ok


@pytest.fixture(scope="module", autouse=True)
def embedded() -> Iterator[None]:
    """Start one embedded grid that all tests share."""
    for module in MODULES:
        cloudpickle.register_pickle_by_value(module)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRID_SLOTS", "2")
        session = current.current()
    yield
    for module in MODULES:
        cloudpickle.unregister_pickle_by_value(module)
    current.leave(session)


class OnTheGrid(_named("ExecutorMixin")):  # type: ignore[misc]
    """Configures CPython's tests to use `grid.Executor`."""

    executor_type = grid.Executor


def _with_held_sleeps(test: Callable[[Any], None]) -> Callable[[Any], None]:
    """Return a variant of `test` whose executor finishes no nonzero sleep before the test ends."""

    def run(case: Any) -> None:
        with tempfile.NamedTemporaryFile() as file, pytest.MonkeyPatch.context() as patch:
            path = file.name

            def sleep(seconds: float) -> None:
                while seconds and os.path.exists(path):
                    time.sleep(0.01)

            def holding(method: Callable[..., Any]) -> Callable[..., Any]:
                return lambda function, *args, **options: method(
                    sleep if function is time.sleep else function, *args, **options
                )

            for name in ("submit", "map"):
                patch.setattr(case.executor, name, holding(getattr(case.executor, name)))
            test(case)

    return run


for mixin in MIXINS:
    own = () if mixin.endswith("Mixin") else (OnTheGrid,)
    case = type(
        f"Test{mixin}",
        (_named(mixin), *own, _named("BaseTestCase")),
        {"executor_type": grid.Executor},
    )
    for name, reason in EXPECTED.items():
        if hasattr(case, name):
            setattr(case, name, pytest.mark.xfail(reason=reason, strict=True)(getattr(case, name)))
    for name in OUTLASTED:
        if hasattr(case, name):
            setattr(case, name, _with_held_sleeps(getattr(case, name)))
    setattr(case, SPEED_DEPENDENT, None)
    globals()[case.__name__] = case
del case
