"""Helpers for tests in which several peers share a project's folder."""

import subprocess
from pathlib import Path

import pytest

from tests.e2e.grids import Grid, Peer, until

SPLIT = """#!/bin/bash
#SBATCH --job-name=split --output=/dev/null
set -e
until [ -e "$GATE" ]; do sleep 0.05; done
mkdir -p parts counts
split -n l/4 -d -a 1 words.txt parts/
ln -sf parts/0 first
"""
COUNT = """#!/bin/bash
#SBATCH --job-name=count --array=0-3 --output=/dev/null
set -e
sort parts/$SLURM_ARRAY_TASK_ID | uniq -c > counts/$SLURM_ARRAY_TASK_ID
"""
MERGE = """#!/bin/bash
#SBATCH --job-name=merge --output=/dev/null --dependency=afterok:{count}
set -e
cat counts/* first | sort > merged.txt
"""


def lab(grid: Grid, peers: int) -> list[Peer]:
    """Start peers that all see each other, and whose commands run in one folder."""
    found = [grid.found()]
    found += [grid.join(found[0]) for _ in range(peers - 1)]
    for peer in found:
        peer.folder = found[0].folder
        until(lambda peer=peer: len(peer.status()["peers"]) == peers, "the peers see each other")
    return found


def with_own_folder(grid: Grid, through: Peer) -> Peer:
    """Start a peer that has another folder at the path of `through`'s working folder."""
    other = grid.root / "same-name"
    other.mkdir()
    mount = f'mount --bind {other} {through.folder} && exec "$@"'
    wrapper = ["unshare", "--mount", "sh", "-c", mount, "sh"]
    if subprocess.run([*wrapper, "true"], capture_output=True, check=False).returncode:
        pytest.skip("a second folder with the same path needs a mount namespace")
    peer = grid.home("stranger")
    peer.wrapper = wrapper
    return peer.start(through.invite)


def queue(peer: Peer, *words: str) -> str:
    """Submit a job with -d, and return its id."""
    done = peer("submit", "-d", *words)
    assert done.status == 0, done.err
    return done.out.strip()


def dormant(peer: Peer) -> set[str]:
    """Return the ids of the jobs whose replicas on this peer are dormant."""
    return {path.parent.name for path in peer.home.glob("jobs/*/dormant")}


def write_pipeline(folder: Path) -> None:
    """Write the input and the first two steps, beside files that an earlier run has left."""
    (folder / "parts").mkdir(parents=True)
    (folder / "words.txt").write_text("".join(f"word{n * n % 37}\n" for n in range(400)))
    (folder / "parts/1").write_text("stale\n")
    (folder / "split.sh").write_text(SPLIT)
    (folder / "count.sh").write_text(COUNT)


def serial_results(folder: Path) -> dict[str, bytes]:
    """Run the pipeline in a new folder without the grid, and return its results."""
    write_pipeline(folder)
    steps = f"""
        GATE=/ bash split.sh
        for n in 0 1 2 3; do SLURM_ARRAY_TASK_ID=$n bash count.sh; done
        {MERGE}
    """
    subprocess.run(["bash", "-ec", steps], cwd=folder, check=True)
    return results(folder)


def results(folder: Path) -> dict[str, bytes]:
    """Return the contents of all files in the folder, except for its scripts."""
    files = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {str(p.relative_to(folder)): p.read_bytes() for p in files if p.suffix != ".sh"}
