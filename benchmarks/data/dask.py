"""Compares the grid with Dask's own schedulers on Dask's group, merge and sort operations.

All schedulers use the same cores and Dask's default shuffle. Each runs in its own process, with
workers that have already imported pandas. Their answers must be equal. The fastest round is
reported.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from typing import Any

SCHEDULERS = ("grid", "processes", "threads")
FILES = 8


def write(folder: Path, rows: int) -> None:
    """Write a table of orders, and a table of order items with four times as many rows."""
    import numpy as np
    import pandas as pd

    random, count = np.random.default_rng(0), rows // FILES // 4
    for part in range(FILES):
        highest = {"order": count * FILES, "product": 100_000, "cents": 10**7, "quantity": 50}
        items = {name: random.integers(0, high, 4 * count) for name, high in highest.items()}
        pd.DataFrame(items).to_parquet(folder / f"items{part}.parquet")
        orders = {"order": np.arange(count) * FILES + part, "region": random.integers(0, 25, count)}
        pd.DataFrame(orders).to_parquet(folder / f"orders{part}.parquet")


def group(items: Any, orders: Any) -> Any:
    sums = items.groupby("product").agg({"cents": "sum", "quantity": "max"}).compute()
    return [len(sums), *sums.sum().tolist()]


def merge(items: Any, orders: Any) -> Any:
    return (
        items.merge(orders, on="order")
        .groupby("region")
        .cents.sum()
        .compute()
        .sort_index()
        .tolist()
    )


def sort(items: Any, orders: Any) -> Any:
    rows = items.sort_values("cents").compute()
    assert rows.cents.is_monotonic_increasing
    return rows.sum().tolist()


def measure(scheduler: str, folder: str, rounds: int) -> None:
    """Print the seconds and the answer of each computation, as JSON."""
    import dask
    import dask.dataframe as dd

    found = {}
    with contextlib.ExitStack() as stack:
        dask.config.set(scheduler=scheduler)
        # By default, this scheduler starts a pool for each graph, and gives one worker six tasks at
        # once.
        if scheduler == "processes":
            dask.config.set(
                pool=stack.enter_context(ProcessPoolExecutor(mp_context=get_context("spawn"))),
                chunksize=1,
            )
        tables = [dd.read_parquet(f"{folder}/{name}*.parquet") for name in ("items", "orders")]
        tables[0].sum().compute()
        for work in (group, merge, sort):
            times = []
            # Each round uses different rows, because the grid stores equal results only once.
            for turn in range(rounds):
                began = time.perf_counter()
                answer = work(
                    tables[0].assign(cents=tables[0].cents + turn),
                    tables[1].assign(region=tables[1].region + turn),
                )
                times.append(time.perf_counter() - began)
            found[work.__name__] = min(times), answer
    print(json.dumps(found))


def main(arguments: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks data dask", description=__doc__)
    parser.add_argument("--rows", type=int, default=12_000_000)
    parser.add_argument("--rounds", type=int, default=2)
    options = parser.parse_args(arguments)
    answers = []
    with tempfile.TemporaryDirectory() as folder:
        write(Path(folder), options.rows)
        print(
            f"Dask, {options.rows:,} rows, {os.cpu_count()} cores, seconds\n{'':12}   group   merge    sort"
        )
        for scheduler in SCHEDULERS:
            code = f"from benchmarks.data.dask import measure; measure({scheduler!r}, {folder!r}, {options.rounds})"
            found = json.loads(subprocess.check_output([sys.executable, "-c", code])).values()
            print(
                f"{scheduler:12}" + "".join(f"{seconds:8.2f}" for seconds, _ in found), flush=True
            )
            answers.append([answer for _, answer in found])
    if any(answer != answers[0] for answer in answers):
        raise SystemExit(f"the answers differ: {answers}")


if __name__ == "__main__":
    main(sys.argv[1:])
