"""Measures how busy a leader without slots keeps three helpers with 32 slots each.

The tasks sleep, so that a small machine can stand in for large ones. The workloads are:

    sleep      a map of tasks of 100 ms, once all workers have started, beside Ray
    raise      the same with tasks that raise at once
    commands   a whole batch job of one second, with its start, beside HyperQueue

The table has the share of the slots' time that went into tasks, and then microseconds for each
task: on the clock, and of processor time. "leader" and "helpers" count the peers' own processes.
"machine" counts all processes, including the script and the workers, so it needs a quiet machine.
Ray and HyperQueue take part if their Python packages are installed.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.commands import ISOLATED
from benchmarks.many_slots.meter import TASK_S, Plan, Times, measure, processor_s
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid, Peer, runs
from tests.upgrade.releases import Machine

RIVALS = {"sleep": "ray", "commands": "hyperqueue", "raise": "ray"}
RUN_S_MAX = 900
SCRIPT = """
import os, sys, time, grid
slots, count, seconds = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])

def identify(_):
    time.sleep(1)
    return grid.context().peer, os.getpid()

def task(number):
    if not seconds:
        raise ValueError(number)
    time.sleep(seconds)
    return number

while len({*grid.map(identify, range(2 * slots))}) < slots:
    pass
print("ready", flush=True)
gate(1)
began_s = time.monotonic()
results = grid.map(task, range(count), return_exceptions=not seconds)
assert [each if seconds else each.args[0] for each in results] == list(range(count))
print("took", time.monotonic() - began_s, flush=True)
gate(2)
"""
Meter = Callable[[Callable[[], object]], Times]


def run_map(leader: Peer, plan: Plan, meter: Meter, gate: Gate) -> Times:
    """Measure a map. The gate keeps the job's start and end out of the measurement."""
    sizes = plan.helpers * plan.slots, plan.tasks, TASK_S[plan.workload]
    job = leader.begin("submit", *gate.options, leader.script(GATE + SCRIPT), *map(str, sizes))
    job.lines_until("stdout", "ready")
    lines = []

    def work() -> None:
        gate.open(1)
        lines.append(job.lines_until("stdout", "took"))

    times = meter(work)
    gate.open()
    runs(job.finish(), "")
    return times._replace(wall_s=float(lines[0].split()[-1]))


def run_commands(leader: Peer, plan: Plan, meter: Meter) -> Times:
    """Measure a batch job, after a short one that fills the caches."""

    def work(count: int = plan.tasks) -> None:
        # `sleep` adds up its arguments, so each command's number counts as nanoseconds.
        words = "--array", f"1-{count}", "--", "sleep", str(TASK_S[plan.workload]), "{}e-9"
        runs(leader("submit", *words, within_s=RUN_S_MAX), "")

    work(plan.helpers * plan.slots)
    return meter(work)


def on_grid(python: Path, plan: Plan) -> Times:
    """Measure a new grid of the release that is installed for this interpreter."""
    with (
        tempfile.TemporaryDirectory() as root,
        tempfile.TemporaryDirectory() as shared,
        Grid(Path(root)) as grid,
    ):
        grid.options = ["--no-discovery", "--share", f"{shared}:rw"]
        leader = Machine(grid, "leader", python).start("--no-work")
        helpers = [
            Machine(grid, f"helper{number}", python).start(leader.invite, slots=plan.slots)
            for number in range(plan.helpers)
        ]
        pids = [peer.processes()[0].number for peer in (leader, *helpers)]
        meter = partial(
            measure, leader_s=lambda: processor_s(pids[:1]), helpers_s=lambda: processor_s(pids[1:])
        )
        if plan.workload == "commands":
            return run_commands(leader, plan, meter)
        return run_map(leader, plan, meter, Gate(Path(shared, "gate")))


def on_rival(plan: Plan) -> Times:
    """Measure the workload's rival, in a namespace whose only network is loopback."""
    command = [*ISOLATED, sys.executable, "-m", "benchmarks.many_slots.others"]
    command += [RIVALS[plan.workload], json.dumps(plan)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=RUN_S_MAX, check=False)
    if done.returncode:
        raise SystemExit(done.stderr)
    return Times(*json.loads(done.stdout.splitlines()[-1]))


def row(engine: str, plan: Plan, rounds: list[Times]) -> str:
    """Return a line of the table, with the medians of the rounds."""
    times = Times(*map(statistics.median, zip(*rounds, strict=True)))
    least_s = plan.tasks * TASK_S[plan.workload] / (plan.helpers * plan.slots)
    busy = f"{least_s / times.wall_s:.1%}" if least_s else "-"
    costs = "".join(f"{1e6 * seconds / plan.tasks:12.0f}" for seconds in times)
    return f"{plan.workload:10}{engine:12}{busy:>7}{costs}"


def main(words: list[str]) -> None:
    """Run the engines in alternating rounds, and print the table."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks many-slots", description=__doc__, formatter_class=form
    )
    parser.add_argument("--only", choices=TASK_S, nargs="+", default=list(TASK_S))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--helpers", type=int, default=3)
    parser.add_argument("--slots", type=int, default=32, help="of each helper")
    parser.add_argument("--seconds", type=int, default=20, help="that each slot sleeps in all")
    parser.add_argument("--failures", type=int, default=20_000, help="the tasks that raise")
    parser.add_argument("--no-rivals", action="store_true")
    parser.add_argument(
        "--beside", type=Path, metavar="FOLDER", help="the folder of another release's `python`"
    )
    options = parser.parse_args(words)
    costs = "".join(f"{name:>9} µs" for name in ("clock", "leader", "helpers", "machine"))
    print(f"{'busy':>29}{costs}", flush=True)
    for workload in options.only:
        sleep_s = options.seconds * options.helpers * options.slots
        tasks = options.failures if workload == "raise" else round(sleep_s / TASK_S[workload])
        plan = Plan(workload, tasks, options.helpers, options.slots)
        engines = {"grid": partial(on_grid, Path(sys.executable))}
        if options.beside:
            engines["beside"] = partial(on_grid, options.beside.absolute() / "python")
        if not options.no_rivals and importlib.util.find_spec(RIVALS[workload]):
            engines[RIVALS[workload]] = on_rival
        rounds = [{name: run(plan) for name, run in engines.items()} for _ in range(options.rounds)]
        for name in engines:
            print(row(name, plan, [each[name] for each in rounds]), flush=True)
