"""SQL keeps the answers of earlier releases, and works beside a script's own version of sqlglot."""

import pickle
import subprocess
import sys
import tomllib

import pytest

from grid.data.sql.table import Table
from grid.ipc import sql_parser
from tests import PATIENCE_S
from tests.data.sql.conftest import here as here
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S
from tests.program import ROOT, shell
from tests.upgrade import snapshot
from tests.upgrade.probes import everyday
from tests.upgrade.releases import Machine

pytestmark = pytest.mark.slow


def test_table_from_an_earlier_release_gets_the_defaults_of_later_fields():
    earlier = Table([], hidden=True)
    del vars(earlier)["spelled"], vars(earlier)["why_text"]
    assert pickle.loads(pickle.dumps(earlier)) == Table([], hidden=True)


REFUSED = ("select qty^2 from o order by id", "select percentile_approx(qty,0.5) from o")
"""The recorded queries whose answers were known to be wrong. An upgrade step names each."""
RESPELLED = (
    "select ts::varchar, price::varchar from o order by id limit 1: values: was "
    """["['2024-01-31T23:30:00', '10.5']"], is ["['2024-01-31 23:30:00', '10.5']"]"""
)
"""The one answer that an upgrade step says has changed."""


def test_everyday_queries_keep_the_values_and_types_of_0_8_0(here, monkeypatch):
    monkeypatch.setenv("GRID_SQL_PARTITIONS", "1")
    recorded = snapshot.load("everyday")
    queries = dict.fromkeys(fact.rpartition(": ")[0] for fact in recorded)
    broken = snapshot.broken(recorded, dict(everyday.answers(queries)))
    gone = {f"{query}: {fact}: is gone" for query in REFUSED for fact in ("types", "values")}
    assert set(broken) == {*gone, RESPELLED}


WHERE_VERSIONS_DIFFER = """
import os, importlib.metadata, grid
os.environ["GRID_SQL_PARTITIONS"] = "3"
query = '''SELECT floor(sum(n::DECIMAL(3, 2))) FROM t WHERE s SIMILAR TO 'a.*' GROUP BY s'''
rows = grid.sql(query, t=dict(s=["ab", "ab", "ba"], n=[4.25, 5.5, 1.0]))
print(importlib.metadata.version("datafusion")[:2], *(row[0] for row in rows))
"""


def test_job_with_the_datafusion_of_0_14_0_in_its_lock_runs(tmp_path):
    with Grid(tmp_path) as peers:
        peer = Machine(peers, "a", None)
        peer.start()
        script = peer.script(WHERE_VERSIONS_DIFFER)
        runs(peer("submit", "--with=datafusion==55.*", script, within_s=INSTALL_S), "55 9\n")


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
