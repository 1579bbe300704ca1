"""Tests views of arrays, cached loaders and awaited futures."""

import pytest

from tests.api.test_embedded import run as run_script
from tests.e2e.grids import Peer, runs

pytestmark = pytest.mark.slow

VIEWS = """
import random, numpy as np, grid

def views(rng, base):
    cuts = [base, base[4:], base[::-1], base[1::3], base.reshape(4, 6).T, base.reshape(4, 6)[1:, 2]]
    return rng.sample([*cuts, base.view("u4"), base[2:5].copy()], 3)

def with_arguments(first, *others):
    first += 1
    return [each.tolist() for each in others]

def with_globals(_):
    chosen[0][...] = 7
    return [each.tolist() for each in chosen]

for seed in range(25):
    chosen = views(random.Random(seed), np.arange(24))
    with grid.Pool() as pool:
        assert pool.apply(with_globals, (0,)) == with_globals(0), seed
    chosen = views(random.Random(seed), np.arange(24))
    future = grid.submit(with_arguments, *chosen)
    assert future.result() == with_arguments(*chosen), seed
"""


def test_views_share_memory_as_in_the_script(tmp_path) -> None:
    done = run_script(tmp_path, "import os\nos.environ['GRID_SLOTS'] = '1'" + VIEWS)
    assert done.returncode == 0, done.stderr


LOADER = """
import functools, pathlib, uuid, grid
size = 1

class Model:
    def __init__(self):
        self.token, self.text = uuid.uuid4().hex, pathlib.Path("weights").read_text() * size

@functools.cache
def model():
    return Model()

def score(threshold, _):
    assert isinstance(model(), Model)
    return model().token, model().text

loads = {}
def step(threshold):
    ((token, text),) = set(grid.map(functools.partial(score, threshold), "ab"))
    print(loads.setdefault(token, len(loads)), text)

pathlib.Path("weights").write_text("a")
step(0)
step(1)
pathlib.Path("progress.txt").write_text("unrelated")
step(2)
pathlib.Path("weights").write_text("b")
step(3)
size = 2
step(4)
step(5)
"""


def test_loader_runs_again_only_if_its_values_or_files_differ(one: Peer) -> None:
    runs(one.job(LOADER), "0 a\n0 a\n0 a\n1 b\n2 bb\n2 bb\n")


AWAITING = """
import asyncio, trio, grid

async def waited():
    (future,), _ = await asyncio.wait([grid.submit(abs, -3)], timeout=600)
    return future.result()

async def main():
    try:
        await grid.submit(int, "x")
    except ValueError:
        return await grid.submit(abs, -1) + await grid.submit(abs, grid.submit(abs, -2))

print(asyncio.run(main()), trio.run(main), asyncio.run(waited()))
"""


@pytest.mark.parametrize("variable", ["GRID_SLOTS", "GRID_IN_PROCESS"])
def test_futures_can_be_awaited(tmp_path, variable: str) -> None:
    done = run_script(tmp_path, f"import os\nos.environ['{variable}'] = '1'" + AWAITING)
    assert (done.stdout, done.stderr) == ("3 3 3\n", "")


OPTUNA = """
import os, optuna, grid
os.environ["GRID_SLOTS"] = "1"
study = optuna.create_study()
list(grid.map(lambda trial: trial.suggest_float("x", 0, 1), [study.ask() for _ in range(3)]))
print([trial.params for trial in study.trials])
"""


def test_lost_parameters_of_a_trial_are_reported(tmp_path) -> None:
    pytest.importorskip("optuna")
    assert "grid: " in run_script(tmp_path, OPTUNA).stderr
