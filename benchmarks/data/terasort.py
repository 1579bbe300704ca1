"""Compares the grid with Spark, Dask and GNU sort on TeraSort, which sorts files of 100-byte lines.

Each engine gets the same cores and 1 GB of memory per core. It is timed as a whole command, from
start to exit, and its output is validated. The grid runs examples/terasort.py, whose tasks sort
with numpy. The other engines use their own general-purpose sorts.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import os
import runpy
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import grid
from benchmarks.rivals import processes
from grid.platform import capacity

ROOT = Path(__file__).parents[2]
EXAMPLE = ROOT / "examples" / "terasort.py"
ENGINES = ("grid", "spark", "dask", "sort")
FILE_RECORDS = 500_000
"""The records in one input file. They take 50 MB, which a Dask worker can sort within 1 GB."""
CORES = capacity.cpus()
LOOK_S = 1.0
"""The interval between two measurements of the memory in use."""


def spark() -> None:
    from pyspark.sql import SparkSession

    builder = SparkSession.builder.master(f"local[{CORES}]").config(
        "spark.driver.memory", f"{CORES}g"
    )
    session = (
        builder.config("spark.ui.enabled", "false")
        .config("spark.local.dir", tempfile.gettempdir())
        .getOrCreate()
    )
    session.read.text("input").sort("value").write.text("output")
    session.stop()


def dask() -> None:
    import dask.dataframe as dd
    import numpy as np
    import pandas as pd
    import pyarrow as pa
    from distributed import Client

    def read(path: str) -> Any:
        records = np.fromfile(path, np.uint8).reshape(-1, 100)
        lines = pa.Array.from_buffers(pa.binary(100), len(records), [None, pa.py_buffer(records)])
        high, low = (
            records[:, :8].view(">i8").ravel().astype("i8"),
            records[:, 8:10].view(">i2").ravel().astype("i2"),
        )
        return pd.DataFrame(
            {
                "high": high,
                "low": low,
                "line": pd.arrays.ArrowExtensionArray(lines.cast(pa.large_string())),
            }
        )

    def write(frame: Any, partition_info: Any = None) -> Any:
        lines = pa.Table.from_pandas(frame)["line"].combine_chunks()
        Path(f"output/part-{partition_info['number']:05}").write_bytes(
            lines.buffers()[2][: 100 * len(lines)]
        )
        return pd.Series([len(lines)])

    os.mkdir("output")
    with Client(
        n_workers=CORES,
        threads_per_worker=1,
        memory_limit="1GB",
        dashboard_address=None,
        host="127.0.0.1",
    ):
        frame = dd.from_map(read, sorted(map(str, Path("input").iterdir())))
        frame.sort_values(["high", "low"]).map_partitions(write, meta=(None, "i8")).compute()


def _command(engine: str, folder: Path) -> list[str] | None:
    """Return the command that sorts input/ into output/, or None if the engine isn't installed."""
    if engine == "grid":
        (folder / "job.py").write_text(
            EXAMPLE.read_text().replace("# ///\n", '# [tool.grid]\n# memory = "1GB"\n# ///\n', 1)
        )
        return [sys.executable, "job.py", "--input", "input"]
    if engine == "sort":
        return [
            "sh",
            "-c",
            f"mkdir output && LC_ALL=C sort -S {CORES}G --parallel {CORES} -o output/part-0 input/*",
        ]
    if importlib.util.find_spec("pyspark" if engine == "spark" else "distributed") is None:
        return None
    return [sys.executable, "-c", f"from benchmarks.data.terasort import {engine}; {engine}()"]


def _timed(command: list[str], folder: Path, limit_s: float) -> tuple[float, float]:
    """Run `command`, and return its duration in seconds and its processes' peak memory in MB.

    Raises ValueError if the command fails or exceeds `limit_s`.
    """
    (folder / "tmp").mkdir()
    environment = {
        **os.environ,
        "TMPDIR": str(folder / "tmp"),
        "PYTHONPATH": str(ROOT),
        "SPARK_LOCAL_IP": "127.0.0.1",
    }
    environment |= {"PYSPARK_PYTHON": sys.executable, "GRID_SLOTS": str(CORES)}
    # Flush the previous engine's writes, so that they don't slow this engine down.
    os.sync()
    peak_mb, began_s = 0.0, time.perf_counter()
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as run,
    ):
        try:
            while run.poll() is None:
                if time.perf_counter() - began_s > limit_s:
                    raise ValueError(f"stopped after {limit_s:g} s")
                peak_mb = max(peak_mb, processes.pss_mb(*processes.tree(run.pid)))
                with contextlib.suppress(subprocess.TimeoutExpired):
                    run.wait(LOOK_S)
        finally:
            for pid in processes.tree(run.pid) if run.poll() is None else ():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
    if run.returncode:
        raise ValueError(
            "failed: " + (folder / "log").read_text().strip().rpartition("\n")[2][:200]
        )
    return time.perf_counter() - began_s, peak_mb


def main(arguments: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks data terasort", description=__doc__)
    parser.add_argument(
        "--gb", type=float, default=5.0, help="size of the input; TMPDIR needs four times as much"
    )
    parser.add_argument(
        "--limit", type=float, default=180.0, help="seconds after which an engine is stopped"
    )
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=ENGINES)
    options = parser.parse_args(arguments)
    example = runpy.run_path(str(EXAMPLE))

    def summaries(folder: Path) -> list[Any]:
        step = 100 * FILE_RECORDS
        files = grid.files(folder / "part-*")
        return [
            example["summary"](file.part(at, step))
            for file in files
            for at in range(0, file.size, step)
        ]

    with tempfile.TemporaryDirectory(prefix="terasort-") as name:
        folder, total, failed = Path(name), round(options.gb * 1e7), False
        (folder / "input").mkdir()
        for at in range(0, total, FILE_RECORDS):
            example["generate"](at, min(FILE_RECORDS, total - at)).tofile(
                folder / "input" / f"part-{at:012}"
            )
        before = summaries(folder / "input")
        print(f"TeraSort of {options.gb:g} GB on {CORES} cores, with 1 GB each", flush=True)
        for engine in options.engines:
            try:
                if (command := _command(engine, folder)) is None:
                    raise ValueError("not installed: uv sync --extra bench")
                seconds, peak_mb = _timed(command, folder, options.limit)
                example["validate"](before, summaries(folder / "output"))
                told = f"{seconds:6.1f} s {options.gb * 1e3 / seconds:5.0f} MB/s {peak_mb:6.0f} MB of memory, validated"
            except (ValueError, FileNotFoundError) as error:
                told, failed = str(error), failed or engine == "grid"
            print(f"{engine:6} {told}", flush=True)
            for made in ("output", "tmp"):
                shutil.rmtree(folder / made, ignore_errors=True)
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main(sys.argv[1:])
