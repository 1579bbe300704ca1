"""A pytest plugin that runs Dask's and joblib's own test suites on the grid.

`test_foreign_suites.py` uses this plugin.
"""

from __future__ import annotations

from typing import Any

import pytest

import grid


def pytest_collection_modifyitems(items: list[Any]) -> None:
    """Select the tests that can run on the grid.

    In joblib's tests, the backend "grid" replaces "loky". In Dask's tests, the grid replaces each
    of Dask's schedulers.
    """
    items[:] = [
        item
        for item in items
        if (_joblib if item.module.__name__.startswith("joblib") else _dask)(item)
    ]


def _joblib(item: Any) -> bool:
    from joblib.testing import check_subprocess_call

    # joblib kills a test's script after some seconds, which a busy machine can need to start it.
    # The deadline of the whole suite still ends a hang.
    def call_patiently(command: list[str], **options: Any) -> None:
        check_subprocess_call(command, **options | {"timeout": None})

    item.module.check_subprocess_call = call_patiently
    given = item.callspec.params if hasattr(item, "callspec") else {}
    names = [name for name, value in given.items() if "backend" in name and value == "loky"]
    given.update(dict.fromkeys(names, "grid"))
    return bool(names)


def _dask(item: Any) -> bool:
    import dask.base

    dask.base.named_schedulers.update(dict.fromkeys(dask.base.named_schedulers, grid.dask))
    dask.config.set(scheduler=grid.dask)
    if not item.module.__name__.startswith("dask.tests.") or item.module.__name__.endswith(
        "delayed"
    ):
        return item.get_closest_marker("slow") is None and item.get_closest_marker("gpu") is None
    if hasattr(item.cls, "get"):
        item.cls.get = staticmethod(grid.dask)
        return True
    used = {"get", "get_sync", "get_threaded"} & set(item.function.__code__.co_names)
    vars(item.module).update(dict.fromkeys(used, grid.dask))
    return bool(used)


@pytest.fixture(params=["disk", "tasks"])
def shuffle_method(request: pytest.FixtureRequest) -> Any:
    """A copy of the fixture in Dask's conftest.py, which is not installed with Dask."""
    import dask

    with dask.config.set({"dataframe.shuffle.method": request.param}):
        yield request.param
