"""Measures the work that a task with checkpoints loses when its machine is killed.

    python -m benchmarks.long_tasks --kills 6 --state-bytes 1000000

Three real peers on this machine run three tasks, each of which saves a checkpoint once a second.
The leader and a helper are killed in turn, at random moments. The lost work is the time from the
start of the step that the victim's task repeats to the kill. The cost of one call of
`grid.checkpoint` is measured in the same tasks. The last line has all figures as JSON.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import tempfile
import time
from pathlib import Path

from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import NOTE, can_come_back, grow, revive, submit

SCRIPT = """
def train(name):
    step, weights, calls_s = grid.resume((0, os.urandom({size}), []))
    while open(os.environ["GATE"]).read() == "0":
        note("+", f"{{name}}.{{grid.context().attempt}}.{{step}}")
        time.sleep(1)
        step += 1
        began_s = time.monotonic()
        grid.checkpoint((step, weights, calls_s))
        calls_s.append(time.monotonic() - began_s)
    return calls_s

print(*(each for calls_s in grid.map(train, range(3)) for each in calls_s))
"""


def kill_one(peers: list[Peer], victim: Peer, size: int) -> tuple[float, list[float]]:
    """Return the seconds of work that the victim's task loses, and the times of all checkpoints."""
    job = submit(peers[0], peers, NOTE + SCRIPT.format(size=size))
    until(lambda: [n.peer for n in job.diary.notes()].count(victim.id) > 3, "the task is under way")
    time.sleep(random.random())
    killed_s = job.kill(victim)
    before = [note for note in job.diary.notes() if note.peer == victim.id]
    name = before[-1].task.partition(".")[0]
    revive(peers)
    again = until(
        lambda: [note for note in job.diary.notes() if note.task.startswith(f"{name}.1.")],
        "the task runs again",
    )
    step = again[0].task.rpartition(".")[2]
    # A task that was killed just after a checkpoint has no note of that step.
    began_s = next((note.at_s for note in before if note.task == f"{name}.0.{step}"), killed_s)
    job.gate.open()
    done = peers[0]("result", job.id)
    assert done.status == 0, done.err
    return killed_s - began_s, [float(word) for word in done.out.split()]


def main() -> None:
    """Run the benchmark, and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=6)
    parser.add_argument("--state-bytes", type=int, default=1_000_000)
    arguments = parser.parse_args()
    lost_s, calls_s = [], []
    with tempfile.TemporaryDirectory() as folder, Grid(Path(folder)) as grid:
        grid.options = ["--share", f"{folder}:rw"]  # The tasks keep their diary there.
        peers = grow(grid, 3)
        can_come_back(peers)
        for number in range(arguments.kills):
            lost, calls = kill_one(peers, peers[number % 2], arguments.state_bytes)
            role = "leader" if number % 2 == 0 else "helper"
            print(f"{role} killed: {lost:.2f} s of work lost")
            lost_s.append(lost)
            calls_s += calls
    figures = {
        "lost_s_median": statistics.median(lost_s),
        "lost_s_max": max(lost_s),
        "checkpoint_s_median": statistics.median(calls_s),
    }
    print(json.dumps(figures))


if __name__ == "__main__":
    main()
