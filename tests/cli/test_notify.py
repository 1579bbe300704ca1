"""The cases in which `grid submit --notify` refuses before anything is sent."""

from __future__ import annotations

import pytest
import trio

import grid as package
from tests.cli.conftest import Grid, error_line
from tests.cli.test_older_peer import METHODS_OF_0_1_0, start  # noqa: F401 - the fixture

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("command", ["", " ", "echo 'done", "if true"])
def test_command_that_the_shell_cannot_run(grid: Grid, command: str) -> None:
    done = grid("submit", "--notify", command, grid.script("print(1)"))
    assert done.returncode == 2
    assert "the command of --notify can't be run" in error_line(done)


async def test_peer_that_would_never_run_the_command(start, grid: Grid) -> None:  # noqa: F811
    served = await start(METHODS_OF_0_1_0, package.__version__)
    done = await trio.to_thread.run_sync(grid, "submit", "--notify", "true", grid.script("1"))
    assert (done.returncode, served) == (125, [])
    assert "Restart the peer" in error_line(done)
