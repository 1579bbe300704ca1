"""Measures how close the scheduler comes to the ideal time for workloads of several shapes.

    python -m benchmarks shapes [--peers 4] [--slots 2] [--only SHAPE …] [--json FILE]

Tasks sleep, so that this machine's cores aren't the limit. A shape's *bound* is its ideal time. It
is the total work divided by the number of workers, or the part that can't be divided (the longest
task, the script's pauses) if that is longer. The *efficiency* is the bound divided by the time from
the script's first call to its last result.

In the shape `blob`, many tasks read one stored object of 100 MB. The report also shows the traffic
on the loopback interface, in multiples of that size. The minimum is one transfer for each peer that
lacked the object. This figure is valid only if the machine is otherwise quiet.

This file is both the benchmark program and the script that the program submits.
"""

from __future__ import annotations

import argparse
import importlib
import json
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

UNIT_S = 0.02
BLOB_BYTES = 100_000_000
READS = 10_000
JOB_S = 300.0
RUN = "import sys; script(sys.argv[1], int(sys.argv[2]))\n"


def nap(seconds: float) -> float:
    """Sleep as a task."""
    time.sleep(seconds)
    return seconds


# ---- shapes ----
# Each returns the ideal time in seconds for `workers` workers, and raises if a result is wrong.


def uniform(workers: int) -> float:
    """Run tasks that all take equally long."""
    import grid

    return sum(grid.map(nap, [UNIT_S] * 200 * workers)) / workers


def skewed(workers: int) -> float:
    """Run short tasks, with one in the middle that takes a hundred times as long."""
    import grid

    lengths = [UNIT_S] * 150 * workers
    lengths[len(lengths) // 3] *= 100
    return max(sum(grid.map(nap, lengths)) / workers, max(lengths))


def decreasing(workers: int) -> float:
    """Run tasks that shrink from 0.4 s to 1 ms. Splitting them evenly by count leaves peers
    idle.
    """
    import grid

    lengths = [max(0.001, 0.4 * 0.985**i) for i in range(100 * workers)]
    return max(sum(grid.map(nap, lengths)) / workers, lengths[0])


def bursty(workers: int) -> float:
    """Submit ten bursts of tasks. Wait for each burst, and then pause."""
    import grid

    bound_s = 0.0
    for _ in range(10):
        bound_s += (
            sum(
                future.result()
                for future in [grid.submit(nap, UNIT_S) for _ in range(20 * workers)]
            )
            / workers
        )
        bound_s += nap(0.2)
    return bound_s


def nested(workers: int) -> float:
    """Tasks that map tasks of their own."""
    import grid

    def several(count: int) -> float:
        return sum(grid.map(nap, [UNIT_S] * count))

    return sum(grid.map(several, [20] * 10 * workers)) / workers


def fan_in(workers: int) -> float:
    """Pass half a megabyte from each of many tasks to a single task."""
    import grid

    def make(number: int) -> bytes:
        nap(UNIT_S)
        return number.to_bytes(4, "big") * (1 << 17)

    count = 50 * workers
    parts = list(grid.map(make, range(count)))
    if grid.submit(lambda parts: sum(map(len, parts)), parts).result() != count << 19:
        raise ValueError("the combined result is incomplete")
    return count * UNIT_S / workers


def blob(workers: int) -> float:
    """Run many tasks that read the same stored object."""
    import grid

    data = os.urandom(1 << 20) * (BLOB_BYTES >> 20)
    wanted = data[12_345]

    def read(number: int, data: bytes) -> int:
        nap(0.001)
        return data[12_345]

    ref = grid.put(data)
    if list(grid.map(read, range(READS), [ref] * READS)) != [wanted] * READS:
        raise ValueError("a task read the wrong data")
    return READS * 0.001 / workers


SHAPES: dict[str, Callable[[int], float]] = {
    each.__name__: each for each in (uniform, skewed, decreasing, bursty, nested, fan_in, blob)
}


def script(name: str, workers: int) -> None:
    """The job: warm all workers, then time one shape."""
    import grid

    for _ in grid.map(nap, [UNIT_S] * 20 * workers):
        pass
    began_s = time.monotonic()
    bound_s = SHAPES[name](workers)
    print(json.dumps({"elapsed_s": time.monotonic() - began_s, "bound_s": bound_s}), flush=True)


# ---- the program ----


def loopback_bytes() -> int:
    """Return the bytes that the loopback interface has received since the machine started."""
    for line in Path("/proc/net/dev").read_text().splitlines():
        name, _, fields = line.partition(":")
        if name.strip() == "lo":
            return int(fields.split()[0])
    return 0


def measured(peers: int, slots: int, names: Sequence[str]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Run the shapes one after the other on one grid, and yield each name with its figures."""
    grids: Any = importlib.import_module("tests.e2e.grids")
    with tempfile.TemporaryDirectory() as folder, grids.Grid(Path(folder)) as grid:
        first = grid.found(slots=slots)
        for _ in range(peers - 1):
            grid.join(first, slots=slots)
        grids.until(lambda: len(first.status()["peers"]) == peers, "all peers know each other")
        # Submit only the first half of this file. The second half imports the tests' harness, which
        # would be sent with the job.
        job = first.script(
            Path(__file__).read_text().partition("\n# ---- the program")[0] + RUN, "shapes.py"
        )
        for name in names:
            before = loopback_bytes()
            done = first("submit", job, name, str(peers * slots), within_s=JOB_S)
            if done.status:
                raise SystemExit(f"{name} failed: {done.err[-2000:]}")
            values: dict[str, Any] = json.loads(done.out)
            crossed = (loopback_bytes() - before) / BLOB_BYTES
            values |= {
                "efficiency": values["bound_s"] / values["elapsed_s"],
                "blobs_crossed": crossed,
            }
            values["peers"] = {
                peer[:8]: counts["done"] for peer, counts in first.show("last")["peers"].items()
            }
            yield name, values


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks shapes", description=__doc__, formatter_class=form
    )
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--slots", type=int, default=2, help="number of workers on each peer")
    parser.add_argument("--only", nargs="+", choices=list(SHAPES), default=list(SHAPES))
    parser.add_argument("--json", type=Path, metavar="FILE")
    options = parser.parse_args(arguments)
    found = {}
    print(
        f"{'shape':12}{'bound s':>9}{'took s':>9}{'efficiency':>12}{'crossed, x 100 MB':>20}   tasks by peer"
    )
    for name, values in measured(options.peers, options.slots, options.only):
        found[name] = values
        figures = f"{values['bound_s']:9.2f}{values['elapsed_s']:9.2f}{values['efficiency']:12.3f}{values['blobs_crossed']:20.2f}"
        print(f"{name:12}{figures}   {' '.join(map(str, values['peers'].values()))}", flush=True)
    if options.json is not None:
        options.json.write_text(
            json.dumps(
                {"schema": 1, "peers": options.peers, "slots": options.slots, "shapes": found}
            )
            + "\n"
        )
