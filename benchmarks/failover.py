"""Measures the pauses and the repeated work that follow when a job's leader is killed.

    # 30 deaths of leaders, a power failure, and a leader that sleeps for 60 s:
    python -m benchmarks.failover
    python -m benchmarks.failover --only deaths --kills 6 --tasks 500

Jobs of 2,000 tasks of 50 ms each are submitted, detached, to five real peers on this machine. A
job's leader is the peer that runs its script. There are three scenarios:

- deaths: The submitter's peer is killed with SIGKILL at a random moment, and so are the next two
  leaders. The dead peers are restarted for the next job.
- power: All peers are killed halfway through the job. All but the submitter's are restarted.
- sleep: The leader and all its processes are stopped, and are woken while the job still runs.

These figures are printed for each death:

- takeover: the time until all peers name a living peer as the leader.
- counts: the time until the new leader counts a task that ended after the death. By then, the
  restarted script has caught up.
- pause: the longest time, between this death and the next, in which no task began anywhere. Peers
  keep running the tasks that they hold while the job has no leader.
- finished: the number of tasks that had ended before the death, whether reported or not.
- again: the number of those tasks that ran again.

Every job's result is checked. The last line of output has all figures as JSON. The harness is
shared with the tests (tests/e2e/survival/jobs.py).
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import (
    Watched,
    ask,
    can_come_back,
    grow,
    printed,
    revive,
    steady,
    submit,
)

IN_A_ROW = 3
AWAKE_S = 10.0
"""The approximate time for which the job keeps running after its sleeping leader wakes."""
SCENARIOS = ("deaths", "power", "sleep")


@dataclass
class Row:
    """The figures for one loss of a leader."""

    scenario: str
    job: str
    epoch: int
    takeover_s: float
    counted_s: float
    pause_s: float = 0.0
    finished: int = 0
    again: int = 0

    @property
    def line(self) -> str:
        """The figures as a line of text."""
        times = f"takeover {self.takeover_s:6.2f} s  counts {self.counted_s:6.2f} s  pause {self.pause_s:6.2f} s"
        return f"{self.scenario:8}{self.job[:8]}  epoch {self.epoch:3}  {times}  finished {self.finished:5}  again {self.again:4}"


def begun(job: Watched, executions: int) -> None:
    """Wait until `executions` runs of tasks have begun in total, or the job is over."""
    until(
        lambda: job.diary.begun() >= executions or job.over,
        f"{executions} executions of job {job.id[:8]}",
    )


class Program:
    """Runs the scenarios on one grid, and collects their figures in `rows`."""

    def __init__(self, options: argparse.Namespace, grid: Grid) -> None:
        self.options = options
        self.rng = random.Random(options.seed)
        self.rows: list[Row] = []
        self.peers = grow(grid, options.peers)
        can_come_back(self.peers)
        self.tasks: int = options.tasks

    def job(self, submitter: Peer, tasks: int) -> Watched:
        """Restart any dead peers, and submit a new job."""
        revive(self.peers)
        job = submit(submitter, self.peers, steady(tasks, tasks, self.options.task_ms / 1000))
        job.gate.open()
        return job

    def ends(self, job: Watched, tasks: int, rows: list[Row]) -> None:
        """Check the job's result, and complete `rows` from the tasks' diary of starts and ends."""
        job.ends(printed(tasks), tasks)
        last_s = max(note.at_s for note in job.diary.notes())
        deaths_s = [loss.at_s for loss in job.losses]
        for row, at_s, to_s in zip(rows, deaths_s, [*deaths_s[1:], last_s], strict=True):
            row.pause_s = job.diary.pause_s(at_s, to_s)
            row.finished = len(job.diary.finished(at_s))
            row.again = len(job.diary.again(at_s))
            print(row.line, flush=True)
        self.rows += rows

    def taken_over(self, scenario: str, job: Watched, at_s: float) -> Row:
        """Wait until the job has a new leader, and that leader has counted a new result."""
        leader = job.leader()
        took_s = time.monotonic() - at_s
        finished = len(job.diary.finished(at_s))

        def counts() -> dict[str, Any] | None:
            shown: dict[str, Any] = ask(leader, "show", job=job.id) or {"stages": []}
            return (
                shown
                if sum(stage["done"] for stage in shown["stages"]) > finished or job.over
                else None
            )

        shown = until(counts, "the new leader counts")
        return Row(scenario, job.id, shown["epoch"], took_s, time.monotonic() - at_s)

    def deaths(self, kills: int) -> None:
        """Kill the submitter's peer and then each new leader, `kills` peers in all."""
        victim = self.rng.choice(self.peers)
        job, rows = self.job(victim, self.tasks), list[Row]()
        for _ in range(kills):
            begun(job, job.diary.begun() + self.rng.randint(20, self.tasks // (IN_A_ROW + 1)))
            if self.options.unplug:
                rows.append(self.taken_over("deaths", job, job.unplug(victim)))
                job.bury(victim)
            else:
                rows.append(self.taken_over("deaths", job, job.kill(victim)))
            victim = job.leader()
        self.ends(job, self.tasks, rows)

    def power(self) -> None:
        """Kill all peers halfway through a job, and restart all but the submitter."""
        submitter = self.rng.choice(self.peers)
        job = self.job(submitter, self.tasks)
        begun(job, self.tasks // 2)
        at_s = job.kill(*self.peers)
        for peer in self.rng.sample(self.peers, len(self.peers)):
            if peer is not submitter:
                peer.start()
        self.ends(job, self.tasks, [self.taken_over("power", job, at_s)])

    def sleep(self, asleep_s: float) -> None:
        """Stop a job's leader for `asleep_s` seconds, and then wake it."""
        submitter = self.rng.choice(self.peers)
        tasks = self.tasks // 2 + int(
            (asleep_s + AWAKE_S) * len(self.peers) * 1000 / self.options.task_ms
        )
        job = self.job(submitter, tasks)
        begun(job, self.rng.randint(20, self.tasks // 2))
        with job.frozen(submitter) as at_s:
            row = self.taken_over("sleep", job, at_s)
            time.sleep(max(0.0, at_s + asleep_s - time.monotonic()))
        self.ends(job, tasks, [row])


def summary(rows: list[Row]) -> dict[str, object]:
    """Return the headline figures of the scenario "deaths"."""
    deaths = [row for row in rows if row.scenario == "deaths"]
    if not deaths:
        return {}
    pauses = [row.pause_s for row in deaths]
    # Use only each job's last death, so that each finished task counts once.
    last = {row.job: row.finished for row in deaths}
    finished, again = sum(last.values()), sum(row.again for row in deaths)
    return {
        "deaths": len(deaths),
        "pause_median_s": round(statistics.median(pauses), 3),
        "pause_worst_s": round(max(pauses), 3),
        "counted_median_s": round(statistics.median(row.counted_s for row in deaths), 3),
        "counted_worst_s": round(max(row.counted_s for row in deaths), 3),
        "takeover_median_s": round(statistics.median(row.takeover_s for row in deaths), 3),
        "takeover_worst_s": round(max(row.takeover_s for row in deaths), 3),
        "again_percent": round(100 * again / max(finished, 1), 3),
        # This is the worst figure for a single death.
        "again_percent_worst": round(
            max(100 * row.again / max(row.finished, 1) for row in deaths), 3
        ),
    }


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--kills", type=int, default=30, help="total number of leaders to kill")
    parser.add_argument("--peers", type=int, default=5)
    parser.add_argument("--tasks", type=int, default=2000, help="number of tasks in each job")
    parser.add_argument("--task-ms", type=float, default=50)
    parser.add_argument("--asleep-s", type=float, default=60)
    parser.add_argument(
        "--unplug",
        action="store_true",
        help="leave a dead leader's connections open: send SIGSTOP first and SIGKILL later",
    )
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 32))
    parser.add_argument("--only", choices=SCENARIOS, action="append", help="a scenario; repeatable")
    options = parser.parse_args()
    wanted = options.only or SCENARIOS
    print(f"seed {options.seed}", file=sys.stderr)
    with tempfile.TemporaryDirectory() as folder, Grid(Path(folder)) as grid:
        grid.options = ["--share", f"{folder}:rw"]  # tasks keep their diary there
        program = Program(options, grid)
        if "deaths" in wanted:
            for first in range(0, options.kills, IN_A_ROW):
                program.deaths(min(IN_A_ROW, options.kills - first))
        if "power" in wanted:
            program.power()
        if "sleep" in wanted:
            program.sleep(options.asleep_s)
        found = summary(program.rows)
        for name, value in found.items():
            print(f"{name:24} {value}")
        print(
            json.dumps(
                {
                    "schema": 1,
                    "seed": options.seed,
                    **found,
                    "rows": [asdict(row) for row in program.rows],
                }
            )
        )


if __name__ == "__main__":
    main()
