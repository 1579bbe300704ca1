"""The command line of the simulator. Each failure is listed with the command that replays it.

A world is one simulated grid, which is determined by a scenario and a seed.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from functools import partial
from typing import Annotated, NoReturn

import typer
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from simulations import scenario, world
from simulations.experiments import sabotage, scale, shares
from simulations.model import spin
from simulations.queues import nights, queue_world, workloads

app = typer.Typer(
    add_completion=False, no_args_is_help=True, help="Worlds of real peers in virtual time."
)

FAILURES_SHOWN_MAX = 50
LINES_SHOWN_MAX = 3
"""The number of lines that are shown of a failed world's first violation."""
BATCH = 4
"""The number of worlds that are handed to a worker process at once."""
BATCHES_MAX = 100
"""The number of batches per worker process. A worker's memory grows, so the workers are then
replaced (see also python/cpython#115634).
"""


def replay(name: str, seed: int) -> str:
    """Return the command that runs a world again."""
    return f"python -m simulations run {name} --seed {seed}"


@app.command()
def run(
    name: Annotated[str, typer.Argument(metavar="SCENARIO")],
    seed: Annotated[int, typer.Option()] = 1,
    trace: Annotated[bool, typer.Option("--trace", help="Print every event.")] = False,
    tasks_each: Annotated[int, typer.Option(help="The tasks per machine in `scale`.")] = 100,
) -> None:
    """Run one world and print its violations. The scenario `scale` compares the load of two."""
    if name == "scale":
        world.keep_garbage()
        found = scale.compare(seed, tasks_each)
        for figures in found:
            for text in figures.report.violations:
                print(text, file=sys.stderr)
        print(scale.table(found))
        raise typer.Exit(0 if all(figures.report.ok for figures in found) else 1)
    _conclude(run_order((name, seed), print if trace else None))


@app.command()
def long_queue(jobs: int = 10_000, machines: int = 20, seed: int = 1) -> None:
    """Queue many jobs at once, switch their laptop off, and check that each runs once."""
    of = workloads.long_queue(jobs, machines, seed)
    _conclude(world.run(of, seed, make=queue_world.LongQueue))


def _conclude(report: world.Report) -> NoReturn:
    """Print a world's report, and exit with its status."""
    name, seed = report.scenario, report.seed
    for text in report.violations:
        print(text, file=sys.stderr)
    counters = " ".join(
        f"{key.replace(' ', '-')}={value:g}" for key, value in sorted(report.counters.items())
    )
    print(
        f"{name} seed {seed}: {'ok' if report.ok else 'FAILED'}, {report.virtual_s:.1f} virtual s in {report.real_s:.2f} s"
    )
    print(f"trace {report.trace_hash} ({report.trace_lines} events) {counters}")
    raise typer.Exit(0 if report.ok else 1)


@app.command()
def swarm(
    name: Annotated[str, typer.Argument(metavar="SCENARIO", help="Or: all.")],
    seeds: Annotated[str, typer.Option(metavar="A..B", help="Both included.")] = "1..100",
    processes: Annotated[int, typer.Option(help="0: as many as there are cores.")] = 0,
) -> None:
    """Run many worlds, and list those that failed."""
    first, _, last = seeds.partition("..")
    names = [*scenario.names(swarm=True), workloads.NAME, nights.NAME] if name == "all" else [name]
    orders = [(each, seed) for seed in range(int(first), int(last or first) + 1) for each in names]
    console = Console(stderr=True)
    bar = Progress(
        TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn(), console=console,
        disable=not console.is_terminal,
    )  # fmt: skip
    failed: list[world.Report] = []
    totals: dict[str, list[float]] = {each: [0, 0, 0.0, 0.0] for each in names}
    with bar:
        task = bar.add_task(name, total=len(orders))
        for report in reports(orders, processes or os.cpu_count() or 1):
            bar.advance(task)
            total = totals[report.scenario]
            total[0] += 1
            total[1] += not report.ok
            total[2] += report.virtual_s
            total[3] += report.real_s
            if not report.ok:
                failed.append(report)
                if len(failed) <= FAILURES_SHOWN_MAX:
                    bar.console.print(_failure(report), markup=False, highlight=False)
    for each, (runs, bad, virtual_s, real_s) in totals.items():
        print(
            f"{each:12} {runs:6.0f} runs {bad:5.0f} failed {virtual_s / 3600:9.2f} virtual h {real_s:9.1f} s"
        )
    for report in sorted(failed, key=lambda report: (report.scenario, report.seed)):
        print(replay(report.scenario, report.seed))
    raise typer.Exit(1 if failed else 0)


@app.command()
def saboteurs(
    kinds: Annotated[list[str] | None, typer.Argument(help=", ".join(sabotage.KINDS))] = None,
    peers: int = 20,
    tasks: int = 20_000,
    seeds: int = 1,
) -> None:
    """Count wrong results and extra work under quorum:2, when a tenth of the machines lie."""
    for kind in kinds or sabotage.KINDS:
        found = [sabotage.run(kind, seed, peers, tasks) for seed in range(1, seeds + 1)]
        if failed := next((report for report in found if not report.ok), None):
            print(_failure(failed), file=sys.stderr)
            raise typer.Exit(1)
        print(sabotage.line(kind, found, tasks), flush=True)


@app.command("shares")
def measure_shares(owners: int = 10, peers: int = 50, seconds: float = 60, seed: int = 1) -> None:
    """Measure how a busy grid divides its slots among owners."""
    report = shares.run(owners, peers, seconds, seed)
    for name, value in report.counters.items():
        if name == "busy" or name.startswith("share "):
            print(f"{name:10} {value:7.1%}")
    for text in report.violations:
        print(text, file=sys.stderr)
    raise typer.Exit(0 if report.ok else 1)


@app.command()
def model(
    machines: Annotated[int, typer.Option(min=2, max=5)] = 3,
    branches: Annotated[int, typer.Option(min=1, max=3)] = 3,
    without: Annotated[list[str] | None, typer.Option(help=", ".join(spin.RULES))] = None,
) -> None:
    """Check the model of the branches exhaustively, optionally without some of its rules."""
    if not spin.is_available():
        print("the model needs the programs spin and gcc: apt install spin gcc", file=sys.stderr)
        raise typer.Exit(2)
    check = partial(spin.check, machines=machines, branches=branches, without=without or ())
    with ThreadPoolExecutor() as pool:
        verdicts = list(pool.map(check, spin.PARTS))
    for part, verdict in zip(spin.PARTS, verdicts, strict=True):
        print(f"{part:6} {verdict.states:11,} states: {verdict.error or 'ok'}")
    raise typer.Exit(1 if any(verdict.error for verdict in verdicts) else 0)


def _failure(report: world.Report) -> str:
    lines = report.violations[0].splitlines()
    shown = [lines[0], *lines[1:][-LINES_SHOWN_MAX:]]
    return "\n  ".join(
        [f"{report.scenario} seed {report.seed}: {len(report.violations)} violations", *shown]
    )


def reports(orders: list[tuple[str, int]], processes: int) -> Iterator[world.Report]:
    """Run a world for each (scenario, seed) in `orders`, and yield the reports as they arrive."""
    if processes == 1 or len(orders) == 1:
        yield from (run_order(order) for order in orders)
        return
    context = multiprocessing.get_context("forkserver")
    batches = [orders[at : at + BATCH] for at in range(0, len(orders), BATCH)]
    for at in range(0, len(batches), BATCHES_MAX * processes):
        with ProcessPoolExecutor(processes, mp_context=context) as pool:
            for done in as_completed(
                [
                    pool.submit(run_orders, batch)
                    for batch in batches[at : at + BATCHES_MAX * processes]
                ]
            ):
                yield from done.result()


def run_orders(orders: list[tuple[str, int]]) -> list[world.Report]:
    """Run a batch of worlds in a worker process."""
    return [run_order(order) for order in orders]


def run_order(order: tuple[str, int], show: Callable[[str], None] | None = None) -> world.Report:
    """Run the world of one (scenario, seed) pair."""
    name, seed = order
    if name == workloads.NAME:
        return queue_world.run(workloads.draw(seed), seed, show)
    if name == nights.NAME:
        return nights.run(seed, show)
    return world.run(scenario.load(name), seed, show)


@app.command()
def scenarios() -> None:
    """List the scenarios."""
    for name in scenario.names():
        print(f"{name:12} {scenario.load(name).about}")
    print(f"{workloads.NAME:12} {workloads.ABOUT}")
    print(f"{nights.NAME:12} {nights.ABOUT}")
