"""Tests Dask and joblib on the grid.

Both libraries must find the grid by name, and give correct results on several peers. After a peer
dies, finished calls must not run again.
"""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Grid, runs
from tests.e2e.survival import jobs
from tests.examples.harness import (
    INSTALL_S,
    ONE_THREAD,
    Survived,
    ThreePeers,
    reaches,
    reaches_gate,
    sharing_peers,
)
from tests.program import shell

pytestmark = pytest.mark.slow

COLLECTIONS = Path(__file__).with_name("collections_script.py")
OPTIONS = ("--with", f"dask[array,dataframe]=={version('dask')}", "--with", "joblib", *ONE_THREAD)
BY_NAME = """
with joblib.parallel_config(backend="grid"):
    print(joblib.Parallel()(joblib.delayed(abs)(-n) for n in range(3)), dask.delayed(abs)(-3).compute(scheduler="grid"))
"""
WITHOUT_STARTUP = (
    "import sys; sys.meta_path[:] = [one for one in sys.meta_path if 'peergrid' not in repr(one)]\n"
)


def python(folder: Path, *words: str, **environment: str) -> str:
    command = [sys.executable, *words]
    done = subprocess.run(
        command,
        cwd=folder,
        env=shell(**environment),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    "imports",
    [
        "import sys, dask, joblib; assert 'grid' not in sys.modules",
        WITHOUT_STARTUP + "import joblib, grid, dask",
        WITHOUT_STARTUP + "import dask, grid, joblib",
    ],
    ids=["grid never", "joblib first", "dask first"],
)
def test_name_is_known_whatever_is_imported_first(tmp_path: Path, imports: str) -> None:
    assert python(tmp_path, "-c", imports + BY_NAME, GRID_IN_PROCESS="1") == "[0, 1, 2] 3\n"


SETTINGS = """
import ctypes, os, dask, joblib, numpy
from grid.platform.processes import loaded_libraries
from grid.data.dask import settings

def read(name):
    return dask.delayed(dask.config.get)(name, None).compute()

dask.config.set(scheduler="grid", num_workers=2)
print(settings.changed())  # The values of this machine's variables would spoil a replay.
dask.config.set({"array.chunk-size": "1MiB", "unsendable": (n for n in ())})
with dask.config.set({"my.setting": 5, "my.table": {1: 2}}):
    print(read("my"), read("array.chunk-size"), read("scheduler"), read("unsendable"))
print(read("my"))

def threads():
    numpy.ones(1)
    blas = ctypes.CDLL(next(path for path in loaded_libraries() if "openblas" in path))
    return os.environ.get("OMP_NUM_THREADS"), blas.scipy_openblas_get_num_threads64_()

def inner(count):
    with joblib.parallel_config(backend="grid", inner_max_num_threads=count, idle_worker_timeout=5):
        return joblib.Parallel(2)([joblib.delayed(threads)()])[0]

before = inner(None)
print(inner(1), inner(3), inner(None) == before)
"""


def test_settings_reach_tasks_only_while_they_hold(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(SETTINGS)
    assert python(tmp_path, "job.py", GRID_SLOTS="1", DASK_OF_MACHINE="1").splitlines() == [
        "{}",
        "{'setting': 5, 'table': {1: 2}} 1MiB None None",
        "None",
        "('1', 1) ('3', 3) True",
    ]


def test_program_with_a_grid_of_its_own_is_not_disturbed(tmp_path: Path) -> None:
    (tmp_path / "grid.py").write_text("raise SystemExit('imported')")
    assert (
        python(tmp_path, "-c", "import joblib; print('grid' in joblib.parallel.BACKENDS)")
        == "False\n"
    )


@pytest.mark.full
def test_collections_on_this_machine(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(COLLECTIONS.read_text())
    assert python(tmp_path, "job.py", GRID_SLOTS="1") == "all equal\n"


def test_collections_on_three_peers(tmp_path: Path) -> None:
    with Grid(tmp_path) as grid:
        peer = sharing_peers(grid, 3)[0]
        script = peer.script(COLLECTIONS.read_text())
        runs(peer("submit", *OPTIONS, script, within_s=INSTALL_S), "all equal\n")


REPLAYED = """
import dask, dask.bag, dask.dataframe, joblib, pandas

def work(key, *_):
    note("+", key)
    return os.urandom(8).hex()

def large(key):
    return work(key) * 10_000

def compute():
    with joblib.parallel_config(backend="grid"):
        parts = joblib.effective_n_jobs(-1)
        calls = (joblib.delayed(work)(f"joblib{n}", parts, bytes(100_000)) for n in range(20))
        yield list(joblib.Parallel(return_as="generator_unordered")(calls))
    with dask.config.set(scheduler="grid", replayed=True):
        made = [dask.delayed(large)(f"large{n}") for n in range(6)]
        yield dask.compute([dask.delayed(work)(f"pair{n}", made[n - 1], {"next": made[n]}) for n in range(6)])
        yield dask.compute([dask.delayed(work)("equal") for _ in range(6)])
        yield dask.delayed(large)("wanted").compute()[:16]
        yield dask.bag.range(12, 3).map(work).groupby(min).map(lambda group: work(group[0], group)).compute()

def held(rows):
    gate()
    return rows

found = list(compute())
print(found, flush=True)
frame = dask.dataframe.from_pandas(pandas.DataFrame({"n": range(100_000)}), 6)
shuffled = frame.shuffle("n").map_partitions(held, meta={"n": int})
print(shuffled.merge(frame, on="n").n.sum().compute(scheduler="grid"))
print(found)
"""


@pytest.fixture(scope="module")
def survived(tmp_path_factory: pytest.TempPathFactory) -> Survived:
    """A job whose leader died amid a shuffle, after the script had printed other calls' results."""
    with Grid(tmp_path_factory.mktemp("three")) as grid:
        three = ThreePeers(grid)
        job = jobs.submit(three.peers[0], three.peers, jobs.NOTE + REPLAYED, *OPTIONS)
        reaches_gate(job)
        reaches(job, lambda: "\n" in job.stdout(), "the finished calls' results are on record")
        job.kill(job.leader())
        job.gate.open()
        return three.result(job)


@pytest.mark.clocks("failures")
def test_leader_dies_amid_a_shuffle(survived: Survived) -> None:
    assert survived.out.splitlines()[1:-1] == [str(sum(range(100_000)))]


@pytest.mark.clocks("failures")
def test_new_leader_has_the_results_of_finished_calls(survived: Survived) -> None:
    before, _, after = survived.out.splitlines()
    assert before == after, survived.err  # A call that is made again returns other bytes.
