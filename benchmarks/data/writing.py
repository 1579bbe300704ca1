"""Writes TPC-H's `lineitem` by month as a table in `grid://`, beside DuckDB's `COPY`.

Three real peers with one slot each share this machine. The table is written twice, and the second
time the job's leader is killed while the tasks write. Each table is downloaded, and DuckDB compares
its rows with the original's. The program fails if they differ, or if the script has used 300 MB.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

import duckdb

from benchmarks.data import tpch
from tests.e2e.grids import Grid, Peer, until

QUERY = "SELECT *, strftime(l_shipdate, '%Y-%m') AS month FROM {}"
SCRIPT = """
import resource, sys, time
import grid

began_s = time.monotonic()
grid.sql({query!r}).write(sys.argv[1], partition_by="month")
print(time.monotonic() - began_s, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1000)
"""
SCRIPT_MB_MAX = 300
PATIENCE_S = 900


def write(peers: list[Peer], table: str, source: str, *, kills: bool) -> str:
    """Write and check one table, and describe how that went."""
    leader, other, _ = peers
    script = leader.script(SCRIPT.format(query=QUERY.format("'grid://lineitem'")))
    began_s = time.monotonic()
    job = leader("submit", "-d", "--script-on", "here", script, table).out.strip()
    if kills:
        until(lambda: other("ls", "grid://_temporary").status == 0, "tasks write", PATIENCE_S)
        leader.kill()
    done = other("result", job, within_s=PATIENCE_S)
    assert done.status == 0, done.err
    job_s = time.monotonic() - began_s
    script_s, megabytes = map(float, done.out.split()[-2:])
    assert megabytes < SCRIPT_MB_MAX, megabytes
    copy = other.folder / table.removeprefix("grid://")
    assert other("get", table, str(copy), within_s=PATIENCE_S).status == 0
    digest = "SELECT count(*), sum(hash(t)::HUGEINT) FROM ({}) t"
    written = duckdb.sql(digest.format(f"FROM '{copy}/**/*.parquet'")).fetchall()
    assert written == duckdb.sql(digest.format(QUERY.format(source))).fetchall()
    files = len([*copy.rglob("*.parquet")])
    return (
        f"{script_s:.1f} s in the script, {job_s:.1f} s in all, {megabytes:.0f} MB, {files} files"
    )


def main(arguments: list[str]) -> None:
    """Print the three times."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks data writing", description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0, help="1 is six million rows")
    scale = parser.parse_args(arguments).scale
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        tpch.generate(Path(root, "data"), scale)
        source = f"'{root}/data/lineitem/*.parquet'"
        began_s = time.monotonic()
        duckdb.sql(
            f"COPY ({QUERY.format(source)}) TO '{root}/copy' (FORMAT parquet, PARTITION_BY month)"
        )
        print(f"DuckDB's COPY: {time.monotonic() - began_s:.1f} s", flush=True)
        first = grid.found(slots=1)
        peers = [first, grid.join(first, slots=1), grid.join(first, slots=1)]
        assert first("put", f"{root}/data/lineitem", "grid://lineitem").status == 0
        # This installs the packages.
        for peer in peers:
            peer("sql", "SELECT 1", within_s=PATIENCE_S)
        print("three peers:", write(peers, "grid://whole/", source, kills=False), flush=True)
        print("with a killed leader:", write(peers, "grid://killed/", source, kills=True))
