"""A pytest plugin that turns the tests that are installed with Dask and joblib on the grid (see
test_foreign_suites.py).
"""

from __future__ import annotations

from typing import Any

import pytest

import grid


def pytest_collection_modifyitems(items: list[Any]) -> None:
    """Keep joblib's tests that take a backend, with "grid" for "loky"; and Dask's, with the grid
    for each of its schedulers.
    """
    items[:] = [
        item
        for item in items
        if (_joblib if item.module.__name__.startswith("joblib") else _dask)(item)
    ]


def _joblib(item: Any) -> bool:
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
    """As in Dask's conftest.py, which isn't installed."""
    import dask

    with dask.config.set({"dataframe.shuffle.method": request.param}):
        yield request.param
