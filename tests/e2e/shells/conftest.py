from collections.abc import Iterator

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid
from tests.e2e.shells.desks import Desk, desk_in


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shell would get all packages of the tests' own environment, if that is activated."""
    monkeypatch.setenv("VIRTUAL_ENV", "")


@pytest.fixture(scope="module", params=["sandbox", "no-sandbox"])
def _desk(request: pytest.FixtureRequest, tmp_path_factory) -> Iterator[Desk]:
    has_sandbox = request.param == "sandbox"
    if has_sandbox and probe().why:
        pytest.skip(f"no sandbox here: {probe().why}")
    with Grid(tmp_path_factory.mktemp("desk"), shared=True) as grid:
        yield desk_in(grid, has_sandbox=has_sandbox, slots=4 if has_sandbox else 64)
        for peer in grid.peers:
            assert "Traceback" not in peer.log.read_text(), peer.log.read_text()


@pytest.fixture
def desk(_desk: Desk, tmp_path) -> Desk:
    """A shared laptop with an empty folder, and a workstation with a sandbox or with 64 slots."""
    _desk.laptop.folder = tmp_path
    return _desk
