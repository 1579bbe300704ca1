"""Starts a laptop and a workstation, and types at `grid shell` through a real terminal."""

from __future__ import annotations

import re
import subprocess
from typing import NamedTuple

from tests import PATIENCE_S
from tests.cli.watching.terminal_window import Window
from tests.e2e.grids import Grid, Peer, until
from tests.program import PROGRAM

WAITS = """
import os, time
print("begun", flush=True)
while not os.path.exists("st" + "op"):
    time.sleep(0.02)
print("released")
"""
"""A script that runs until somebody in its folder types `touch stop`."""
PROMPT = r"[$#]$"


class Desk(NamedTuple):
    grid: Grid
    laptop: Peer
    station: Peer


def desk_in(grid: Grid, *options: str, has_sandbox: bool = True, slots: int = 4) -> Desk:
    """Start a workstation, and another owner's laptop that runs no jobs."""
    station = grid.home("ws")
    if not has_sandbox:
        station.wrapper += ["env", "GRID_SANDBOX=off"]
        station.trusts_all = True
    station.start(*options, slots=slots)
    laptop = grid.home("lap").start("--no-work", station.invite)
    until(lambda: len(station.status()["peers"]) == 2, "the peers see each other")
    return Desk(grid, laptop, station)


class Shell(Window):
    """A terminal in which `grid` runs with these words."""

    def __init__(self, peer: Peer, *words: str) -> None:
        super().__init__([*PROGRAM, *words], peer.environment(), (120, 40), peer.folder)
        self._marks = 0

    @property
    def job(self) -> str:
        """The id of the shell job, from its first line."""
        return until(lambda: re.search(rb"Shell (\w+) on", self.written + self.read(1)), "a line")[
            1
        ].decode()

    def run(self, line: str) -> str:
        """Type a line at bash's prompt, and return the screen once it has run."""
        self._marks += 1
        self.press(f"clear -x 2>/dev/null; {line}; echo done-$(({self._marks}))\r")
        self.see(rf"^done-{self._marks}$")
        return self.text

    def ready(self) -> Shell:
        self.see(r"@\S+[$#]$")
        return self


def piped(peer: Peer, *words: str, data: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run `grid shell` without a terminal."""
    return subprocess.run(
        [*PROGRAM, "shell", *words],
        input=data,
        capture_output=True,
        cwd=peer.folder,
        env=peer.environment(),
        timeout=PATIENCE_S,
        check=False,
    )


def running(peer: Peer, *options: str, text: str = WAITS) -> str:
    """Submit a script, and return its job's id once it has begun."""
    done = peer("submit", "-d", *options, peer.script(text, "train.py"))
    assert done.status == 0, done.err
    job = done.out.strip()
    until(lambda: "begun" in peer("logs", job).out, "the script begins")
    return job


def release(peer: Peer, job: str) -> None:
    """Let a job of `running` end, and check that it succeeds."""
    piped(peer, job, "--", "touch", "stop")
    done = peer("result", job)
    assert (done.status, done.out) == (0, "begun\nreleased\n"), done.err
