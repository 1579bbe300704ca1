"""Builds earlier releases from this repository's history, and runs them."""

from __future__ import annotations

import functools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from uv import find_uv_bin

from tests import PATIENCE_S
from tests.e2e.grids import Command, Grid, Peer
from tests.program import MAIN, PROGRAM, ROOT, shell

EARLY_0_1_0 = "early-0.1.0"
"""Its homes have format 1."""
V0_1_0 = "0.1.0"
"""It has `grid://`, SQL and checkpoints in scripts."""
V0_8_0 = "0.8.0"
"""It has actors, checkpoints in tasks, `--reuse` and traces."""
V0_9_0 = "0.9.0"
"""It has volumes, large files, Slurm scripts and conda packages."""
V0_10_0 = "0.10.0"
"""It has steps that wait for other jobs, jobs in place and pools."""
V0_11_0 = "0.11.0"
"""It has a queue with dormant jobs, and `grid retry`."""
V0_12_0 = "0.12.0"
"""It has queued scripts and `--as-is`."""
V0_13_0 = "0.13.0"
"""It has resumable jobs."""
V0_14_0 = "0.14.0"
"""It has shells."""
V0_15_0 = "0.15.0"
"""It has a record of transfers, and downloads add appended rows and repeat removals."""

_PAGE = Path(ROOT, "docs/reference/releases.md").read_text()
COMMITS = {
    name.replace("The early ", "early-"): commit
    for name, commit in re.findall(r"(?m)^\| (.+) \| ([0-9a-f]{7,40}) \|$", _PAGE)
}
"""Maps each version to its commit. The manual's table of releases is the only list of these."""
PREVIOUS = [*COMMITS][-1]
"""The only earlier release whose peers share a grid with today's code."""
ENV = shutil.which("env") or "env"
"""The full path of `env`, because a test may give a command another PATH."""


def is_at_least(version: str, first: str) -> bool:
    """Return whether `version` is the release `first` or a later one."""
    versions = list(COMMITS)
    return versions.index(version) >= versions.index(first)


def in_history(version: str) -> bool:
    """Return whether git has this release. A shallow clone or a source archive does not."""
    commit = COMMITS[version]
    try:
        found = subprocess.run(
            ["git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True
        )
    except FileNotFoundError:
        return False
    return found.returncode == 0


def python_of(version: str, folder: Path) -> Path:
    """Return a Python that has this release installed, with the packages of the release's uv.lock.

    The release is built in `folder`. To save that time, set a variable such as `RELEASE_0_12_0` or
    `RELEASE_early_0_1_0` to a virtual environment in which it is installed already.
    """
    if installed := os.environ.get(re.sub(r"\W", "_", f"RELEASE_{version}")):
        return Path(installed, "bin", "python").absolute()
    source = folder / version
    source.mkdir(parents=True)
    archive = subprocess.run(
        ["git", "-C", ROOT, "archive", COMMITS[version]], stdout=subprocess.PIPE, check=True
    ).stdout
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    uv, python = find_uv_bin(), source / ".venv" / "bin" / "python"
    # Unlike `uv sync`, an exported list is installed from the index that this machine is set up
    # for.
    for words in (
        [
            "export",
            "--frozen",
            "--no-dev",
            "--no-hashes",
            "--no-emit-project",
            "--output-file",
            "locked.txt",
        ],
        ["venv", "--python", sys.executable, ".venv"],
        ["pip", "install", "--python", str(python), "--requirement", "locked.txt", "."],
    ):
        subprocess.run([uv, "--quiet", *words], cwd=source, stdout=subprocess.DEVNULL, check=True)
    return python


@functools.cache
def probe(name: str, python: Path | None = None, stdin: str = "") -> Any:
    """Run a script of `probes/` with a release's Python (None: today's code) and return its
    JSON.
    """
    environment = shell() if python is None else shell(path="")
    with tempfile.TemporaryDirectory() as folder:
        script = shutil.copy(
            Path(__file__).with_name("probes") / f"{name}.py", Path(folder, "probe.py")
        )
        environment |= {"GRID_HOME": f"{folder}/home", "GRID_SLOTS": "1"}
        done = subprocess.run(
            [python or sys.executable, script],
            cwd=folder,
            env=environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=PATIENCE_S,
        )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


class Machine(Peer):
    """A peer and its commands, run by the release whose Python is `python` (None: today's code)."""

    def __init__(self, grid: Grid, name: str, python: Path | None) -> None:
        super().__init__(grid, grid.root / name)
        self.python = python

    @property
    def known_leader(self) -> tuple[str, ...]:
        return super().known_leader if self.python is None else ()

    def _command(
        self, command: Sequence[str], stdin: str = "", log: Path | None = None, **environment: str
    ) -> Command:
        if self.python is not None:
            first = command.index(PROGRAM[0])
            wrapper, words = command[:first], command[first + len(PROGRAM) :]
            program = [ENV, "-u", "PYTHONPATH", str(self.python), "-P", "-c", MAIN]
            command = [*wrapper, *program, *words]
        return super()._command(command, stdin, log, **environment)
