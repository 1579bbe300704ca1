"""Measures how the grid scales with the number of tasks, bytes, peers and workers.

    python -m benchmarks scale [--only tasks|submits|bytes|peers|workers …] [--small] [--json FILE]
        [--plot FILE.svg]

Each job is sent with `grid submit` to peers that run on this machine. There are five curves:

- tasks: 1e3 to 1e7 trivial tasks through `map`, with the leader's peak memory.
- submits: up to 1e6 trivial tasks, submitted one by one.
- bytes: a fixed total of data, sent as arguments and returned as results of 4 B to 64 MiB each.
- peers: 1 to 16 peers with one worker each.
- workers: one peer with 1 to 32 workers.

The last two curves use tasks that sleep, so that this machine's cores aren't the limit. The setup
is that of the engine `grid` in `benchmarks.rivals`, in which two extra peers replicate the job's
log. The curve "peers" has no extra peers.
"""

from __future__ import annotations

import argparse
import importlib
import importlib.util
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.rivals.report import aligned, machine, number, versions
from benchmarks.rivals.session import Failed, Session

NODES = (1, 2, 4, 8, 16)
SLOTS = (1, 2, 4, 8, 16, 32)
TASK_S = 0.02
WITHIN_S = 900.0
KINDS = ("tasks", "submits", "bytes", "peers", "workers")


@dataclass
class Curve:
    """The results of one series. Each item of `points` is an x value and its measurements."""

    kind: str
    across: str
    columns: dict[str, str]
    points: list[tuple[int, dict[str, float]]]


class Scale:
    """Measures the curves."""

    def __init__(self, small: bool, workers: int) -> None:
        self.small = small
        self.workers = workers

    def ask(self, measure: str, params: dict[str, Any]) -> dict[str, Any]:
        """Run one measurement in a new process, so that earlier measurements can't affect it."""
        with Session("grid", self.workers) as session:
            reply = session.ask(measure, measure, params, WITHIN_S)
            if "values" not in reply:
                raise Failed(str(reply))
        values: dict[str, Any] = reply["values"]
        return values

    def tasks(self) -> Curve:
        """Measure maps of increasing length."""
        counts = [10**power for power in range(3, 5 if self.small else 8)]
        values = self.ask("tasks", {"counts": counts})
        points = [
            (n, {"per_s": values["rates"][str(n)], "leader_mb": values["leader_peak_mb"][str(n)]})
            for n in counts
        ]
        return Curve(
            "tasks", "tasks", {"per_s": "tasks/s", "leader_mb": "leader's peak MB"}, points
        )

    def submits(self) -> Curve:
        """Measure increasing numbers of tasks that are submitted one by one."""
        counts = [10**power for power in range(3, 4 if self.small else 7)]
        values = self.ask("submit_counts", {"counts": counts})
        return Curve(
            "submits",
            "tasks",
            {"per_s": "tasks/s"},
            [(n, {"per_s": values["rates"][str(n)]}) for n in counts],
        )

    def bytes(self) -> Curve:
        """Measure arguments and results of increasing size."""
        sizes = (
            [4, 1 << 10, 64 << 10]
            if self.small
            else [4, 64, 1 << 10, 16 << 10, 256 << 10, 1 << 20, 16 << 20, 64 << 20]
        )
        total = (1 if self.small else 256) << 20
        values = self.ask(
            "payloads",
            {"sizes": sizes, "total_bytes": total, "count_max": 1000 if self.small else 100_000},
        )
        points = [(size, values["sizes"][str(size)]) for size in sizes]
        return Curve("bytes", "bytes", {"s_per_task": "s/task", "mb_s": "MB/s each way"}, points)

    def peers(self) -> Curve:
        """Measure increasing numbers of peers with one worker each."""
        return self.sleeping(
            "peers", [(nodes, nodes, 1) for nodes in (NODES[:2] if self.small else NODES)]
        )

    def workers_of_one(self) -> Curve:
        """Measure increasing numbers of workers on one peer."""
        return self.sleeping(
            "workers", [(slots, 1, slots) for slots in (SLOTS[:2] if self.small else SLOTS)]
        )

    def sleeping(self, kind: str, layouts: Sequence[tuple[int, int, int]]) -> Curve:
        """Measure the efficiency of sleeping tasks, and the time until all workers are busy."""
        points: list[tuple[int, dict[str, float]]] = []
        for x, nodes, slots in layouts:
            params = {
                "nodes": nodes,
                "slots": slots,
                "seconds": 1.0 if self.small else 10.0,
                "task_s": TASK_S,
            }
            values = self.ask("many_workers", params)
            points.append(
                (x, {key: values[key] for key in ("efficiency", "busy_s") if key in values})
            )
        return Curve(kind, kind, {"efficiency": "efficiency", "busy_s": "all busy after s"}, points)


def table(curve: Curve) -> str:
    """Format a curve as a text table."""
    lines = [(curve.across, *curve.columns.values())]
    for x, values in curve.points:
        cells = ("-" if key not in values else shown(values[key]) for key in curve.columns)
        lines.append((f"{x:,}", *cells))
    return f"{curve.kind}\n{aligned(lines)}"


def shown(value: float) -> str:
    """Format a number, with more decimal places if it is small."""
    if value >= 1000:
        return number(value, 0)
    return number(value, 3 if value >= 0.01 else 6)


def plot(curves: Sequence[Curve], path: Path) -> None:
    """Draw one panel for each curve, and save the figure at `path`."""
    importlib.import_module("matplotlib").use("Agg")
    pyplot: Any = importlib.import_module("matplotlib.pyplot")
    figure, axes = pyplot.subplots(1, len(curves), figsize=(4 * len(curves), 3.4), squeeze=False)
    for axis, curve in zip(axes[0], curves, strict=True):
        key = "mb_s" if curve.kind == "bytes" else next(iter(curve.columns))
        xs, ys = zip(
            *((x, values[key]) for x, values in curve.points if key in values), strict=True
        )
        axis.plot(xs, ys, marker="o")
        axis.set_xscale("log", base=10 if curve.kind in ("tasks", "submits", "bytes") else 2)
        axis.set_ylim(0, 1.1 * max(ys))
        axis.set_xlabel(curve.across)
        axis.set_title(f"{curve.kind}: {curve.columns[key]}")
    figure.tight_layout()
    figure.savefig(path)


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks scale", description=__doc__, formatter_class=form
    )
    parser.add_argument("--only", nargs="+", choices=KINDS, default=list(KINDS))
    parser.add_argument(
        "--workers", type=int, default=2, help="workers of the peer that runs tasks (default 2)"
    )
    parser.add_argument("--small", action="store_true", help="use tiny sizes, as a smoke test")
    parser.add_argument("--json", type=Path, metavar="FILE")
    parser.add_argument(
        "--plot", type=Path, metavar="FILE", help="draw the curves (needs matplotlib)"
    )
    options = parser.parse_args(arguments)
    if options.plot is not None and importlib.util.find_spec("matplotlib") is None:
        raise SystemExit("--plot needs matplotlib: pip install matplotlib")
    scale = Scale(options.small, options.workers)
    programs = {
        "tasks": scale.tasks,
        "submits": scale.submits,
        "bytes": scale.bytes,
        "peers": scale.peers,
    }
    programs["workers"] = scale.workers_of_one
    where = machine()
    print(f"{where['date']}, {where['cores']} cores, {where['cpu']}, Python {where['python']}")
    curves, failed = [], False
    for kind in options.only:
        try:
            curves.append(programs[kind]())
        except Failed as error:
            print(f"{kind} fails: {error}", file=sys.stderr)
            failed = True
            continue
        print(f"\n{table(curves[-1])}", flush=True)
    if options.json is not None:
        told = [
            {"kind": each.kind, "points": [{"x": x, **values} for x, values in each.points]}
            for each in curves
        ]
        whole = {"schema": 1, "machine": where, "versions": versions(["grid"]), "curves": told}
        options.json.write_text(json.dumps(whole, indent=1) + "\n")
    if options.plot is not None and curves:
        plot(curves, options.plot)
    if failed:
        raise SystemExit(1)


if __name__ == "__main__":
    main()
