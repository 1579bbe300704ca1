"""Benchmarks the grid:// file system with real peers (grid daemons) on this machine.

The benchmark stores Parquet files, lists them, and reads them with five libraries. It then renames
a file while it is being read, corrupts stored copies, and kills two of the three peers that hold a
file. It exits with status 1 if any check fails.

The default settings need about 50 GB of disk. With `--peers 3`, only one peer survives.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from blake3 import blake3

from grid.api.remote_files import fs, fs_link
from grid.ipc import file_requests
from grid.ipc.units import parse_size

GRID = [sys.executable, "-m", "cli"]
REPAIR_S = 120
CHUNK_BYTES = 1 << 20
FRAME_FILES = 100
"""The number of files that pandas reads into one frame. All of them would not fit in memory."""


def require(holds: object, what: str) -> None:
    if not holds:
        raise SystemExit(f"WRONG: {what}")


@contextlib.contextmanager
def timed(what: str, size: int = 0) -> Iterator[None]:
    began_s = time.monotonic()
    yield
    took_s = time.monotonic() - began_s
    print(
        f"{what:58} {took_s:7.1f} s", f"{size / took_s / 1e6:6.0f} MB/s" if size else "", flush=True
    )


def repaired(holds: Callable[[], object], what: str) -> None:
    """Wait until `holds()` is true. A late repair is awaited too, so that its time is reported."""
    deadline_s = time.monotonic() + 3 * REPAIR_S
    with timed(what):
        while not holds():
            require(time.monotonic() < deadline_s, f"not within {3 * REPAIR_S} s: {what}")
            time.sleep(1)


def grid(*words: str) -> Any:
    return json.loads(
        subprocess.run([*GRID, *words, "--json"], stdout=subprocess.PIPE, check=True).stdout
    )


def make(folder: Path, files: int, size: int) -> tuple[dict[str, str], int]:
    """Write the test files, and return their hashes and the sum of their column x.

    One file in a thousand is a hundred times as large as the others.
    """
    import numpy as np
    import pyarrow as pa
    import pyarrow.parquet as pq

    folder.mkdir()
    rng, hashes, total = np.random.default_rng(0), {}, 0
    weights = [1 if number % 1000 else 100 for number in range(files)]
    rows = max(1, size // 8 // sum(weights))
    for number, weight in enumerate(weights):
        x, path = rng.integers(0, 1 << 30, rows * weight), folder / f"{number:06}.parquet"
        pq.write_table(pa.table({"x": x}), path, compression="none", use_dictionary=False)
        hashes[f"data/{path.name}"], total = (
            blake3(path.read_bytes()).hexdigest(),
            total + int(x.sum()),
        )
    return hashes, total


def readers() -> dict[str, Callable[[], Any]]:
    """Return a function for each library that sums column x over all files."""
    import dask.dataframe as dd
    import duckdb
    import fsspec
    import pandas as pd
    import polars as pl
    import pyarrow.dataset as ds

    system = fsspec.filesystem("grid")
    duckdb.register_filesystem(system)
    names = system.find("data")
    lots = [names[at : at + FRAME_FILES] for at in range(0, len(names), FRAME_FILES)]
    return {
        "pandas": lambda: sum(pd.read_parquet(lot, filesystem=system).x.sum() for lot in lots),
        "pyarrow": lambda: sum(
            batch["x"].to_numpy().sum()
            for batch in ds.dataset("data", filesystem=system).to_batches()
        ),
        "polars": lambda: sum(
            pl.read_parquet(system.cat_file(name))["x"].sum() for name in system.find("data")
        ),
        "DuckDB": lambda: duckdb.sql("SELECT sum(x) FROM 'grid://data/*.parquet'").fetchall()[0][0],
        "Dask": lambda: dd.read_parquet("grid://data").x.sum().compute(),
    }


def verify(hashes: dict[str, str]) -> None:
    def digest(info: fs.Info) -> tuple[str, str]:
        with info.open() as file:
            return info.path, blake3(file.read()).hexdigest()

    with ThreadPoolExecutor(4) as pool:
        require(
            dict(pool.map(digest, fs.ls("data"))) == hashes,
            "the files differ from those that were put",
        )


def rename_under_a_reader(times: int) -> None:
    def swap() -> None:
        for number in range(1, times + 1):
            fs.write_bytes("next", b"%d" % number)
            fs.rename("next", "live")

    fs.write_bytes("live", b"0")
    with ThreadPoolExecutor(1) as pool:
        writer, seen = pool.submit(swap), []
        while not writer.done():
            seen.append(int(fs.read_bytes("live")))
        writer.result()
    require(
        seen == sorted(seen) and len(set(seen)) > 1, "a reader went back in time, or saw no change"
    )


def corrupt(homes: list[Path], hashes: set[str]) -> list[Path]:
    """Damage one in a hundred of all stored chunks, without changing the files' times.

    At most two of the three copies of a chunk are damaged.
    """
    copies = [
        path
        for home in homes
        for path in sorted(home.glob("files/*/held/*"))
        if path.name in hashes
    ]
    chunks = [(path, at) for path in copies for at in range(0, path.stat().st_size, CHUNK_BYTES)]
    hit: dict[tuple[str, int], list[Path]] = {}
    for path, at in random.Random(0).sample(chunks, -(-len(chunks) // 100)):
        if len(hit.setdefault((path.name, at), [])) < 2:
            hit[path.name, at].append(path)
            before = path.stat()
            path.chmod(0o644)
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), b"rotten!!", at)
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
    return [path for paths in hit.values() for path in paths]


def whole(damaged: list[Path]) -> bool:
    """Return True if the `damaged` copies are repaired or deleted, and no file lacks copies."""
    with contextlib.suppress(FileNotFoundError):
        # Stop at the first copy that is still damaged, because hashing all copies at every poll
        # would take CPU time from the peers.
        while damaged and (
            not damaged[-1].exists()
            or blake3(damaged[-1].read_bytes()).hexdigest() == damaged[-1].name
        ):
            damaged.pop()
    report = fs_link.ask(file_requests.Check())
    return not (damaged or report["under_replicated"] or report["unavailable"])


def run(root: Path, options: argparse.Namespace, stack: contextlib.ExitStack) -> None:
    peers: dict[str, tuple[Path, subprocess.Popen[bytes]]] = {}
    size, invite = int(parse_size(options.size)), []
    for number in range(options.peers):
        os.environ["GRID_HOME"] = str(home := root / f"peer{number}")
        command = [
            *GRID,
            "join",
            "--json",
            "--listen",
            "127.0.0.1:0",
            "--no-work",
            "--storage",
            str(2 * size + 10**9),
            *invite,
        ]
        process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(process.kill)
        ready = json.loads(process.stdout.readline())
        peers[ready["peer"]], invite = (home, process), [ready["invite"]]
    hashes, total = make(root / "data", options.files, size)
    with timed(f"put {options.files:,} files, {options.size}, on {options.peers} peers", size):
        require(
            grid("put", str(root / "data"), "grid://")["copies"] == 3, "fewer than three copies"
        )
    shutil.rmtree(root / "data")
    with timed("list them"):
        require(len(grid("ls", "grid://data")["files"]) == options.files, "the listing")
    for name, read in readers().items() if options.libraries else ():
        with timed(f"read them with {name}", size):
            require(read() == total, f"the sum by {name}")
    with timed("write and rename 100 times under a reader"):
        rename_under_a_reader(100)
    damaged = corrupt([home for home, _ in peers.values()], {info.blob for info in fs.ls("data")})
    corrupted_s = time.monotonic()
    repaired(lambda: whole(damaged), f"{len(damaged)} corrupted chunks found and repaired")
    killed_s = time.monotonic()
    for peer in sorted(fs.stat("data/000000.parquet").holders)[:2]:
        process = peers.pop(peer)[1]
        process.kill()
        process.wait()
    os.environ["GRID_HOME"] = str(list(peers.values())[-1][0])
    with timed("two of three holders killed: read their file"):
        require(
            blake3(fs.read_bytes("data/000000.parquet")).hexdigest()
            == hashes["data/000000.parquet"],
            "its bytes",
        )
    repaired(lambda: whole([]), f"all files have {min(3, len(peers))} of 3 copies again")
    longest_s = max(killed_s - corrupted_s, time.monotonic() - killed_s)
    with timed("read and compare every byte", size):
        verify(hashes)
    require(longest_s <= REPAIR_S, f"a repair took over {REPAIR_S} s")


def main(words: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks files", description=__doc__)
    parser.add_argument("--size", default="10GB")
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--peers", type=int, default=5, choices=range(3, 10))
    parser.add_argument("--libraries", action=argparse.BooleanOptionalAction, default=True)
    options = parser.parse_args(words)
    with tempfile.TemporaryDirectory(prefix="grid-files-") as root, contextlib.ExitStack() as stack:
        run(Path(root), options, stack)
