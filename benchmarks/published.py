"""Runs the commands behind the performance page, one after the other and on one commit.

    python -m benchmarks published FOLDER [--only NAME …]

Each command's output goes to FOLDER/NAME.txt, below the commit and the command. A command that
fails doesn't stop the others. All of them take one to three hours, and need root and the programs
that README.md names.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

COMMANDS = {
    "goals": "benchmarks rivals --only round_trip small_maps max_workers eff_1ms map array results "
    "--engines grid pool loky ray --rounds 5",
    "laptop": "benchmarks rivals --only round_trip small_maps submits map eff_1ms results "
    "--engines grid-laptop grid-apart pool ray-apart --rounds 3",
    "map": "benchmarks rivals --only map --engines grid ray --rounds 5",
    "dask": "benchmarks rivals --only round_trip eff_1ms map array results --engines dask --rounds 1",
    "others": "benchmarks rivals --only submits chain tree actor cold memory "
    "--engines grid pool loky ray dask --rounds 1",
    "counts": "benchmarks counts",
    "start": "benchmarks start",
    "everyday": "benchmarks everyday",
    "ordinary": "benchmarks ordinary",
    "top-keys": "benchmarks top-keys",
    "open-page": "benchmarks open-page --rounds 1",
    "sql": "benchmarks data memory",
    "tpch": "benchmarks data tpch --engines duckdb datafusion grid stages",
    "writing": "benchmarks data writing",
    "terasort": "benchmarks data terasort --gb 1 --engines grid sort",
    "commands": "benchmarks commands --only wc gzip",
    "many-slots": "benchmarks many-slots --rounds 1",
    "new-values": "benchmarks new-values",
    "pool": "benchmarks pool",
    "sandbox": "benchmarks sandbox --rounds 3",
    "queued": "benchmarks.envelope --only queued arguments",
    "inputs": "benchmarks.inputs --rounds 2",
    "networks": "benchmarks networks --only results both_ways file --links wifi home --rivals",
    "relays": "benchmarks relays --rounds 1",
    "failover": "benchmarks.failover --only deaths --kills 3 --tasks 1000",
    "long-queue": "benchmarks.long_queue",
    "long-tasks": "benchmarks.long_tasks --kills 4",
    "resuming": "benchmarks resuming --saves 2",
    "resubmitting": "benchmarks resubmitting",
    "unsent": "benchmarks unsent --slots 2 --rounds 2",
    "slurm": "benchmarks slurm",
    "shell": "benchmarks shell",
    "live-edits": "benchmarks live-edits",
    "instructions": "benchmarks counts --only round_trip small_maps eff_1ms --counts instructions",
    "scale": "simulations run scale --tasks-each 30 --seed 1",
    "envelope": "benchmarks.envelope --only machines running broadcast",
}
"""The commands, each of which follows `python -m`."""


def main(words: Sequence[str] | None = None) -> None:
    """Entry point."""
    form = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(
        "python -m benchmarks published", description=__doc__, formatter_class=form
    )
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", nargs="+", choices=list(COMMANDS), default=list(COMMANDS))
    options = parser.parse_args(words)
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], text=True).strip()
    options.folder.mkdir(parents=True, exist_ok=True)
    failed = []
    for name in options.only:
        began_s = time.monotonic()
        with (options.folder / f"{name}.txt").open("w") as out:
            print(commit, COMMANDS[name], file=out, flush=True)
            command = [sys.executable, "-m", *COMMANDS[name].split()]
            status = subprocess.call(command, stdout=out, stderr=out)
        print(f"{name}: status {status} after {time.monotonic() - began_s:.0f} s", flush=True)
        if status:
            failed.append(name)
    if failed:
        raise SystemExit(f"failed: {', '.join(failed)}; their output is in {options.folder}")
