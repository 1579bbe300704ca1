"""Tests that Dask's `to_parquet(overwrite=True)` never removes files of grid:// that it reads."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.e2e.files.test_filesystem import python
from tests.e2e.grids import Grid, runs

pytestmark = pytest.mark.slow

SCRIPT = """
import dask, dask.dataframe as dd, fsspec, pandas as pd, pyarrow.fs
fs = fsspec.filesystem("grid")
arrow = pyarrow.fs.PyFileSystem(pyarrow.fs.FSSpecHandler(fs))
rows = pd.DataFrame({"lake/sales": [1, 2], "day": [1, 2]})
names = ["grid://lake/sales/a.parquet", "grid://lake/sales/b.parquet"]
for name in (*names, "grid://lake/sales2/a.parquet"):
    rows.to_parquet(name)
rows.to_csv("grid://lake/text/a.csv")
read = dd.read_parquet
sales = read("grid://lake/sales")
other = read("grid://lake/sales2")

def refused(frame, target="grid://lake/sales", **options):
    before = fs.find("lake")
    try:
        frame.to_parquet(target, overwrite=True, **options)
    except ValueError as error:
        assert "same task graph" in str(error), error
    else:
        raise AssertionError("not refused")
    assert fs.find("lake") == before

refused(sales[sales.day > 1])
refused(sales[sales.day > 1].optimize())
refused(sales, "grid:///lake/./sales/", partition_on="day")
refused(sales, "grid://lake", compute=False)
refused(sales, "lake/sales", filesystem=fs, compute_kwargs={"scheduler": "sync"})
refused(sales, "lake/sales", filesystem=arrow)
refused(other.merge(sales.sort_values("day"), on="day"))
refused(read("grid://lake/sales/"))
refused(read("grid://lake/sa*/*.parquet"))
refused(read("grid://lake"))
refused(read(names))
refused(read("/lake/sales", filesystem=fs))
refused(read(["lake/sales/a.parquet"], filesystem=fs))
refused(read("lake", filesystem=fs))
refused(read(["lake/sales/a.parquet"], filesystem=arrow))
refused(dd.read_csv("grid://lake/text/*.csv"), "grid://lake/text")
refused(dd.from_map(pd.read_parquet, names))
refused(dd.from_delayed([dask.delayed(pd.read_parquet)("grid://lake/sales")], meta=rows))

rows.to_parquet("local.parquet")
listing = dd.from_pandas(pd.DataFrame({"name": names}), 1)
for frame in (sales.persist(), other, read("local.parquet"), listing):
    frame.to_parquet("grid://lake/sales", overwrite=True)
    print(len(pd.read_parquet("grid://lake/sales")))
"""


def test_overwrite_is_refused_only_if_the_graph_reads_the_folder(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        runs(python(grid.found(), SCRIPT), "4\n2\n2\n2\n")
