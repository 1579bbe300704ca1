"""A laptop and two workstations that serve as a Slurm cluster for the laptop's owner."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

from grid.ipc.control_client import Client
from tests import PATIENCE_S
from tests.e2e.grids import Done, Grid, Peer, until

GRID = Path(sys.executable).with_name("grid")


class Cluster:
    def __init__(self, grid: Grid, *options: str) -> None:
        """The workstations share nothing until `share` is called."""
        grid.wrapper = ["env", "GRID_SHARE="]
        self.grid = grid
        self.laptop = grid.home("laptop").start("--no-work")
        self.folder = self.laptop.folder
        self.stations: list[Peer] = [grid.join(self.laptop, *options, slots=1) for _ in range(2)]
        until(lambda: len(self.laptop.status()["peers"]) == 3, "the peers see each other")

    def begin(self, line: str, **variables: str) -> subprocess.Popen[str]:
        """Start a line in a shell that has Slurm's commands."""
        return subprocess.Popen(
            ["bash", "-ec", f'eval "$({shlex.quote(str(GRID))} slurm)"\n{line}'],
            cwd=self.folder,
            env=self.laptop.environment(**{"VIRTUAL_ENV": "", "CONDA_PREFIX": "", **variables}),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def __call__(self, line: str, **variables: str) -> Done:
        return finish(self.begin(line, **variables))

    def out(self, line: str, **variables: str) -> str:
        done = self(line, **variables)
        assert done.status == 0, done.err
        return done.out.strip("\n")

    def share(self, environment: str = sys.prefix) -> None:
        """Type the line with which sbatch refuses a job that runs in this environment."""
        probe = "sbatch --output=/dev/null --wrap=true"
        refusal = self(probe, VIRTUAL_ENV=environment)
        (line,) = re.findall("type: grid (set .*)", refusal.err)
        for station in self.stations:
            assert station(*shlex.split(line)).status == 0
        until(lambda: self._sharers() == len(self.stations), "the laptop knows of the shares")

    def _sharers(self) -> int:
        with Client.open(self.laptop.home) as client:
            return sum(bool(each["shares"]) for each in client.call("capacities")["access"])

    def states(self, job: str) -> dict[str, str]:
        lines = self.out(f"sacct -nP -o JobID,State -j {job}").splitlines()
        return dict(line.removeprefix(job).split("|") for line in lines)

    def ended(self, job: str) -> dict[str, str]:
        until(lambda: not self.out(f"squeue -h -j {job}"), "the job ends")
        return self.states(job)


def finish(process: subprocess.Popen[str]) -> Done:
    try:
        out, err = process.communicate(timeout=5 * PATIENCE_S)
    finally:
        process.kill()
    return Done(process.returncode, out, err)
