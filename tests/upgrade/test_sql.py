"""SQL works in a grid that has peers of 0.1.0, and beside a script's own version of sqlglot."""

import json
import os
import pickle
import sqlite3
import subprocess
import sys
import tomllib
from contextlib import closing

import pytest

import grid
from grid.data.sql import convert, readers
from grid.data.sql.table import Table
from grid.ipc import sql_parser
from tests import PATIENCE_S
from tests.data.sql.conftest import here as here
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S, share_environments
from tests.program import ROOT, shell, until
from tests.upgrade import snapshot
from tests.upgrade.probes import everyday
from tests.upgrade.releases import V0_1_0, Machine

pytestmark = pytest.mark.slow


ROWS = 300
QUERIES = {
    # Only the last share shows that `price` has fractions and that `code` is text.
    "SELECT count(*), sum(price), max(code), max(day)::text, count(note) FROM 'sales.csv'": [
        (ROWS, 299.5, "x", "2024-01-28", 1)
    ],
    "SELECT sum(n), max(inner_.a), count(late) FROM 'events.json'": [(44850, 299, 1)],
    "SELECT year, count(*) FROM 'parts' JOIN 'sales.csv' USING (id) GROUP BY 1 ORDER BY 1": [
        (2023, 2),
        (2024, 1),
    ],
    "SELECT name FROM 'shop.db/items' WHERE id > 1": [("milk",)],
    "SELECT city, sum(id) FROM 'lake' GROUP BY 1 ORDER BY 1": [("Oslo", 4), ("Rome", 2)],
    "SELECT sum(Twice) FROM doubled": [(6,)],
}
ANSWERS = "".join(f"{rows}\n" for rows in QUERIES.values())
SCRIPT = f"""# /// script
# dependencies = ["sqlglot==25.20.0"]
# ///
{GATE}
import itertools, sys, types
import grid, sqlglot
from grid.data.sql import convert

def placed(options=grid.options, **given):
    "Send the tasks to the peers on the command line, in turn."
    def submit(*call):
        return options(**given | {{"tags": [f"peer:{{next(peers)[:16]}}"]}}).submit(*call)
    def each(function, *columns):
        for future in [submit(function, *row) for row in zip(*columns)]:
            yield future.result()
    return types.SimpleNamespace(map=each, submit=submit)

convert.TASK_BYTES = 4096
if sys.argv[1:]:
    peers, grid.options, grid.map = itertools.cycle(sys.argv[1:]), placed, placed().map
for number, query in enumerate({[*QUERIES]}):
    print([*map(tuple, grid.sql(query))], flush=True)
    if number == 2:
        gate()
assert sqlglot.__version__ == "25.20.0"
"""
FILES = ("sales.csv", "events.json", "parts", "shop.db", "lake")
OPTIONS = (*(f"--file={name}" for name in FILES), "--env=GRID_SQL_PARTITIONS=2")


def write_tables(folder):
    import pyarrow as pa
    import pyarrow.parquet as pq
    from deltalake import write_deltalake

    sales = [f"{n},1,{n},2024-01-{n % 28 + 1:02},\n" for n in range(ROWS - 1)]
    (folder / "sales.csv").write_text(
        "".join(["id,price,code,day,note\n", *sales, '299,0.5,x,2024-01-01,"a, b"\n'])
    )
    events = [{"n": n, "inner_": {"a": n}} for n in range(ROWS)]
    events[-1]["late"] = True
    (folder / "events.json").write_text("".join(json.dumps(each) + "\n" for each in events))
    pq.write_to_dataset(
        pa.table({"id": [1, 2, 3], "year": [2023, 2023, 2024]}), folder / "parts", ["year"]
    )
    with closing(sqlite3.connect(folder / "shop.db")) as database:
        database.executescript("""CREATE TABLE items (id INTEGER, name TEXT);
            INSERT INTO items VALUES (1, 'tea'), (2, 'milk')""")
    cities = pa.table({"id": [1, 2, 3], "city": ["Oslo", "Rome", "Oslo"]})
    write_deltalake(folder / "lake", cities, partition_by=["city"])


@pytest.mark.full
@pytest.mark.clocks("failures")
def test_queries_of_either_release_in_a_mixed_grid(tmp_path, release):
    python = release(V0_1_0)
    with Grid(tmp_path) as peers:
        old, new = Machine(peers, "old", python), Machine(peers, "new", None)
        new.folder = old.folder
        write_tables(old.folder)
        old.start()
        new.start(old.invite)
        share_environments(old)
        share_environments(new)
        runs(old("put", "parts", "grid://parts"), "")
        view = "SELECT 2 * ID AS twice FROM 'grid://parts' WHERE id < 3"
        runs(old("view", "doubled", view, within_s=INSTALL_S), "")
        script = old.script(SCRIPT)

        for submitter, workers in ((old, [new]), (old, [old, new]), (new, [])):
            ids = [worker.id for worker in workers]
            done = submitter("submit", *OPTIONS, script, *ids, within_s=INSTALL_S)
            runs(done, ANSWERS)
            assert "one task runs" not in done.err

        gate = Gate(tmp_path / "gate")
        job = old.detached(SCRIPT, *OPTIONS, *gate.options, "--alone-after=1s")
        until(lambda: gate.seen(old.id) and new.id in old.show(job)["replicas"], "half is done")
        old.kill()
        gate.open()
        assert new("wait", job, within_s=INSTALL_S).status == 0
        runs(new("logs", job), ANSWERS)


def test_table_from_an_earlier_release_gets_the_defaults_of_later_fields():
    earlier = Table([], hidden=True)
    del vars(earlier)["spelled"], vars(earlier)["why_text"]
    assert pickle.loads(pickle.dumps(earlier)) == Table([], hidden=True)


def test_everyday_queries_keep_the_values_and_types_of_0_8_0(here, monkeypatch):
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")
    recorded = snapshot.load("everyday")
    queries = dict.fromkeys(fact.rpartition(": ")[0] for fact in recorded)
    assert snapshot.broken(recorded, dict(everyday.answers(queries))) == []


READINGS_OF_0_1_0 = [
    ("csv", "1,2\n3,4\n", {"1": [3], "2": [4]}),
    ("csv", "a;b\n1,5;NA\n2,5;3\n", {"a": ["1,5", "2,5"], "b": [None, 3]}),
    ("csv", "d,t\n12/25/2023,10:30\n", {"d": ["12/25/2023"], "t": ["10:30"]}),
    ("json", '{"a":1}\n{"A":2}\n', {"a": [1, None], "A": [None, 2]}),
    ("json", '{"a":18446744073709551615,"t":"10:00:00"}\n', {"a": [2.0**64], "t": ["10:00:00"]}),
]


@pytest.mark.parametrize(("kind", "text", "columns"), READINGS_OF_0_1_0)
def test_share_from_a_leader_of_0_1_0_is_read_by_its_rules(here, kind, text, columns):
    import pyarrow.parquet as pq

    (here / "share").write_text(text)
    chunks = [readers.Chunk(grid.store(here / "share"), kind, {})]
    converted = convert.read_files(chunks, convert.read_files(chunks).schema)
    assert repr(pq.read_table(os.fspath(converted.file)).to_pydict()) == repr(columns)


BESIDE_SQLGLOT = """
import sys, sqlglot
{}
from grid.data.sql import text
print(text.paths("FROM 'a.csv'"), sys.modules["sqlglot"].__version__)
"""
HIDE_OTHER_COPIES = """
import cloudpickle, msgspec
sys.path[:] = [each for each in sys.path if "site-packages" not in each]
"""


@pytest.mark.parametrize("has_ours", [True, False])
def test_script_keeps_its_own_version_of_sqlglot(tmp_path, has_ours):
    (tmp_path / "sqlglot").mkdir()
    for name in ("__init__.py", "_version.py"):
        (tmp_path / "sqlglot" / name).write_text("__version__ = version = '25.20.0'")
    done = subprocess.run(
        [sys.executable, "-c", BESIDE_SQLGLOT.format("" if has_ours else HIDE_OTHER_COPIES)],
        cwd=tmp_path,
        env=shell(),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    if has_ours:
        assert done.stdout == "['a.csv'] 25.20.0\n", done.stderr
    else:
        assert f"pip install 'sqlglot=={sql_parser.VERSION}.*'" in done.stderr


def test_fetched_sqlglot_is_the_one_that_the_tests_use():
    packages = tomllib.loads((ROOT / "uv.lock").read_text())["package"]
    (locked,) = (each for each in packages if each["name"] == "sqlglot")
    assert locked["version"].startswith(f"{sql_parser.VERSION}.")
    assert f"sqlglot=={locked['version']} --hash={locked['wheels'][0]['hash']}\n" == sql_parser.LOCK
