"""Counts the work that each process does for one task, on the grid and on the pool.

    python -m benchmarks counts
    # List the 30 functions that each process calls most often:
    python -m benchmarks counts --only round_trip --engines grid --counts calls --top 30
    python -m benchmarks counts --counts instructions

The workloads and the grid are those of `benchmarks rivals`. Each workload runs three times in one
job: to warm up, with a small size and with a large size. The report divides the difference between
the last two by the difference in tasks, so that all fixed costs cancel.

Each kind of count has its own run:

- kernel: processor time, wake-ups (voluntary context switches) and system calls, with the sandbox
  on. System calls need `perf` with access to tracepoints. Otherwise `strace` counts them, which
  inflates the other two. `perf` also counts instructions if the processor has counters.
- calls: calls of Python functions, with the sandbox off.
- instructions: instructions outside the kernel, under valgrind and with the sandbox off. This is
  not among the defaults, because it takes minutes.

Timers and the sizes of batches follow the clock, so counts vary somewhat with the machine's load.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import math
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.counts import meters
from benchmarks.counts.engines import ENGINES, WORKERS
from benchmarks.rivals.engines.base import ROOT
from benchmarks.rivals.program import chosen
from benchmarks.rivals.rows import ROWS

PerTask = dict[str, dict[meters.Key, float]]
"""The counts for one task, by role."""


class Sized(NamedTuple):
    """The sizes at which a row of `benchmarks rivals` is counted."""

    unit: str
    small: int
    large: int
    params: Callable[[int], dict[str, Any]]
    """Returns the parameters that replace the row's own, for a size."""
    tasks: float = 1
    """The number of units that the workload runs for each unit of size, including its warm-up."""


SIZES = {
    "round_trip": Sized("call", 50, 550, lambda n: {"count": n, "budget_s": 1e6}, 1.1),
    "small_maps": Sized("map of four items", 20, 320, lambda n: {"count": n}),
    "max_workers": Sized("task", 200, 2200, lambda n: {"count": n}),
    "eff_1ms": Sized(
        "task of 1 ms, half by map and half by submit", 200, 700,
        lambda n: {"total_s": n / 1000 / WORKERS, "slow_max": 1e6}, 2.04,
    ),
    "map": Sized("1,000 items", 20, 320, lambda n: {"count": 1000 * n}),
    "array": Sized(
        "array of 32 MiB, which the script also builds and sums", 1, 3,
        lambda n: {"megabytes": 32, "count": n},
    ),
    "results": Sized("result of 1 MB", 20, 120, lambda n: {"count": n}),
}  # fmt: skip
COLUMNS = {
    "python_calls": "Python calls",
    "system_calls": "system calls",
    "wake_ups": "wake-ups",
    "processor_us": "processor µs",
    "instructions": "instructions",
}
MODES = {"kernel": "", "calls": "calls", "instructions": "callgrind"}
"""The mode of the probe for each kind of count."""


def count(engine: Any, meter: Callable[..., Any], key: str, scale: float) -> PerTask:
    """Run one row, and return the meter's counts for one task."""
    row, sized = next(row for row in ROWS if row.key == key), SIZES[key]
    added = math.ceil((sized.large - sized.small) * scale)
    sizes = sized.small, sized.small, sized.small + added
    taken: list[meters.Counts] = []
    with contextlib.ExitStack() as running:

        def on_pause(roles: meters.Roles) -> None:
            running.close()
            if len(taken) < 2:
                taken.append(running.enter_context(meter(roles)))

        engine.run(row.measure, [{**row.params, **sized.params(n)} for n in sizes], on_pause)
    small, large = taken
    return {
        role: {
            name: (counts[name] - small[role][name]) / (added * sized.tasks)
            for name in {**small[role], **counts}
        }
        for role, counts in large.items()
    }


def table(key: str, found: dict[str, PerTask]) -> str:
    """Return a row's counts as a table, with a line for each role and a sum for each engine."""
    counted = {name for roles in found.values() for counts in roles.values() for name in counts}
    columns = [name for name in COLUMNS if name in counted]
    lines = [f"{key}, for each {SIZES[key].unit}"]
    lines.append(" " * 16 + "".join(f"{COLUMNS[name]:>16}" for name in columns))
    for engine, roles in found.items():
        total = {name: sum(counts.get(name, 0) for counts in roles.values()) for name in columns}
        for role, counts in {**roles, "all": total}.items():
            cells = "".join(f"{counts.get(name, 0):16,.1f}" for name in columns)
            lines.append(f"  {engine:5}{role:9}{cells}")
    return "\n".join(lines)


def most_called(counts: dict[meters.Key, float], top: int) -> list[str]:
    """Return a line for each of the `top` functions with the most calls."""
    functions = [(calls, *key) for key, calls in counts.items() if isinstance(key, tuple)]
    return [
        f"{calls:10.2f}  {file.rpartition('-packages/')[2].removeprefix(f'{ROOT}/')}: {name}"
        for calls, file, name in sorted(functions, reverse=True)[:top]
        if calls >= 0.005
    ]


def parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Return the command's options."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks counts", description=__doc__, formatter_class=form
    )
    for flag, name, known, default in (
        ("--only", "ROW", SIZES, []),
        ("--engines", "ENGINE", ENGINES, []),
        ("--counts", "KIND", MODES, ["kernel", "calls"]),
    ):
        parser.add_argument(
            flag, metavar=name, nargs="+", default=default, help=f"of {', '.join(known)}"
        )
    parser.add_argument("--top", type=int, default=0, metavar="N", help="list the N most called functions")  # fmt: skip
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the numbers of tasks")  # fmt: skip
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the tables to FILE")
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> None:
    """Entry point."""
    options = parse(arguments)
    # Without this, SIGTERM would leave the peers running.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    kinds = chosen(options.counts, list(MODES), "kind of count")
    if "instructions" in kinds and not shutil.which("valgrind"):
        raise SystemExit("counting instructions needs the program valgrind")
    found: dict[str, dict[str, PerTask]] = {
        key: {} for key in chosen(options.only, list(SIZES), "row")
    }
    for name in chosen(options.engines, list(ENGINES), "engine"):
        for kind in kinds:
            with (
                tempfile.TemporaryDirectory(prefix="counts-") as folder,
                contextlib.closing(ENGINES[name](MODES[kind], Path(folder))) as engine,
            ):
                probed = meters.python_calls if kind == "calls" else meters.callgrind
                meter = functools.partial(probed, Path(folder)) if MODES[kind] else meters.kernel
                for key, engines in found.items():
                    print(f"{key:12} {name:5} {kind}", file=sys.stderr, flush=True)
                    for role, counts in count(engine, meter, key, options.scale).items():
                        engines.setdefault(name, {}).setdefault(role, {}).update(counts)
    print("The replicas are two processes, and the grid's workers include their fork server.")
    if kinds != ["kernel"]:
        print("Python calls, and instructions under valgrind, are counted with the sandbox off.")
    for key, engines in found.items():
        print(f"\n{table(key, engines)}")
        for name, roles in engines.items():
            for role, counts in roles.items():
                if lines := most_called(counts, options.top):
                    print(f"\n{name}, {role}:", *lines, sep="\n")
                roles[role] = {column: counts[column] for column in COLUMNS if column in counts}
    if options.json is not None:
        options.json.write_text(json.dumps(found, indent=1) + "\n")
