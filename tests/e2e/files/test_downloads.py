"""Tests that real peers download a job's large files while it runs, and resume a download."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Peer, runs, until

pytestmark = pytest.mark.slow

FRAMES = """
import os, pathlib, grid
def write(i):
    pathlib.Path(f"{i}.bin").write_bytes(bytes([i]) * 2_000_000)
list(grid.map(write, range(3)))
gate()
os.remove("2.bin")
"""


def test_files_arrive_while_the_job_runs_and_an_interrupted_download_resumes(
    three: list[Peer], tmp_path: Path
) -> None:
    peer, gate, out = three[0], Gate(tmp_path / "gate"), tmp_path / "user/out"
    out.parent.mkdir()
    command = peer.begin("submit", "--output", str(out), *gate.options, peer.script(GATE + FRAMES))

    def staged() -> list[Path]:
        return [path for path in out.parent.glob(".grid-download-*/*") if not path.suffix]

    until(lambda: len(staged()) == 3, "the finished files are downloaded")
    inodes = {path.stat().st_ino for path in staged()}
    command.interrupt()
    done = command.finish()
    assert (done.status, out.exists()) == (130, False)
    gate.open()
    # The job's end is awaited first, so that this command can't have downloaded the files early.
    assert peer("wait", "last").status == 0
    runs(peer(*done.err.rpartition("To get all files: grid ")[2].split()), "")
    assert {path.name: path.read_bytes() for path in out.iterdir()} == {
        f"{i}.bin": bytes([i]) * 2_000_000 for i in range(2)
    }
    assert {path.stat().st_ino for path in out.iterdir()} < inodes
    assert os.listdir(out.parent) == ["out"]
