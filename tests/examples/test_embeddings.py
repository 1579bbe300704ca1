"""Tests `examples/embeddings.py` with the real model, which is downloaded from Hugging Face."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.examples.harness import INSTALL_S, ThreePeers
from tests.program import ROOT

pytestmark = [pytest.mark.clocks("failures"), pytest.mark.full, pytest.mark.timeout(3 * INSTALL_S)]

WEIGHTS_BYTES_MIN = 80 << 20


def test_weights_are_downloaded_once_for_two_jobs(three_peers: ThreePeers, tmp_path: Path) -> None:
    peers = three_peers.whole()
    shutil.copy(ROOT / "examples" / "embeddings.py", peers[0].folder)

    def answer(question: str) -> str:
        done = peers[0](
            "submit", "embeddings.py", question, within_s=INSTALL_S, HF_HUB_CACHE=str(tmp_path)
        )
        assert done.status == 0, done.err
        return done.out.partition(question)[2]

    def copies() -> dict[Path, int]:
        """Return the time at which each copy of the weights was written."""
        folders = tmp_path, *(peer.home / "blobs" for peer in peers)
        found = {path: path.lstat() for folder in folders for path in folder.rglob("*")}
        return {
            path: status.st_mtime_ns
            for path, status in found.items()
            if status.st_size > WEIGHTS_BYTES_MIN
        }

    assert "Lambda expressions" in answer("Can a function be anonymous?")
    first = copies()
    assert len(first) == 1 + len(peers)
    assert "never explicitly destroyed" in answer("When is unused memory freed?")
    assert copies() == first
