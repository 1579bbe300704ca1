"""Earlier releases, built from this repository's history into environments of their own."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from uv import find_uv_bin

ROOT = Path(__file__).resolve().parents[2]
FIRST = "19180a6"
"""The first release. Its homes must open, but it need not talk to later peers."""
SECOND = "871222d"
"""The oldest release that must work in one grid with today's code."""


def in_history(commit: str) -> bool:
    """Return whether git has this commit. A shallow clone or a source archive does not."""
    try:
        found = subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True)
    except FileNotFoundError:
        return False
    return found.returncode == 0


def python_of(commit: str, folder: Path) -> Path:
    """Return a Python that has this release installed, with the packages of the release's uv.lock.

    The release is built in `folder`. To save that time, set the variable `RELEASE_<commit>` to a
    virtual environment in which it is installed already.
    """
    if installed := os.environ.get(f"RELEASE_{commit}"):
        return Path(installed, "bin", "python").absolute()
    source = folder / commit
    source.mkdir(parents=True)
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit], stdout=subprocess.PIPE, check=True).stdout
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    uv, python = find_uv_bin(), source / ".venv" / "bin" / "python"
    # Unlike `uv sync`, an exported list is installed from the index that this machine is set up for.
    for words in (
        ["export", "--frozen", "--no-dev", "--no-hashes", "--no-emit-project", "--output-file", "locked.txt"],
        ["venv", "--python", sys.executable, ".venv"],
        ["pip", "install", "--python", str(python), "--requirement", "locked.txt", "."],
    ):
        subprocess.run([uv, "--quiet", *words], cwd=source, stdout=subprocess.DEVNULL, check=True)
    return python
