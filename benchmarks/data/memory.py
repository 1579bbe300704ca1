"""Compares the processor time of SQL on data larger than memory with DuckDB's.

Three peers with one slot each run a GROUP BY, a self-join and an ORDER BY with `--memory`, and
DuckDB runs them with the same `memory_limit`. The table is in `grid://` for the peers, and on the
disk for DuckDB. Both fetch all rows as Arrow batches, and the answers are compared afterwards.

Each query has a job, or a DuckDB process, of its own, which first runs it on a small table. The
column `query` counts the processor time of all processes from then on. The column `whole` also
counts their start, their imports and that first query. In the rows marked "killed",
a peer that helps the leader is killed halfway through the query.
"""

from __future__ import annotations

import argparse
import contextlib
import inspect
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.e2e.grids import Grid, Peer
from tests.e2e.survival import jobs
from tests.examples.harness import INSTALL_S, ThreePeers, reaches

TABLE = """SELECT i AS id, (hash(i, 1) % {groups})::BIGINT AS customer,
(hash(i, 2) % {rows})::BIGINT AS parent, (hash(i, 3) % 1000000)::BIGINT AS cents,
md5(i::text) AS note FROM range({start}, {end}) t(i)"""
"""The rows of one file. No column but `id` has any order, and a row takes 68 bytes in memory."""
ROW_BYTES = 68
FILE_ROWS = 1_000_000
SMALL_ROWS = 100_000
QUERIES = {
    "group": "SELECT customer, count(*) n, sum(cents)::BIGINT total, max(id) latest "
    "FROM t GROUP BY customer",
    "join": "SELECT count(*) n, sum(a.cents - b.cents)::BIGINT total, "
    "count(*) FILTER (a.note < b.note) lower FROM t a JOIN t b ON a.parent = b.id",
    "sort": "SELECT * FROM t ORDER BY cents, id",
}
SCRIPT = """
list(grid.sql({query!r}, t="grid://small").batches())
note("-", "start")
gate(1)
result = grid.sql({query!r}, t="grid://large")
batches = list(result.batches())
note("-", "query")
gate(2)
print(digest(batches, {is_ordered}))
"""
LOOK_S = 0.1
"""The interval between two readings of the peers' processor time."""


class Run(NamedTuple):
    """The measurements of one query on one engine, and the digest of its answer."""

    query_s: float
    whole_s: float
    elapsed_s: float
    answer: str


def digest(batches: list[Any], is_ordered: bool) -> str:
    """Return a hash of all values that doesn't depend on how the rows are divided into batches."""
    import hashlib

    import pyarrow as pa
    import pyarrow.csv

    table = pa.Table.from_batches(batches)
    if not is_ordered:
        table = table.sort_by(table.column_names[0])
    hashed = hashlib.sha256()
    for batch in table.to_batches():
        text = pa.BufferOutputStream()
        pyarrow.csv.write_csv(batch, text, pyarrow.csv.WriteOptions(include_header=False))
        hashed.update(text.getvalue())
    return f"{table.num_rows} {hashed.hexdigest()}"


def generate(folder: Path, rows: int, groups: int) -> None:
    """Write a table of Parquet files into `folder`, unless an earlier run has done so."""
    import duckdb

    folder.mkdir(parents=True, exist_ok=True)
    for start in range(0, rows, FILE_ROWS):
        if not (path := folder / f"{start:012}.parquet").exists():
            end = min(rows, start + FILE_ROWS)
            query = TABLE.format(rows=rows, groups=groups, start=start, end=end)
            duckdb.sql(query).write_parquet(str(path))


def in_duckdb(query: str, small: str, large: str, megabytes: int) -> None:
    """Run `query` in this process, and print its `Run` as JSON."""
    import duckdb

    with tempfile.TemporaryDirectory() as spill:
        session = duckdb.connect(config={"memory_limit": f"{megabytes}MB", "temp_directory": spill})
        session.sql("SET enable_progress_bar = false")
        for folder in (small, large):
            before_s, began_s = time.process_time(), time.perf_counter()
            session.read_parquet(f"{folder}/*.parquet").create_view("t")
            batches = list(session.sql(query).to_arrow_reader(1 << 16))
        after_s, elapsed_s = time.process_time(), time.perf_counter() - began_s
        session.close()
    answer = digest(batches, "ORDER BY" in query)
    print(json.dumps(Run(after_s - before_s, after_s, elapsed_s, answer)))


class Meter:
    """Adds up the processor time of the peers and their descendants, even of those that end."""

    def __init__(self, peers: list[Peer]) -> None:
        self._peers = peers
        self._used_s: dict[psutil.Process, float] = {}

    def read(self) -> float:
        """Return the processor seconds that all processes seen so far have used."""
        for pid in (pid for peer in self._peers if peer.running for pid in peer.processes()):
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid.number)
                self._used_s[process] = sum(process.cpu_times()[:2])
        return sum(self._used_s.values())

    def until(self, job: jobs.Watched, look: Callable[[], object], what: str) -> float:
        """Keep reading until `look` returns a true value, and return the last reading."""

        def has_happened() -> object:
            time.sleep(LOOK_S)
            self.read()
            return look()

        reaches(job, has_happened, what)
        return self.read()


def on_grid(three: ThreePeers, query: str, megabytes: int, kill_after_s: float | None) -> Run:
    """Run `query` as a job, and kill a helper `kill_after_s` seconds after the query began."""
    peers = three.whole()
    meter = Meter(peers)
    script = jobs.NOTE + inspect.getsource(digest).replace("list[Any]", "list")
    script += SCRIPT.format(query=query, is_ordered="ORDER BY" in query)
    idle_s = meter.read()
    job = jobs.submit(peers[0], peers, script, "--memory", f"{megabytes}M")

    def ends() -> dict[str, float]:
        return {note.task: note.at_s for note in job.diary.notes()}

    before_s = meter.until(job, lambda: "start" in ends(), "the first query ends")
    helper = next(peer for peer in peers if peer is not job.leader())
    began_s = time.monotonic()
    job.gate.open(1)
    if kill_after_s is not None:
        meter.until(job, lambda: time.monotonic() > began_s + kill_after_s, "half is done")
        job.kill(helper)
    after_s = meter.until(job, lambda: "query" in ends(), "the query ends")
    elapsed_s = ends()["query"] - began_s
    job.gate.open()
    return Run(after_s - before_s, after_s - idle_s, elapsed_s, three.result(job).out.strip())


def _line(title: str, ours: Run, theirs: Run) -> str:
    figures = (f"{a:8.1f}{b:8.1f}{a / b:6.1f}" for a, b in zip(ours[:3], theirs[:3], strict=True))
    return f"{title:14}{'  '.join(figures)}  {'equal' if ours.answer == theirs.answer else 'WRONG'}"


def main(arguments: list[str]) -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks data memory", description=__doc__)
    parser.add_argument("--rows", type=int, default=8_000_000, help="the size of the table")
    parser.add_argument("--groups", type=int, default=2_000_000)
    parser.add_argument("--memory", type=int, default=400, help="the limit in MB")
    parser.add_argument("--only", nargs="+", choices=QUERIES, default=list(QUERIES))
    parser.add_argument("--no-kill", action="store_true", help="leave out the runs that kill")
    parser.add_argument("--data", type=Path, help="a folder that keeps the tables for later runs")
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory() as folder, Grid(Path(folder)) as grid:
        os.environ["GRID_SHARE"] = f"{folder}:rw"  # The sandboxed script writes its diary there.
        three, tables = ThreePeers(grid), []
        for name, rows in (("small", SMALL_ROWS), ("large", options.rows)):
            tables.append(str((options.data or grid.root).absolute() / f"{rows}-{options.groups}"))
            generate(Path(tables[-1]), rows, options.groups)
            done = three.peers[0]("put", tables[-1], f"grid://{name}", within_s=INSTALL_S)
            assert done.status == 0, done.err
        print(f"{options.rows:,} rows ({options.rows * ROW_BYTES / 1e6:,.0f} MB), seconds")
        print(f"{'':14}{'query':>16}{'whole':>24}{'elapsed':>24}")
        print(f"{'':14}" + f"{'grid':>8}{'DuckDB':>8}{'ratio':>6}  " * 3, flush=True)
        wrong = []
        for name in options.only:
            given = QUERIES[name], *tables, options.memory
            call = f"from {__name__} import in_duckdb; in_duckdb{given}"
            theirs = Run(*json.loads(subprocess.check_output([sys.executable, "-c", call])))
            kill_after_s = None
            for title in (name,) if options.no_kill else (name, f"{name}, killed"):
                ours = on_grid(three, QUERIES[name], options.memory, kill_after_s)
                print(_line(title, ours, theirs), flush=True)
                if ours.answer != theirs.answer:
                    wrong.append(title)
                kill_after_s = ours.elapsed_s / 2
    if wrong:
        raise SystemExit(f"these answers differ from DuckDB's: {'; '.join(wrong)}")
