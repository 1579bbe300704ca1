"""Draws docs/media/resuming.png, the curve of a training that goes on across three machines.

    uv run --with matplotlib python -m docs.media.resuming

Three peers run on this machine, under made-up names. The first is paused, and the second is killed.
"""

from __future__ import annotations

import itertools
import tempfile
import time
from pathlib import Path

from tests.e2e.grids import Grid, until
from tests.e2e.lab.labs import queue
from tests.e2e.resuming.interruptions import snapshot_time

TRAIN = """
import json, os, random, time

step, weights = 0, [0.0] * 30
if os.path.exists("model.json"):
    step, weights = json.load(open("model.json"))
while step < 600:
    rng, step = random.Random(step), step + 1
    rows = [[rng.gauss(0, 1) for _ in weights] for _ in range(16)]
    errors = [sum((w - 1) * x for w, x in zip(weights, row)) + rng.gauss(0, 0.3) for row in rows]
    for row, error in zip(rows, errors):
        weights = [w - 0.0004 * error * x for w, x in zip(weights, row)]
    print(os.environ["GRID_ATTEMPT"], step, sum(error**2 for error in errors) / 16)
    if step % 10 == 0:
        with open("model.json", "w") as file:
            json.dump([step, weights], file)
    time.sleep(0.1)
"""
MACHINES = "desk", "attic", "lab"
EVENTS = "its owner pauses it", "it loses power", "the job ends"


def train() -> list[list[float]]:
    """Return the attempt, the step and the loss of each line that the job has printed."""
    with tempfile.TemporaryDirectory() as root, Grid(Path(root)) as grid:
        laptop = grid.home("laptop").start("--no-work")
        desk, attic, lab = (grid.home(name).start(laptop.invite) for name in MACHINES)
        attic("pause")
        lab("pause")
        job = queue(laptop, "--resumable", laptop.script(TRAIN, "train.py"))
        until(lambda: "\n0 190 " in laptop("logs", job).out, "the first third is done")
        desk("pause")
        attic("resume")
        until(lambda: "\n1 390 " in laptop("logs", job).out, "the second third is done")
        until(lambda: snapshot_time(laptop, job) > time.time() - 3, "a snapshot is new")
        attic.kill()
        lab("resume")
        return [[*map(float, line.split())] for line in laptop("result", job).out.splitlines()]


def main() -> None:
    """Run the job, and save the picture."""
    from matplotlib import pyplot

    figure, axes = pyplot.subplots(figsize=(9, 3.2), layout="constrained")
    attempts = itertools.groupby(train(), key=lambda row: row[0])
    for (_, rows), machine, event in zip(attempts, MACHINES, EVENTS, strict=True):
        _, steps, losses = zip(*rows, strict=True)
        axes.semilogy(steps, losses, linewidth=1, label=f"on {machine}, until {event}")
    axes.set(xlabel="step", ylabel="loss", title="grid submit -d --resumable train.py")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    figure.savefig(Path(__file__).with_suffix(".png"), dpi=110)


if __name__ == "__main__":
    main()
