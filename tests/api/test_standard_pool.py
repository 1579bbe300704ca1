"""Runs CPython's own tests of `multiprocessing.Pool` against `grid.Pool`, on an embedded grid.

The tests come from the installed standard library. `EXPECTED` lists those that fail, with the
reasons. If one of those passes unexpectedly, that counts as a failure too.
"""

from __future__ import annotations

import multiprocessing
import sys
import types
import unittest
from importlib import util
from pathlib import Path

import cloudpickle
import pytest

import grid
from grid.api.session import current

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("default")]

NAME = "test._test_multiprocessing"
EXPECTED = {
    "test_pool_worker_lifetime": "private: it reads `_pool`, and calls `_repopulate_pool`",
    "test_resource_warning": "private: it assigns `_state`",
    "test_unpickleable_result": "its result is a lambda, which the grid can send",
}


def _load():
    """Return CPython's tests. Some Pythons lack them, and then those of a neighbour serve."""
    found = util.find_spec(NAME)
    if found is None:
        pattern = "3.*/lib/python3.1[0-2]/test/_test_multiprocessing.py"
        for path in sorted(Path(sys.base_prefix).parent.glob(pattern)):
            found = util.spec_from_file_location(NAME, path)
    if found is None:
        pytest.skip("this Python is installed without its tests", allow_module_level=True)
    module = sys.modules[NAME] = util.module_from_spec(found)
    found.loader.exec_module(module)
    return module


MODULE = _load()


@pytest.fixture(scope="module", autouse=True)
def embedded():
    """Start one grid for all tests, and let those that name `multiprocessing.Pool` get ours."""
    run = MODULE.test.support.script_helper.assert_python_ok

    def run_on_grid(*words):
        return run(*words[:-1], words[-1].replace("from multiprocessing", "from grid"))

    cloudpickle.register_pickle_by_value(MODULE)
    with pytest.MonkeyPatch.context() as patch:
        # With three slots, a pool of two processes is limited, and one of four is not.
        patch.setenv("GRID_SLOTS", "3")
        session = current.current()
        package = types.SimpleNamespace(**vars(multiprocessing) | {"Pool": grid.Pool})
        patch.setattr(MODULE, "multiprocessing", package)
        patch.setattr(MODULE.test.support.script_helper, "assert_python_ok", run_on_grid)
        yield
    cloudpickle.unregister_pickle_by_value(MODULE)
    current.leave(session)


for name in ("_TestPool", "_TestPoolWorkerErrors", "_TestPoolWorkerLifetime"):
    case = type(
        name.strip("_"),
        (getattr(MODULE, name), unittest.TestCase),
        {"TYPE": "processes", "Pool": grid.Pool, "__module__": NAME},
    )
    # Tasks run these class methods, so they must not be bound to the class that holds the pool.
    for method in ("_test_traceback", "_test_wrapped_exception"):
        setattr(case, method, getattr(MODULE._TestPool, method))
    for test, reason in EXPECTED.items():
        if hasattr(case, test):
            setattr(case, test, pytest.mark.xfail(reason=reason, strict=True)(getattr(case, test)))
    globals()[case.__name__] = case
del case
