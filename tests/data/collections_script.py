"""A user's script that runs Dask's collections and joblib's calls on the grid.

It prints "all equal" if the results match those computed in a single process.
"""

import os
import tempfile

import dask
import dask.array as da
import dask.bag as db
import dask.dataframe as dd
import joblib
import numpy as np
import pandas as pd
from joblib import Parallel, delayed

import grid


def raises(kind, function):
    try:
        function()
    except kind:
        return True
    return False


def same(lazy, expected, by):
    found = lazy.compute(scheduler=grid.dask)
    pd.testing.assert_frame_equal(
        *(rows.sort_values(by, ignore_index=True) for rows in (found, expected))
    )
    return found


random = np.random.default_rng(0)
table = pd.DataFrame({"key": random.integers(0, 500, 40_000), "id": random.permutation(40_000)})
table["kind"] = pd.Categorical(table.key % 3)
names = pd.DataFrame({"key": range(400), "weight": random.random(400)})
frame = dd.from_pandas(table, 4)
with dask.config.set(
    temporary_directory=os.path.join(tempfile.gettempdir(), "no", "folder", "is", "shared")
):
    for method in ("disk", "tasks"):
        merged = frame.merge(
            dd.from_pandas(names, 3), on="key", shuffle_method=method, broadcast=False
        )
        same(merged, table.merge(names, on="key"), "id")
    assert same(frame.sort_values("id"), table, "id").id.is_monotonic_increasing
    same(frame[frame.key == 7].shuffle("key"), table[table.key == 7], "id")
    for parts in (1, 4):
        groups = (
            db.range(100, parts)
            .map(abs)
            .groupby(lambda n: n % 3)
            .map(lambda pair: (pair[0], sum(pair[1])))
        )
        assert dict(groups.compute(scheduler="grid")) == {0: 1683, 1: 1617, 2: 1650}

with dask.config.set(scheduler=grid.dask):
    matrix = random.random((400, 400))
    kept = da.from_array(matrix, 200).persist()
    assert np.allclose((kept @ kept.T).compute(), matrix @ matrix.T)
    ones = dask.delayed(np.ones)(100_000)
    assert (
        dask.compute(*[dask.delayed(np.ndarray.__iadd__)(ones, 1).sum() for _ in range(6)])
        == (200_000,) * 6
    )
    assert ones.compute().flags.writeable
    assert raises(ZeroDivisionError, (dask.delayed(1) / 0).compute)
    assert (
        dask.delayed(lambda: da.ones(4, chunks=2).sum().compute(scheduler=grid.dask))().compute()
        == 4
    )
    frame.to_parquet("written", overwrite=True)
    assert dd.read_parquet("written").id.sum().compute() == table.id.sum()


def process() -> tuple[str, int]:
    """Each sandbox numbers its processes anew."""
    return os.readlink("/proc/self/ns/pid"), os.getpid()


puts, put = [], grid.put
grid.put = lambda value: puts.append(type(value)) or put(value)
with joblib.parallel_config(backend="grid"):
    rows = Parallel()(
        delayed(lambda row, data: data["x"][row].sum())(row, data={"x": matrix})
        for row in range(50)
    )
    assert np.allclose(rows, matrix[:50].sum(axis=1))
    assert puts == [np.ndarray]
    assert process() not in Parallel()(delayed(process)() for _ in range(3))
    assert Parallel(n_jobs=2)(delayed(np.max)(np.full(10_000, n)) for n in range(20)) == list(
        range(20)
    )
    prepared = Parallel(initializer=exec, initargs=("import math; math.ready = True", {}))
    assert prepared([delayed(eval)("__import__('math').ready", {})]) == [True]
    first, second = (
        Parallel(return_as="generator")(delayed(abs)(n) for n in range(1100)) for _ in range(2)
    )
    assert list(first) == list(second) == list(range(1100))
    assert raises(ZeroDivisionError, lambda: Parallel()(delayed(divmod)(1, n) for n in range(5)))
    assert raises(ZeroDivisionError, lambda: Parallel()([delayed(divmod)(1, 0)]))
    assert raises(
        TypeError,
        lambda: Parallel(n_jobs=2)(
            delayed(id)(n < 9 or (c for c in "unpicklable")) for n in range(10)
        ),
    )
print("all equal")
