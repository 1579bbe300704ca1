"""Tests that data stored with `grid.put` stays available after the peer that stored it is lost."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Grid, Peer, until
from tests.e2e.survival.jobs import NOTE, Watched, become_idle, grow, submit

pytestmark = pytest.mark.slow

COUNT = 6
SCRIPT = (
    NOTE
    + f"""
def make(i):
    gate()
    note("+", i)
    inner = grid.put(bytes([i]) * 1_500_000)
    made = {{"outer": grid.put([inner])}}
    note("-", i)
    return inner.name, made

def use(made):
    data = made["outer"][0].get()
    return data[0], len(data)

names, made = zip(*grid.map(make, range({COUNT})))
print(*names, flush=True)
gate(2)
print(*grid.map(use, made))
"""
)
DRIVER_STORES = (
    NOTE
    + """
def use(data):
    gate()
    return data[0], len(data)

print(*grid.map(use, [grid.put(bytes([i]) * 1_500_000) for i in range(12)]))
"""
)
CONNECTED = (
    GATE
    + f"""
import os
import grid

grid.connect()
path = os.environ["GATE"]

def make(i):
    os.environ["GATE"] = path  # tasks don't inherit what a connected process has inherited
    gate()
    return grid.put(bytes([i]) * 1_500_000)

refs = list(grid.map(make, range({COUNT})))
print(*(ref.name for ref in refs), flush=True)
gate(2)
print(*((ref.get()[0], len(ref.get())) for ref in refs))
"""
)
OUT = " ".join(str((i, 1_500_000)) for i in range(COUNT)) + "\n"


def stored(peers: list[Peer]) -> tuple[Watched, list[str]]:
    """Run a job until its first map has finished, with all peers taking part.

    Return the job and the names of the blobs that its tasks stored.
    """
    job = submit(peers[0], peers, SCRIPT)
    until(lambda: job.gate.seen(*(peer.id for peer in peers)), "all peers take part")
    job.gate.open(1)
    until(lambda: "\n" in job.stdout(), "the first stage is over")
    return job, job.stdout().split()


def files(peers: list[Peer], blob: str) -> list[Path]:
    """Return the files that hold a blob on these peers."""
    return [path for peer in peers if (path := peer.home / "blobs" / blob[:2] / blob[2:]).exists()]


@pytest.mark.parametrize("leads", [False, True], ids=["helper", "leader"])
@pytest.mark.clocks("failures")
def test_what_a_task_stored_outlives_its_peer(grid: Grid, leads: bool) -> None:
    peers = grow(grid, 3)
    job, blobs = stored(peers)
    until(lambda: all(len(files(peers, blob)) > 1 for blob in blobs), "all has a second copy")
    leader = job.leader()
    until(lambda: not leader.show(job.id).get("uncopied_bytes"), "the outer objects have one too")
    become_idle(peers)
    job.kill(leader if leads else next(peer for peer in peers if peer is not leader))
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (0, " ".join(blobs) + "\n" + OUT), (done, job.logs())
    assert not job.wasted()


def test_what_a_task_stored_is_made_again_when_all_copies_are_lost(grid: Grid) -> None:
    peers = grow(grid, 2)
    job, blobs = stored(peers)
    # Wait for the copy first. Otherwise it could appear after we have removed the blob's files.
    until(lambda: len(files(peers, blobs[3])) > 1, "there is a second copy")
    for path in files(peers, blobs[3]):
        path.unlink()
    job.lose()
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (0, " ".join(blobs) + "\n" + OUT), (done, job.logs())
    assert "3" in job.wasted()


@pytest.mark.clocks("failures")
def test_what_the_script_stored_is_there_again_with_its_next_leader(grid: Grid) -> None:
    peers = grow(grid, 3)
    job = submit(peers[0], peers, DRIVER_STORES)
    until(
        lambda: job.gate.seen(*(peer.id for peer in peers)),
        "all peers take part, and hold tasks that they have not begun",
    )
    job.kill(job.leader())
    job.gate.open()
    done = job.witnesses[0]("result", job.id)
    assert (done.status, done.out) == (
        0,
        " ".join(str((i, 1_500_000)) for i in range(12)) + "\n",
    ), (done, job.logs())


@pytest.mark.clocks("failures")
def test_connected_process_reads_what_was_stored_on_a_peer_that_died(
    grid: Grid, tmp_path: Path
) -> None:
    peers, gate = grow(grid, 3), Gate(tmp_path / "gate")
    process = peers[0]._command(
        [sys.executable, peers[0].script(NO_PACKAGES + CONNECTED)], **gate.environment
    )
    until(lambda: gate.seen(*(peer.id for peer in peers)), "all peers take part")
    gate.open(1)
    blobs = process.lines_until("stdout", "\n").split()
    until(
        lambda: all(len(files(peers, blob)) > 1 for blob in blobs if not files(peers[:1], blob)),
        "all has a second copy",
    )
    peers[1].kill()
    gate.open()
    assert process.finish().out == OUT
