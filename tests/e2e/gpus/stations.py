"""Starts peers whose GPUs are those of the stand-in, and their owners' own programs."""

from __future__ import annotations

import shutil
import sys

import pytest

from tests.doubles.nvidia import HERE, Card, Driver
from tests.e2e.grids import Command, Grid, Peer
from tests.program import until

ON_LINUX = pytest.mark.skipif(sys.platform != "linux", reason="NVIDIA's driver needs Linux")
GIB = 1 << 30
COMPUTES = "import cuda, grid\nprint(grid.submit(cuda.compute).result())"


class Station:
    """A workstation with GPUs."""

    def __init__(self, grid: Grid, name: str, *cards: Card) -> None:
        self.grid = grid
        self.driver = Driver(grid.root / f"{name}-driver", *cards)
        self.peer = grid.home(name)
        self.peer.wrapper += self.driver.wrapper
        with_cuda(self.peer)

    def start(self, *words: str, gpus: str = "all") -> Peer:
        return self.peer.start("--gpus", gpus, *words, slots=4)

    def gpus(self) -> list[dict]:
        """Return this machine's GPUs, as `grid status --json` has them."""
        (row,) = (each for each in self.peer.status()["peers"] if each["id"] == self.peer.id)
        return row["gpus"]

    def owner_runs(self, card: int = 0, gib: float = 1, how: str = "compute") -> Command:
        """Start a program outside the grid, and wait until it has its GPU."""
        code = (
            f"import cuda, signal; cuda.{how}({gib}); print('has it', flush=True); signal.pause()"
        )
        words = [*self.driver.wrapper, f"CUDA_VISIBLE_DEVICES={card}", sys.executable, "-c", code]
        program = self.peer._command(words)
        program.lines_until("stdout", "has it")
        return program

    def until_withheld(self, card: int = 0) -> None:
        until(lambda: self.gpus()[card]["withheld_because"], "the peer withholds the GPU")

    def until_grid_uses(self, card: int = 0) -> None:
        until(lambda: self.gpus()[card]["grid_bytes"], "a job uses the GPU")


def with_cuda(peer: Peer) -> Peer:
    """Let the scripts in a peer's folder import `cuda`."""
    shutil.copy(HERE / "cuda.py", peer.folder)
    return peer


def colleague(grid: Grid, through: Peer) -> Peer:
    """Start a laptop of another owner."""
    return with_cuda(grid.join(through, "--no-work"))


def until_explained(peer: Peer, job: str, text: str) -> None:
    def says() -> bool:
        print(status := peer("status", job).out)
        return text in " ".join(status.split())

    until(says, f"the status says {text!r}")
