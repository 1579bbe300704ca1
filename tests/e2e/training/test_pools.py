"""Compares seeded random programs on `grid.Pool` with `multiprocessing.Pool`."""

import random
import subprocess
import sys

import pytest

from tests.e2e.grids import Peer, runs

pytestmark = pytest.mark.slow


HELPER = """
import functools
MODEL, FACTOR = None, 1

def apply(x):
    global MODEL
    if MODEL is None:
        MODEL = FACTOR
    return MODEL * x

@functools.cache
def loaded():
    return FACTOR
"""
HEAD = """
import functools, helper
model, factor, offset = None, 1, 0

def lazy(x):
    global model
    if model is None:
        model = factor
    return model * x + offset

@functools.cache
def load():
    return factor

def cached(x):
    return load() * x + helper.loaded()

def prepare(value):
    global offset
    offset += value

def batches(count):
    batch = []
    for number in range(count):
        batch[:] = [number] * 3
        yield batch

def rows(count):
    row = {}
    for number in range(count):
        row["x"] = number
        yield row

def value_of(row):
    return row["x"] * factor
"""
USES = [
    "pool.map(lazy, range({n}))",
    "pool.map(helper.apply, range({n}))",
    "pool.map(cached, range({n}))",
    "list(pool.imap(sum, batches({n} * 20)))",
    "sorted(pool.imap_unordered(value_of, rows({n} * 20)))",
    "pool.apply(lazy, ({n},))",
]


def program(seed: int) -> str:
    rng, lines = random.Random(seed), []
    for _ in range(5):
        lines.append(f"factor, helper.FACTOR = {rng.choice([1, 10, 100])}, {rng.choice([2, 20])}")
        options = rng.choice(["", "2", f"2, prepare, ({rng.randrange(3)},)"])
        lines.append(f"with Pool({options}) as pool:")
        lines += [f"    print({use.format(n=rng.randrange(1, 9))})" for use in rng.sample(USES, 3)]
    return HEAD + "\n".join(lines)


@pytest.mark.parametrize("seed", range(6))
def test_random_pools_equal_those_of_multiprocessing(three: list[Peer], seed: int) -> None:
    peer = three[0]
    peer.script(HELPER, "helper.py")
    forking = "import multiprocessing\nPool = multiprocessing.get_context('fork').Pool\n"
    command = [sys.executable, "-c", forking + program(seed)]
    wanted = subprocess.run(command, cwd=peer.folder, capture_output=True, text=True, check=True)
    runs(peer.job("from grid import Pool\n" + program(seed)), wanted.stdout)


@pytest.mark.parametrize(
    ("pool", "hints"),
    [
        ("multiprocessing.get_context('fork').Pool", 1),
        ("multiprocessing.get_context('spawn').Pool", 1),
        ("concurrent.futures.ProcessPoolExecutor", 1),
        ("multiprocessing.pool.ThreadPool", 0),
    ],
)
def test_script_with_another_pool_is_told_once(three: list[Peer], pool: str, hints: int) -> None:
    done = three[0].job(f"""
import concurrent.futures, multiprocessing.pool
if __name__ == "__main__":
    with {pool}(2) as pool:
        print([*pool.map(abs, [-1])])
""")
    runs(done, "[1]\n")
    assert done.err.count("--as-is") == hints


def test_global_that_holds_the_pool_travels_and_waiting_calls_get_one_hint(three) -> None:
    done = three[0].job("""
import time, types, grid
kit = types.SimpleNamespace(factor=2)
def score(n):
    return kit.factor * n
with grid.Pool(2) as pool:
    kit.map = pool.map
    print(sum(kit.map(score, range(400), 1)), len(pool._pool))
    for _ in range(9):
        pool.apply_async(time.sleep, (10_000,))
""")
    runs(done, "159600 2\n")
    assert done.err.count("at most 2 at a time") == 1
