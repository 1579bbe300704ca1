"""Runs an example on three peers, and kills the job's leader before the job can finish.

    def test_digits(three_peers):
        run = three_peers.survives("digits.py", before="for epoch in")
        assert "accuracy" in run.out

The submitted copy of the example has an extra line, called a gate. The script blocks at that line
until the leader has been killed.
"""

from __future__ import annotations

import shutil
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

import platformdirs

from tests.e2e.gates import GATE
from tests.e2e.grids import Grid, Peer, until
from tests.e2e.survival import jobs
from tests.program import ROOT

INSTALL_S = 600.0
"""The timeout for a job. It is long because the first job that needs scikit-learn installs 100
MB.
"""
EXTRA_PACKAGES = {
    "digits.py": "optuna",
    "gridsearch.py": "optuna",
    "parameter_server.py": "optuna",
    "terasort.py": "matplotlib",
    "thumbnails.py": "matplotlib",
}
"""A package that the example doesn't use, but with which it has the same packages as another
example. Building an environment takes longer than running an example, so the two then share one.
"""
SMALLER = {
    "digits.py": ("MOMENTUM = 6,", "MOMENTUM = 3,"),
    "gridsearch.py": ("load_digits(return_X_y=True)", "load_digits(n_class=3, return_X_y=True)"),
    "landslides.py": ("BATCHES, BLOCKS = 2, 200", "BATCHES, BLOCKS = 1, 100"),
    "sweep.py": ("KEPT = 1000, 100", "KEPT = 1000, 10"),
}
"""The edit that gives an example less work. Its way through the grid stays the same."""
ONE_THREAD = ("--env", "OMP_NUM_THREADS=1")
"""The options that keep a job's numerical libraries to one thread. Each peer assumes that it has
the machine to itself, and OpenBLAS's idle threads keep spinning for a while.
"""
END_POLL_S = 5.0
"""The pause between two checks that a job has not ended too early. A check asks every peer."""


def source(example: str, folder: Path = ROOT / "examples") -> str:
    """Return the text of a file of examples/, with its edit from `SMALLER`."""
    text = (folder / example).read_text()
    if example not in SMALLER:
        return text
    before, after = SMALLER[example]
    assert text.count(before) == 1, f"{example} must contain {before!r} once"
    return text.replace(before, after)


def extra_options(example: str) -> list[str]:
    """Return the options with which a file of examples/ runs in a shared environment."""
    return ["--with", EXTRA_PACKAGES[example]] if example in EXTRA_PACKAGES else []


def share_environments(peer: Peer) -> None:
    """Make a new peer use the package environments of `grid run`, so that each is built only
    once.
    """
    shared = Path(platformdirs.user_cache_dir("peergrid")) / "environments"
    shared.mkdir(parents=True, exist_ok=True)
    (peer.home / "envs").rmdir()
    (peer.home / "envs").symlink_to(shared)


def sharing_peers(grid: Grid, count: int) -> list[Peer]:
    """Start peers of one slot each, which share their environments and allow network access."""
    grid.options = ["--allow-network"]
    peers = jobs.grow(grid, count)
    for peer in peers:
        share_environments(peer)
    return peers


def reaches(job: jobs.Watched, look: Callable[[], object], what: str) -> None:
    """Wait until `look` returns a true value. Fail with the job's output if the job ends."""
    checked_s = time.monotonic()

    def has_reached() -> bool:
        nonlocal checked_s
        found = bool(look())
        if found or time.monotonic() > checked_s + END_POLL_S:
            assert not job.over, (what, *job.output())
            checked_s = time.monotonic()
        return found

    until(has_reached, what, INSTALL_S)


def reaches_gate(job: jobs.Watched) -> None:
    """Wait until the job's script or one of its tasks has called `gate()`."""
    reaches(job, lambda: any(job.gate.seen(peer.id) for peer in job.peers), "it is at its gate")


@dataclass(frozen=True)
class Survived:
    """A job that succeeded. `folder` holds its output files."""

    out: str
    err: str
    folder: Path
    job: jobs.Watched


class ThreePeers:
    """Three peers that each run one task at a time. A killed peer is restarted for the next job."""

    def __init__(self, grid: Grid) -> None:
        self.peers = sharing_peers(grid, 3)
        jobs.can_come_back(self.peers)

    def whole(self) -> list[Peer]:
        """Restart any killed peer, and return all three."""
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
        """Run a file of examples/, and kill its leader at the line that begins with `before`.

        Without `before`, the leader is killed after the last line. If the line is in a loop, `when`
        can give a condition, in the script's variables, that selects the iteration.
        """
        shutil.copytree(
            ROOT / "examples",
            self.peers[0].folder,
            dirs_exist_ok=True,
            ignore=shutil.ignore_patterns("__pycache__"),
        )
        lines = [*source(example).splitlines(), ""]
        (at,) = (
            [at for at, line in enumerate(lines) if line.lstrip().startswith(before)]
            if before
            else [len(lines) - 1]
        )
        indent = lines[at].removesuffix(lines[at].lstrip())
        lines.insert(at, f"{indent}if {when}: import gated; gated.gate()")
        self.peers[0].script(GATE, "gated.py")
        options += (*extra_options(example),)
        return self.script_survives("\n".join(lines), *options, file=example, arguments=arguments)

    def script_survives(
        self, text: str, *options: str, file: str = "job.py", arguments: Sequence[str] = ()
    ) -> Survived:
        """Run a script, and kill its leader once the script or one of its tasks calls `gate()`."""
        peers = self.whole()
        options += ONE_THREAD
        job = jobs.submit(peers[0], peers, text, *options, file=file, arguments=arguments)
        reaches_gate(job)
        job.kill(job.leader())
        job.gate.open()
        return self.result(job)

    def result(self, job: jobs.Watched) -> Survived:
        """Wait for a job to succeed, and download its output."""
        witness = job.witnesses[0]
        folder = Path(tempfile.mkdtemp(dir=witness.folder.parent))
        waited = witness("wait", job.id, within_s=INSTALL_S)
        assert waited.status == 0, (waited.err, *job.output())
        done = witness("result", job.id, "-o", str(folder))
        assert done.status == 0, done.err
        return Survived(done.out, job.output()[1], folder, job)
