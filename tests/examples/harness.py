"""Runs an example on three peers, and kills the one that leads it while it is surely not over.

    def test_digits(three_peers):
        run = three_peers.survives("digits.py", before="for epoch in")
        assert "accuracy" in run.out

The copy that is submitted has one more line, a gate, which opens after the death.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import platformdirs

from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival import jobs
from tests.program import ROOT

INSTALL_S = 600.0
"""The first to need scikit-learn fetches and unpacks a hundred megabytes."""


def share_environments(peer: Peer) -> None:
    """Let a peer that has had no job use the environments of `grid run`: each is then built once
    for all tests.
    """
    shared = Path(platformdirs.user_cache_dir("peergrid")) / "environments"
    shared.mkdir(parents=True, exist_ok=True)
    (peer.home / "envs").rmdir()
    (peer.home / "envs").symlink_to(shared)


@dataclass(frozen=True)
class Survived:
    """A job that ended well. `folder` has the files that it left."""

    out: str
    err: str
    folder: Path
    job: jobs.Watched


class ThreePeers:
    """Three peers of one slot. Who was killed comes back for the next job."""

    def __init__(self, grid: Grid) -> None:
        grid.options = ["--allow-network"]
        self.peers = jobs.grow(grid, 3)
        for peer in self.peers:
            share_environments(peer)
        jobs.can_come_back(self.peers)

    def whole(self) -> list[Peer]:
        """All three, running."""
        jobs.revive(self.peers)
        return self.peers

    def survives(
        self,
        example: str,
        *options: str,
        arguments: Sequence[str] = (),
        before: str = "",
        when: str = "True",
    ) -> Survived:
        """Run a file of examples/. Its leader dies at the line that begins with `before`, or else
        after the last one.

        when: an expression of the script, for a line in a loop.
        """
        shutil.copytree(
            ROOT / "examples",
            self.peers[0].folder,
            dirs_exist_ok=True,
            ignore=shutil.ignore_patterns("__pycache__"),
        )
        lines = [*(ROOT / "examples" / example).read_text().splitlines(), ""]
        (at,) = (
            [at for at, line in enumerate(lines) if line.lstrip().startswith(before)]
            if before
            else [len(lines) - 1]
        )
        indent = lines[at].removesuffix(lines[at].lstrip())
        lines.insert(at, f"{indent}if {when}: import gated; gated.gate()")
        self.peers[0].script(GATE, "gated.py")
        return self.script_survives("\n".join(lines), *options, file=example, arguments=arguments)

    def script_survives(
        self, text: str, *options: str, file: str = "job.py", arguments: Sequence[str] = ()
    ) -> Survived:
        """Run a script. Its leader dies when it, or one of its tasks, has called `gate()`."""
        peers = self.whole()
        job = jobs.submit(peers[0], peers, text, *options, file=file, arguments=arguments)
        until(
            lambda: any(job.gate.seen(peer.id) for peer in peers) or job.over,
            "the job is at its gate",
            INSTALL_S,
        )
        assert not job.over, job.output()
        job.kill(job.leader())
        job.gate.open()
        return self.result(job)

    def result(self, job: jobs.Watched) -> Survived:
        """Wait until a job has ended well."""
        witness = job.witnesses[0]
        folder = Path(tempfile.mkdtemp(dir=witness.folder.parent))
        waited = witness("wait", job.id, within_s=INSTALL_S)
        assert waited.status == 0, (waited.err, *job.output())
        done = witness("result", job.id, "-o", str(folder))
        assert done.status == 0, done.err
        return Survived(done.out, job.output()[1], folder, job)
