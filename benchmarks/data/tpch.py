"""TPC-H's 22 queries over the same Parquet files, on all cores of this machine; answers are checked
against DuckDB's.

Each engine runs in a process of its own. Its start and one first query are not timed; planning and
fetching the rows are.
"""

from __future__ import annotations

import argparse
import datetime
import decimal
import importlib.util
import math
import os
import pickle
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from grid.platform import capacity

QUERIES = dict(enumerate(Path(__file__).with_suffix(".sql").read_text().split(";")[:-1], 1))
TABLES = ("customer", "lineitem", "nation", "orders", "part", "partsupp", "region", "supplier")
CORES = capacity.cpus()

Rows = Sequence[Sequence[Any]]
Engine = Callable[[int], Rows]


def generate(folder: Path, scale: float, parts: int = 4) -> None:
    """Write each table as a folder of Parquet files."""
    program = Path(sys.executable).with_name("tpchgen-cli")
    subprocess.run(
        [program, "parquet", "-s", str(scale), "--parts", str(parts), "-o", folder],
        check=True,
        capture_output=True,
    )


def same(ours: Rows, theirs: Rows) -> bool:
    """Return True if both results have equal rows in the same order.

    Numbers are compared with a tolerance, because DataFusion divides decimals to six places,
    whereas DuckDB returns floats.
    """

    def equal(one: Any, other: Any) -> bool:
        if float in (type(one), type(other)) and all(
            isinstance(each, int | float | decimal.Decimal) for each in (one, other)
        ):
            return math.isclose(one, other, rel_tol=1e-9, abs_tol=1e-6)
        if isinstance(one, datetime.datetime) and type(other) is datetime.date:
            return one == datetime.datetime.combine(other, datetime.time())
        return bool(one == other)

    return len(ours) == len(theirs) and all(
        len(a) == len(b) and all(map(equal, a, b)) for a, b in zip(ours, theirs, strict=True)
    )


def on_grid(folder: Path) -> Engine:
    """Run queries on the local grid that a plain `python job.py` starts.

    If the Parquet input is at most a gigabyte, a single multi-threaded task runs the query.
    """
    import grid

    return lambda number: list(
        grid.sql(QUERIES[number], **{table: folder / table for table in TABLES})
    )


def in_stages(folder: Path) -> Engine:
    """Run queries on the local grid, but cut each into stages that exchange files, as if the grid
    had several machines.
    """
    from grid.data.sql import query

    query.THREADS_BYTES_MAX = 0
    os.environ["TOKIO_WORKER_THREADS"] = "1"
    return on_grid(folder)


def on_datafusion(folder: Path) -> Engine:
    """Run queries in one DataFusion process with the default settings."""
    import datafusion

    session = datafusion.SessionContext()
    for table in TABLES:
        session.register_parquet(table, folder / table)
    return lambda number: list(zip(*session.sql(QUERIES[number]).to_pydict().values(), strict=True))


def on_duckdb(folder: Path) -> Engine:
    """Run queries in one DuckDB process with the default settings."""
    import duckdb

    session = duckdb.connect()
    for table in TABLES:
        session.read_parquet(f"{folder}/{table}/*.parquet").create_view(table)
    return lambda number: session.sql(QUERIES[number]).fetchall()


def on_spark(folder: Path) -> Engine:
    """Run queries in Spark's local mode, with few shuffle partitions to suit a single machine."""
    from pyspark.sql import SparkSession

    os.environ["SPARK_LOCAL_IP"] = "127.0.0.1"
    settings = {
        "driver.memory": "6g",
        "sql.shuffle.partitions": 2 * CORES,
        "ui.enabled": False,
        "ui.showConsoleProgress": False,
    }
    settings |= {"sql.warehouse.dir": str(folder / "warehouse"), "log.level": "ERROR"}
    builder = SparkSession.builder.master(f"local[{CORES}]")
    session = builder.config(
        map={f"spark.{key}": value for key, value in settings.items()}
    ).getOrCreate()
    for table in TABLES:
        session.read.parquet(str(folder / table)).createTempView(table)
    return lambda number: list(map(tuple, session.sql(QUERIES[number]).collect()))


def on_dask(folder: Path) -> Engine:
    """Run queries on Dask data frames, with Dask's default threaded scheduler."""
    from benchmarks.data.tpch_dask import Queries

    return Queries(folder, TABLES).rows


ENGINES = {
    "duckdb": on_duckdb,
    "datafusion": on_datafusion,
    "grid": on_grid,
    "stages": in_stages,
    "dask": on_dask,
    "spark": on_spark,
}


def measure(name: str, folder: str, rounds: int, into: str) -> None:
    """Run the queries on the engine `name`, and write their best times and rows to `into`."""
    run = ENGINES[name](Path(folder))
    run(6)
    seconds, rows = dict.fromkeys(QUERIES, math.inf), {}
    for number in [*QUERIES] * rounds:
        began = time.perf_counter()
        rows[number] = run(number)
        seconds[number] = min(seconds[number], time.perf_counter() - began)
    Path(into).write_bytes(pickle.dumps((seconds, rows)))


def main(arguments: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks data tpch", description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="1 is about a gigabyte")
    parser.add_argument("--rounds", type=int, default=2, help="each query's best time counts")
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=list(ENGINES))
    options = parser.parse_args(arguments)
    seconds, rows = {}, {}
    with tempfile.TemporaryDirectory() as folder:
        generate(Path(folder), options.scale)
        for name in dict.fromkeys(["duckdb", *options.engines]):
            if (
                importlib.util.find_spec({"spark": "pyspark", "stages": "grid"}.get(name, name))
                is None
            ):
                print(f"{name} is not installed: uv sync --extra bench")
                continue
            call = f"from {__name__} import measure; measure{(name, folder, options.rounds, f'{folder}/found')}"
            subprocess.run([sys.executable, "-c", call], check=True)
            seconds[name], rows[name] = pickle.loads(Path(folder, "found").read_bytes())
    totals = {name: sum(times.values()) for name, times in seconds.items()}
    lines = {f"q{number}": [times[number] for times in seconds.values()] for number in QUERIES} | {
        "total": [*totals.values()]
    }
    lines |= {
        f"{name}/it": [totals[name] / total for total in totals.values()]
        for name in ("grid", "stages")
        if name in totals
    }
    print(
        f"TPC-H, scale {options.scale:g}, {CORES} cores, seconds\n{'':10}"
        + "".join(f"{name:>12}" for name in seconds)
    )
    for title, figures in lines.items():
        print(f"{title:10}" + "".join(f"{figure:12.2f}" for figure in figures))
    if wrong := [
        f"{name} q{number}"
        for name in rows
        for number in QUERIES
        if not same(rows[name][number], rows["duckdb"][number])
    ]:
        raise SystemExit(f"these results differ from DuckDB's: {', '.join(wrong)}")
    print("All answers equal DuckDB's.")
