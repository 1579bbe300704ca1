"""SQL works if peergrid is installed beside a version of sqlglot that it wasn't tested with."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from grid.data.sql import REQUIREMENTS
from grid.worker.processes.tools import uv_program
from tests.e2e.grids import Grid, runs
from tests.examples.harness import INSTALL_S
from tests.program import ROOT, shell
from tests.upgrade.releases import ENV, Machine

pytestmark = pytest.mark.slow

THEIRS = "27.28.1"
SCRIPT = """
import grid
{}
def version():
    import sqlglot
    return sqlglot.__version__

print(list(grid.sql("SELECT sum(N) FROM t", t=dict(n=[1, 2])))[0][0])
print(version(), grid.submit(version).result())
"""
OUTPUT = f"3\n{THEIRS} {THEIRS}\n"
OFFLINE = {"UV_DEFAULT_INDEX": "http://127.0.0.1:1/simple", "UV_HTTP_RETRIES": "0"}


@pytest.fixture(scope="module")
def python(tmp_path_factory):
    """An interpreter that has peergrid, DataFusion, and the sqlglot that sqlmesh 0.228 pins."""
    folder = tmp_path_factory.mktemp("theirs")
    uv = uv_program(), "--quiet"
    subprocess.run([*uv, "venv", "--python", sys.executable, folder], check=True)
    extra = "[rs]" if sys.version_info < (3, 15) else ""  # Its tokenizer has no later wheels.
    packages = "--editable", ROOT, REQUIREMENTS[0], f"sqlglot{extra}=={THEIRS}"
    subprocess.run([*uv, "pip", "install", "--python", folder, *packages], check=True)
    return folder / "bin/python"


@pytest.fixture
def run(python, tmp_path):
    """A function that runs a program of that environment, for a user whose cache is new."""
    (tmp_path / "before.py").write_text(SCRIPT.format("import sqlglot"))
    (tmp_path / "after.py").write_text(SCRIPT.format(""))
    own = {"XDG_CACHE_HOME": str(tmp_path / "cache"), "GRID_HOME": str(tmp_path / "home")}
    return lambda program, *words, **variables: subprocess.run(
        [python.with_name(program), *words],
        cwd=tmp_path,
        env=shell(**own | variables),
        capture_output=True,
        text=True,
        timeout=INSTALL_S,
    )


def test_two_scripts_fetch_at_once_and_later_ones_work_offline(run):
    with ThreadPoolExecutor() as pool:
        first = list(pool.map(run, ["python"] * 2, ["before.py", "after.py"]))
    for done in (*first, run("python", "after.py", **OFFLINE)):
        assert (done.stdout, done.stderr) == (OUTPUT, "")


@pytest.mark.parametrize(
    "words",
    [
        ("python", "after.py"),
        ("grid", "run", "after.py"),
        ("grid", "sql", "SELECT 1"),
        ("grid", "view", "one", "SELECT 1"),
    ],
)
def test_first_query_without_an_index_says_what_to_install(run, words):
    done = run(*words, **OFFLINE)
    assert done.returncode
    assert "pip install 'sqlglot==" in done.stderr
    assert "127.0.0.1:1" in done.stderr
    assert "a bug" not in done.stderr


def test_jobs_and_sessions_get_the_parser_from_a_peer_without_an_index(python, run, tmp_path):
    with Grid(tmp_path) as peers:
        online, offline = Machine(peers, "online", python), Machine(peers, "offline", python)
        offline.wrapper += [ENV, *map("=".join, OFFLINE.items())]
        online.start()
        offline.start(online.invite)
        script = offline.script(SCRIPT.format("import sqlglot"))
        runs(offline("submit", f"--with=sqlglot=={THEIRS}", script, within_s=INSTALL_S), OUTPUT)
        runs(offline("sql", "SELECT 1 AS n", within_s=INSTALL_S), "n\n1\n")
        (tmp_path / "session.py").write_text(SCRIPT.format("grid.connect()"))
        done = run("python", "session.py", GRID_HOME=str(online.home))
        assert done.stdout == OUTPUT, done.stderr
