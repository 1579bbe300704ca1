"""Provides peers that share no folder, so that tasks which open files can be reused."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Done, Grid, Peer


def unshared(grid: Grid, *words: str) -> Peer:
    """Start a peer without the folder that the tests' other peers share."""
    if why := probe().why:
        pytest.skip(f"tasks that open files are reused only if they ran in a sandbox: {why}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GRID_SHARE", "")
        return grid.home().start(*words)


@pytest.fixture(scope="session")
def closed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """A grid of one peer that shares no folder."""
    with Grid(tmp_path_factory.mktemp("closed"), shared=True) as grid:
        yield unshared(grid, "--allow-network")


@pytest.fixture
def peer(closed: Peer, tmp_path: Path) -> Peer:
    """The peer `closed`, with an empty working folder."""
    closed.folder = tmp_path
    return closed


def summary(done: Done) -> str:
    """Return the job's line about reuse, without the earlier job's id."""
    (line,) = re.findall(r"^grid: reused (.*)$", done.err, re.MULTILINE) or [done.err]
    return re.sub(r" results? from job \w{8}", "", line)


def job_of(done: Done) -> str:
    """Return the id of the job that `grid submit` has run."""
    return str(re.findall(r"^job (\w{64})$", done.err, re.MULTILINE)[0])
