"""Measures small maps whose function carries new values in each round, as an optimiser's does.

Each shape runs as a job on two peers, and on a process pool if that can pickle it, alternately.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from tests.e2e.grids import Grid

SCRIPT = """
import concurrent.futures, functools, json, sys, time
import grid

def scale(factor, x): return factor * x
def scale_by_global(x): return FACTOR * x

class Model:
    def __init__(self, factor): self.factor = factor
    def scale(self, x): return self.factor * x

def with_global(mapper, n):
    global FACTOR
    FACTOR = n
    return mapper(scale_by_global, range(4))

def measure(mapper, shapes, maps):
    list(mapper(abs, range(4)))
    for name, shape in shapes.items():
        began_s = time.perf_counter()
        assert sum(sum(shape(mapper, n)) for n in range(maps)) == 6 * sum(range(maps))
        yield name, time.perf_counter() - began_s

def main(engine, maps):
    shapes = {
        "arguments": lambda mapper, n: mapper(scale, [n] * 4, range(4)),
        "partial": lambda mapper, n: mapper(functools.partial(scale, n), range(4)),
        "bound method": lambda mapper, n: mapper(Model(n).scale, range(4)),
    }
    if engine == "pool":
        mapper = concurrent.futures.ProcessPoolExecutor(4).map
    else:
        mapper = grid.map
        shapes["closure"] = lambda mapper, n: mapper(lambda x: n * x, range(4))
        shapes["global"] = with_global
    print(json.dumps(dict(measure(mapper, shapes, int(maps)))))

if __name__ == "__main__":
    main(*sys.argv[1:])
"""


def main(words: list[str]) -> None:
    """Print the median milliseconds for one map of four items."""
    parser = argparse.ArgumentParser("python -m benchmarks new-values", description=__doc__)
    parser.add_argument("--maps", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args(words)
    seconds: dict[tuple[str, str], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        peer = grid.found(slots=2)
        grid.join(peer, slots=2)
        for _ in range(options.rounds):
            done = peer.job(SCRIPT, arguments=["grid", str(options.maps)])
            if done.status:
                raise SystemExit(done.err)
            pool = [sys.executable, peer.script(SCRIPT), "pool", str(options.maps)]
            pooled = subprocess.check_output(pool, cwd=peer.folder, text=True)
            for engine, answer in (("grid", done.out), ("pool", pooled)):
                for shape, took_s in json.loads(answer).items():
                    seconds[shape, engine].append(took_s)
    for (shape, engine), times in sorted(seconds.items()):
        print(f"{shape:14}{engine:6}{1000 * statistics.median(times) / options.maps:8.2f} ms")
