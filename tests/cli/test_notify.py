"""The cases in which `grid submit --notify` refuses before anything is sent."""

from __future__ import annotations

import pytest

from tests.cli.conftest import Grid, error_line

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("command", ["", " ", "echo 'done", "if true"])
def test_command_that_the_shell_cannot_run(grid: Grid, command: str) -> None:
    done = grid("submit", "--notify", command, grid.script("print(1)"))
    assert done.returncode == 2
    assert "the command of --notify can't be run" in error_line(done)
