"""Fixtures that provide real grids for the end-to-end tests.

The grids `one` and `three` are shared, so a test must leave them as it found them. Each test module
gets its own, except among the smoke tests (see `_lifetime`).
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import pytest

from tests import PATIENCE_S
from tests.e2e import grids
from tests.e2e.cables import Cables
from tests.e2e.cases import outcome  # noqa: F401 - the fixture `done`
from tests.e2e.grids import Done, Grid, Peer, Run, until
from tests.tiers import is_default_run


@pytest.fixture
def grid(tmp_path: Path) -> Iterator[Grid]:
    """An empty grid for one test."""
    with Grid(tmp_path) as made:
        yield made


@pytest.fixture
def cables() -> Iterator[Cables]:
    """A network for three peers."""
    if os.geteuid() != 0 or shutil.which("ip") is None:
        pytest.skip("network namespaces need root and the program ip")
    made = Cables(3)
    try:
        made.lay()
        yield made
    except subprocess.CalledProcessError as error:
        pytest.skip(f"no network namespaces here: {error.stderr.strip()}")
    finally:
        made.remove()


def _lifetime(fixture_name: str, config: pytest.Config) -> Literal["session", "module"]:
    """Return the scope of the shared grids.

    Chance decides which modules run in the same test process, so a grid that outlived its module
    could fail another module by chance. In a long run, it would also use more processor time while
    idle than a new grid needs to start. Only the smoke tests, which are a test or two from each of
    many modules, keep their grids, so that the README's command stays quick.
    """
    is_short = is_default_run(config) or config.option.markexpr == "smoke"
    return "session" if is_short else "module"


@pytest.fixture(scope=_lifetime)
def _one(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    with Grid(tmp_path_factory.mktemp("one"), shared=True) as grid:
        peer = grid.found()
        yield peer
        assert peer.running, peer.log.read_text()
        assert "Traceback" not in peer.log.read_text(), peer.log.read_text()
        assert "this peer failed on" not in peer.log.read_text(), peer.log.read_text()


@pytest.fixture(scope=_lifetime)
def _three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    with Grid(tmp_path_factory.mktemp("three"), shared=True) as grid:
        first = grid.found()
        peers = [first, grid.join(first), grid.join(first)]
        for peer in peers:
            until(lambda peer=peer: len(peer.status()["peers"]) == 3, "three peers see each other")  # type: ignore[misc]
        yield peers
        for peer in peers:
            assert peer.running, peer.log.read_text()
        assert not [log for peer in peers if "this peer failed on" in (log := peer.log.read_text())]
        assert not any("Traceback" in peer.log.read_text() for peer in peers), "\n".join(
            p.log.read_text() for p in peers
        )


def _with_module_folder(peer: Peer, request: pytest.FixtureRequest) -> Peer:
    """Make the peer's commands run in a folder that belongs to the requesting test module.

    A file that one module has left could otherwise shadow an import in another module's script.
    """
    peer.folder = peer.home.with_name(f"{peer.home.name}-{request.module.__name__}")
    peer.folder.mkdir(exist_ok=True)
    return peer


@pytest.fixture(scope="module")
def one(_one: Peer, request: pytest.FixtureRequest) -> Peer:
    """A shared grid of one peer with one slot, for behaviour that doesn't depend on where a task
    runs. It costs half as much as `three`.
    """
    return _with_module_folder(_one, request)


@pytest.fixture(scope="module")
def three(_three: list[Peer], request: pytest.FixtureRequest) -> list[Peer]:
    """A shared grid of three peers that all see each other, with one slot each.

    The first peer founded the grid, and the other two joined by invite.
    """
    return [_with_module_folder(peer, request) for peer in _three]


@pytest.fixture(params=["python", "submit"])
def run(request: pytest.FixtureRequest, three: list[Peer]) -> Run:
    """A function that runs a script, with one slot on each machine.

    Each test runs twice, once with `python job.py` and once with `grid submit job.py`.
    """
    peer = three[0]
    if request.param == "submit":
        return peer.job

    def python(text: str) -> Done:
        done = subprocess.run(
            [sys.executable, peer.script(text)],
            capture_output=True,
            text=True,
            errors="surrogateescape",
            timeout=PATIENCE_S,
            check=False,
            env=peer.environment(GRID_SLOTS=str(grids.default_slots)),
            cwd=peer.folder,
        )
        return Done(done.returncode, done.stdout, done.stderr)

    return python
