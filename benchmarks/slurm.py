"""Times a workflow of short steps through `sbatch`, on the grid and on a real Slurm.

Like a workflow tool, it submits each step by itself, and then polls until the queue is empty. Both
sides have the same slots. Slurm needs root, and Debian's slurmctld, slurmd and slurm-client.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.e2e.grids import Grid
from tests.e2e.slurm.clusters import Cluster

WITH_SLURM = Path(__file__).parents[1] / "tests/e2e/slurm/with_slurm.sh"
SLOTS = 2
WORKFLOW = """
TIMEFORMAT="%R %U %S"
began=$SECONDS
submitting=$( {{ time for n in $(seq {steps}); do
    sbatch --output=/dev/null --wrap "sleep 1; touch $n.done" > /dev/null
done; }} 2>&1)
while [ "$(squeue --noheader)" ]; do sleep 1; done
echo $((SECONDS - began)) $(ls *.done | wc -l) $submitting
"""


def report(name: str, out: str, steps: int) -> None:
    """Print one side's row. Exits if a step is missing."""
    whole_s, done, submitting_s, *cpu_s = map(float, out.split())
    if done != steps:
        raise SystemExit(f"{name} has run {done:.0f} of {steps} steps")
    print(f"| {name} | {whole_s:.0f} | {submitting_s / steps:.3f} | {sum(cpu_s) / steps:.3f} |")


def main(words: list[str]) -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks slurm", description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    steps = parser.parse_args(words).steps
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    workflow = WORKFLOW.format(steps=steps)
    print("| Scheduler | Workflow, s | One sbatch, s | Its processor time, s |", flush=True)
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        cluster = Cluster(grid)
        cluster.share()
        out, err = cluster.begin(workflow).communicate()
        sys.stderr.write(err)
        report("peergrid", out, steps)
    with tempfile.TemporaryDirectory() as root:
        command = ["bash", str(WITH_SLURM), f"{root}/slurm", "bash", "-ec", workflow]
        env = os.environ | {"CPUS": str(SLOTS)}
        report("Slurm", subprocess.check_output(command, cwd=root, env=env, text=True), steps)
