"""Measures the rows of Ray's published scalability envelope that fit on one machine.

    python -m benchmarks.envelope [--only queued|arguments|machines|running|broadcast …] [--small]

- queued: A script submits a million tasks one by one while no machine has workers. Then a machine
  with workers joins and runs them.
- arguments: One call gets 10,000 futures as its arguments.
- machines: 2,000 simulated machines each run a task of one job at the same time.
- running: 10,000 tasks run at the same time, on 200 simulated machines.
- broadcast: 50 simulated machines download 1 GiB from one other, over links of 1 Gbit/s.

The first two rows use real peers, with the job's log on at least three. The others are explained in
`simulations.experiments.envelope`. Every result is checked.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from benchmarks.rivals import processes
from benchmarks.rivals.engines.scripted import wait_until
from benchmarks.rivals.report import machine
from benchmarks.scale import WITHIN_S
from simulations import world
from simulations.experiments import envelope
from tests.e2e.grids import Command, Grid, Peer, runs

QUEUED = """
import grid, sys, time
def increment(x): return x + 1
count, began = int(sys.argv[1]), time.perf_counter()
futures = [grid.submit(increment, i) for i in range(count)]
print(time.perf_counter() - began, flush=True)
assert sum(future.result() for future in futures) == count * (count + 1) // 2
"""
ARGUMENTS = """
import grid, sys, time
def increment(x): return x + 1
def total(*values): return sum(values)
count = int(sys.argv[1])
grid.submit(increment, 0).result()
began = time.perf_counter()
futures = [grid.submit(increment, i) for i in range(count)]
assert grid.submit(total, *futures).result() == count * (count + 1) // 2
print(time.perf_counter() - began)
"""
Figures = dict[str, float]


def queued(grid: Grid, leader: Peer, count: int) -> Figures:
    """Queue `count` tasks while no machine has workers, and then let a new machine run them."""
    assert leader.process is not None
    command = leader.begin("submit", leader.script(QUEUED), str(count))
    submit_s = wait_until_printed(command)
    wait_until(
        lambda: sum(stage["total"] for stage in leader.show("last")["stages"]) == count,
        WITHIN_S,
        "the leader has all tasks",
    )
    began_s = time.perf_counter()
    grid.join(leader, slots=2)
    runs(command.finish(WITHIN_S), "")
    run_s, peak_mb = time.perf_counter() - began_s, processes.peak_mb(leader.process.pid)
    return {"tasks": count, "submit_s": submit_s, "run_s": run_s, "leader_peak_mb": peak_mb}


def arguments(grid: Grid, leader: Peer, count: int) -> Figures:
    """Time `count` calls on another machine, and one more that takes all their futures."""
    grid.join(leader, slots=2)
    command = leader.begin("submit", leader.script(ARGUMENTS), str(count))
    elapsed_s = wait_until_printed(command)
    runs(command.finish(WITHIN_S), "")
    return {"futures": count, "s": elapsed_s}


def wait_until_printed(command: Command) -> float:
    """Return the first number that a job prints."""
    return float(command.lines_until("stdout", "."))


def real(measure: Callable[[Grid, Peer, int], Figures], count: int) -> Figures:
    """Take a measurement on a new grid of three peers without workers."""
    with tempfile.TemporaryDirectory() as folder, Grid(Path(folder)) as grid:
        grid.wrapper = ["env"]
        leader = grid.home().start("--no-work")
        for _ in range(2):
            grid.join(leader, "--no-work")
        return measure(grid, leader, count)


def simulated(report: world.Report) -> Figures:
    """Return the figures of a world, which must have passed its checks."""
    if not report.ok:
        raise SystemExit("\n".join(report.violations))
    names = ("machines", "running", "after_s", "job_s", "one_copy_s")
    return {name: report.counters[name] for name in names if name in report.counters}


ROWS: dict[str, Callable[[int], Figures]] = {
    "queued": lambda part: real(queued, 1_000_000 // part),
    "arguments": lambda part: real(arguments, 10_000 // part),
    "machines": lambda part: simulated(envelope.busy(2_000 // part, 1, 1)),
    "running": lambda part: simulated(envelope.busy(200 // part, 50, 1)),
    "broadcast": lambda part: simulated(envelope.broadcast(50 // part, (1 << 30) // part, 1)),
}
"""The measurements. Each divides its sizes by its argument."""


def main(words: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=form)
    parser.add_argument("--only", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--small", action="store_true", help="use a tenth of each size")
    options = parser.parse_args(words)
    world.keep_garbage()
    where = machine()
    print(f"{where['date']}, {where['cores']} cores, {where['cpu']}, Python {where['python']}")
    for row in options.only:
        began_s = time.perf_counter()
        figures = ROWS[row](10 if options.small else 1)
        text = ", ".join(f"{name} {round(value, 2):,}" for name, value in figures.items())
        print(f"{row}: {text} (measured in {time.perf_counter() - began_s:.0f} s)", flush=True)


if __name__ == "__main__":
    main()
