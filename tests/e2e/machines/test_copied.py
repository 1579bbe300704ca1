"""Tests two machines that have the same identity, because one's disk was copied from the other."""

from __future__ import annotations

import shutil
import signal
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival.jobs import PART, ask, grow, printed, steady, submit

pytestmark = pytest.mark.slow

COUNT = 2 * PART


def copied(peer: Peer) -> set[str]:
    """The machines that this peer says have a copy."""
    return {row["id"] for row in peer.status()["peers"] if row.get("copy")}


def test_copy_of_a_machine_leaves_its_jobs_alone_and_becomes_another(
    grid: Grid, tmp_path: Path
) -> None:
    peers = grow(grid, 3)
    first, original, third = peers
    job = submit(original, peers, steady(COUNT, task_s=0))
    job.goes_on()
    copy = grid.home("copy")
    # The original is paused, because a file that it renames during the copy would be an error.
    assert original.process is not None
    original.process.send_signal(signal.SIGSTOP)
    ignored = shutil.ignore_patterns("*.sock", "control*", ".*-*")
    shutil.copytree(original.home, copy.home, symlinks=True, ignore=ignored)
    original.process.send_signal(signal.SIGCONT)
    command = copy.begin("join", "--listen", "127.0.0.1:0", "--slots", "1", "--name", "copy")
    assert command.wait(PATIENCE_S) == 3
    assert "grid join --new-identity" in command.read("stderr")
    assert "grid join --new-identity" in copy("status").err
    # The copy stops at the first refusal, so only one of the other machines may have met it.
    until(lambda: original.id in copied(original), "the original tells of the copy")
    witnesses = until(
        lambda: [peer for peer in (first, third) if original.id in copied(peer)],
        "the machine that refused the copy tells of it",
    )
    for peer in (original, *witnesses):
        assert any("a copy of peer1" in news["text"] for news in peer.status()["news"])
    assert job.leader() is original
    copy.start("--new-identity")
    assert copy.id != original.id
    until(
        lambda: len([row for row in ask(first, "status")["peers"] if row["state"] == "alive"]) == 4,
        "it is a member",
    )
    job.ends(printed(COUNT), COUNT)
