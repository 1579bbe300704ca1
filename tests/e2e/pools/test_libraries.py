"""Tests libraries whose objects would silently go wrong if tasks got plain copies of them."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import runs

pytestmark = pytest.mark.slow

GENERIC = """
from typing import Generic, TypeVar
import pydantic
import grid
T = TypeVar("T")
class Box(pydantic.BaseModel, Generic[T]):
    value: T
class Item(pydantic.BaseModel):
    name: str
class Tree(pydantic.BaseModel, Generic[T]):
    def leaf(self):
        return IntTree()
IntBox, IntTree = Box[int], Tree[int]
def check(box):
    return isinstance(box, Box[int]), isinstance(box, IntBox), isinstance(box, Box[Box[Item]])
def make(x):
    return Box[float](value=x), pydantic.RootModel[int](x)
print(*grid.map(check, [Box[int](value=1), Box[Box[Item]](value={"value": {"name": "a"}})]))
box, root = grid.submit(make, 1).result()
print(isinstance(box, Box[float]), isinstance(root, pydantic.RootModel[int]))
print(type(grid.submit(Tree.leaf, IntTree()).result()) is IntTree)
"""


@case(GENERIC, ways=["python"])
def test_a_generic_model_is_the_same_class_in_a_task(done):
    runs(done, "(True, True, False) (False, False, True)\nTrue True\nTrue\n")


STORE = """
import dask, dask.array as da, numpy as np
import grid
for size in 8, 100_000:
    now, later = np.zeros(size), np.zeros(size)
    source = da.arange(size, chunks=size // 4) * 2
    with dask.config.set(scheduler=grid.dask):
        da.store(source, now)
        da.store(source, later, compute=False).compute()
    print((now == 2 * np.arange(size)).all(), (later == now).all())
"""


@case(STORE, ways=["python"])
def test_dask_fills_an_array_of_the_script(done):
    assert done.out == "True True\nTrue True\n", done.err


NETCDF = """
import dask, dask.array as da, numpy as np, xarray as xr
import grid
expected = np.arange(40.0).reshape(8, 5)
data = xr.Dataset({"v": (("t", "x"), da.from_array(expected, chunks=(2, 5)) + 0)})
with dask.config.set(scheduler=grid.dask):
    data.to_netcdf("later.nc", compute=False).compute()
    data.to_netcdf("now.nc")
    data.to_netcdf("h5.nc", engine="h5netcdf", compute=False).compute()
    xr.save_mfdataset([data, data], ["a.nc", "b.nc"], compute=False).compute()
for name in "later", "now", "h5", "a", "b":
    print((xr.open_dataset(f"{name}.nc").v.values == expected).all())
"""


def test_xarray_writes_netcdf_files(one):
    pytest.importorskip("xarray")
    runs_alone = one._command([sys.executable, one.script(NETCDF)]).finish()
    assert runs_alone.out == "True\n" * 5, runs_alone.err


CACHED = """
import joblib
import grid
@joblib.Memory("cache", verbose=0).cache
def square(n):
    print("computed", n)
    return n * n
print(square(7), *grid.map(square, [8]))
"""


def test_joblib_finds_what_an_earlier_job_has_cached(three):
    runs(three[0].job(CACHED), "computed 7\ncomputed 8\n49 64\n")
    runs(three[0].job(CACHED), "49 64\n")


BACKWARD = """
import sys, torch
import grid
model = torch.nn.Linear(1, 1)
losses = list(grid.map(lambda x: {"loss": model(torch.ones(1) * x).sum()}, [1, 2]))
print(losses[0]["loss"].item() == model(torch.ones(1)).item())
print("before", file=sys.stderr)
sum(each["loss"] for each in losses).backward()
"""


def test_backward_on_a_returned_loss_is_an_error(one):
    pytest.importorskip("torch")
    done = one._command([sys.executable, one.script(BACKWARD)]).finish()
    assert (done.status, done.out) == (1, "True\n"), done.err
    before, _, after = done.err.partition("before")
    assert ("backward()" in before, after.count("backward() has reached")) == (False, 1)


LATE = """
import grid
unread = grid.map(abs, [-1, -2])
future, stored = grid.submit(abs, -3), grid.put([4])
print(future.result())
connection = grid.connect()
print(grid.submit(lambda: grid.context().job).result() == connection.job, list(unread))
try:
    grid.submit(len, stored).result()
except grid.GridError:
    print("refused")
"""


def test_a_process_can_connect_after_local_calls(one):
    done = one._command([sys.executable, one.script(LATE)]).finish()
    assert (done.status, done.out) == (0, "3\nTrue [1, 2]\nrefused\n"), done.err
