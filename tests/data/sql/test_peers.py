"""Tests SQL with real processes.

The tests cover `grid sql`, TPC-H while peers die, and queries that exceed their tasks' memory.
"""

from __future__ import annotations

import importlib.util
import pickle
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.data import tpch
from grid.data.sql import command
from grid.worker.workspace_builder import QUERY_MODULES
from tests.data.sql.test_parquet import FAR, SPARK
from tests.data.sql.test_tables import write
from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, runs
from tests.e2e.survival import jobs
from tests.examples.harness import INSTALL_S, ThreePeers, reaches

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]
FULL = pytest.mark.full

TPCH = """
import pickle
import grid
from grid.data.sql import progress

def pausing(results, title, total, counted=progress.counted):
    if title.startswith("stage 4 ") and number in (5, 18):  # earlier stages have left files, this one's tasks are out
        print("amid", number, flush=True)
        gate(number)
    return counted(results, title, total)

progress.counted = pausing
tables = {{table: grid.files(f"data/{{table}}") for table in {tables}}}
clock = list(grid.sql("SELECT DISTINCT now()::text FROM nation", **tables))
print(clock)
answers = {{}}
for number, query in {queries}.items():
    answers[number] = list(grid.sql(query, **tables))
print(clock)
grid.output("answers").write_bytes(pickle.dumps(answers))
"""


@pytest.fixture(scope="module")
def three_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreePeers]:
    with Grid(tmp_path_factory.mktemp("sql")) as grid:
        yield ThreePeers(grid)


@pytest.mark.smoke
def test_command_on_a_grid(three_peers: ThreePeers) -> None:
    peer = three_peers.whole()[0]
    for year in (2023, 2024):
        (peer.folder / f"my sales/year={year}").mkdir(parents=True)
        (peer.folder / f"my sales/year={year}/a.csv").write_text(
            f"Item,Price\n1,{year - 2000}\n1,2\n"
        )
    (peer.folder / "items.json").write_text('{"id": 1, "name": "tea"}\n')
    query = "SELECT year, name, sum(price) FROM 'my sales' JOIN items ON id = item GROUP BY ALL ORDER BY 1"
    runs(
        peer("sql", query, "--table", "items=items.json", within_s=INSTALL_S),
        "year,name,sum(Price)\n2023,tea,25\n2024,tea,26\n",
    )


def test_workbook_is_written_and_read_on_a_grid(three_peers: ThreePeers) -> None:
    peer = three_peers.whole()[0]
    runs(peer("sql", "SELECT '=1' a, 2 n", "-o", "books/a.xlsx", within_s=INSTALL_S), "")
    assert (peer.folder / "books/a.xlsx").read_bytes().startswith(b"PK")
    done = peer("sql", "FROM 'books'", "-o", "a.csv", within_s=INSTALL_S)
    runs(done, "")
    assert (peer.folder / "a.csv").read_text() == "a,n\n=1,2\n"
    assert done.err.count("would run as a formula") == 1


def test_piped_input_and_spark_files_on_a_grid(three_peers: ThreePeers) -> None:
    import duckdb

    peer = three_peers.whole()[0]
    key = "0b1e2c3d-1111-4222-8333-444455556666"
    write(str(peer.folder / "t/k=1/_a.parquet"), {"u": [key], "t": [FAR]}, **SPARK)
    duckdb.connect().sql(f"COPY (SELECT '{key}'::UUID U) TO '{peer.folder}/t/k=1/license.parquet'")
    query = (
        "SELECT k, t FROM read_parquet('t/*/*.parquet', union_by_name = true) "
        "JOIN '-' USING (u) ORDER BY t"
    )
    runs(
        peer("sql", query, "--partitions", "3", stdin=f'{{"u": "{key}"}}', within_s=INSTALL_S),
        "k,t\n1,9999-12-31 00:00:00\n1,\n",
    )


def test_notebook_queries_files_that_its_tasks_cannot_see(tmp_path: Path) -> None:
    script = """
        import pathlib
        import grid

        file = pathlib.Path("t/year=2024/a.csv")
        file.parent.mkdir(parents=True)

        def elsewhere(*args, map=grid.map):
            file.unlink(missing_ok=True)
            return map(*args)

        grid.connect()
        grid.map = elsewhere
        for n in (1, 22):
            file.write_text(f"n\\n{n}\\n")
            print(*grid.sql("SELECT year, n FROM 't'"))
    """
    with Grid(tmp_path) as grid:
        peer = grid.found()
        runs(
            peer._command([sys.executable, peer.script(textwrap.dedent(script))]).finish(),
            "(2024, 1)\n(2024, 22)\n",
        )


def test_command_without_a_grid(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        machine = grid.home()
        runs(machine("sql", "-", "-o", "n.json", stdin="SELECT 1 AS n;", within_s=INSTALL_S), "")
        failed = machine("sql", "SELECT m FROM 'n.json'", "-o", "n.json")
        assert (failed.status, failed.error) == (1, "error: no column is named m. There are: n")
        assert (machine.folder / "n.json").read_text() == '{"n":1}\n'


@pytest.mark.parametrize("scale", [0.01, pytest.param(1, marks=FULL)])
def test_tpch_gives_the_rows_of_duckdb(
    three_peers: ThreePeers, tmp_path: Path, scale: float
) -> None:
    peers = three_peers.whole()
    tpch.generate(tmp_path / "data", scale)
    peers[0].folder = tmp_path
    script = GATE + TPCH.format(tables=tpch.TABLES, queries=tpch.QUERIES)
    job = jobs.submit(peers[0], peers, script, "--file", "data", "--alone-after", "1s")
    for number in (5, 18):
        reaches(job, lambda n=number: f"amid {n}" in job.stdout(), f"query {number} is under way")
        leader = job.leader()
        job.kill(leader if number == 18 else next(peer for peer in peers if peer is not leader))
        job.gate.open(number)
    job.gate.open()
    run = three_peers.result(job)
    answers, expected = (
        pickle.loads((run.folder / "output/answers").read_bytes()),
        tpch.on_duckdb(tmp_path / "data"),
    )
    assert [
        number for number in tpch.QUERIES if not tpch.same(answers[number], expected(number))
    ] == []
    # The next leader got the same plan, so the query saw the same current time.
    assert run.out.splitlines()[0] == run.out.splitlines()[-1]
    assert "one task runs" not in run.err
    assert not any("can't run here" in peer.log.read_text() for peer in peers), job.logs()


@FULL
@pytest.mark.parametrize(
    "query",
    [
        "SELECT max(a.l_comment || b.l_comment) FROM t a JOIN t b USING (l_orderkey, l_linenumber)",
        "SELECT max(c) FROM (SELECT lag(l_comment) OVER (PARTITION BY l_linestatus ORDER BY l_comment) c FROM t)",
        "SELECT * FROM t ORDER BY l_comment, l_orderkey, l_linenumber OFFSET 6001210",
        "SELECT count(DISTINCT l_comment) FROM t",
    ],
    ids=["join", "window", "sort", "group"],
)
def test_table_of_a_gigabyte_in_tasks_of_400_megabytes(tmp_path: Path, query: str) -> None:
    import duckdb

    tpch.generate(tmp_path, 1, parts=1)
    with Grid(tmp_path) as grid, duckdb.connect() as duck:
        options = (
            "--table",
            f"t={tmp_path}/lineitem",
            "--memory",
            "400M",
            "-o",
            f"{tmp_path}/rows.parquet",
        )
        runs(grid.home()("sql", query, *options, within_s=INSTALL_S), "")
        duck.read_parquet(f"{tmp_path}/lineitem/*.parquet").create_view("t")
        assert (
            duck.read_parquet(f"{tmp_path}/rows.parquet").fetchall() == duck.sql(query).fetchall()
        )


def test_command_loads_neither_the_engine_nor_a_session() -> None:
    program = """
        import sys
        import cli.commands.sql
        from grid.data.sql import text

        text.sources("FROM 'a.csv'")
        print(*{"pyarrow", "datafusion", "grid.api.session.session"} & sys.modules.keys())
    """
    assert subprocess.check_output([sys.executable, "-c", textwrap.dedent(program)]).split() == []


@pytest.mark.parametrize("name", [*command.SCRIPT_MODULES, *command.WORKER_MODULES])
def test_modules_that_the_command_loads_early_exist(name: str) -> None:
    assert importlib.util.find_spec(name)


def test_modules_of_a_spare_fork_server_are_safe_to_fork() -> None:
    program = f"""
        import sys
        for name in {QUERY_MODULES}:
            __import__(name)
        print(*sys.modules.keys() & {{"pyarrow", "datafusion", "urllib.request", "psutil"}})
    """
    assert subprocess.check_output([sys.executable, "-c", textwrap.dedent(program)]).split() == []
