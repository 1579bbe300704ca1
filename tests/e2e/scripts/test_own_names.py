"""Runs `grid` and jobs beside modules of the user's that are named like peergrid's own packages."""

from __future__ import annotations

import sys
import sysconfig
from pathlib import Path

import pytest

from tests.e2e.grids import Done, Peer, runs
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow


GRID = str(Path(sysconfig.get_path("scripts")) / "grid")
SCRIPT = """\
import grid
import {cli} as first
def task(_):
    import {dht} as second
    return first.NAME, second.NAME
print(*grid.submit(task, 0).result())
"""


@pytest.fixture
def peer(one: Peer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Peer:
    """The shared peer, with an empty working folder."""
    monkeypatch.setattr(one, "folder", tmp_path / "desk")
    one.folder.mkdir()
    return one


def run(peer: Peer, *command: str, path: str = "") -> Done:
    """Run an installed program with only `path` in PYTHONPATH."""
    return peer._command(command, PYTHONPATH=path, GRID_SLOTS="1").finish()


@pytest.mark.parametrize("program", [[GRID], [sys.executable, "-P", "-m", "cli"]])
def test_command_starts_whatever_the_path_holds(peer: Peer, program: list[str]) -> None:
    for name in ("cli", "dht/__init__", "grid", "json", "typer", "trio", "msgspec"):
        write(peer.folder, f"src/{name}.py", "raise SystemExit('a module of the user ran')\n")
    runs(run(peer, *program, "--version", path="src"), peer("--version").out)
    assert "submit" in run(peer, *program, "--help", path="src").out
    assert run(peer, *program, "status", "--json", path="src").status == 0


@pytest.mark.parametrize(
    ("folder", "cli", "dht"),
    [("", "cli.tools", "dht.table"), ("src", "cli", "dht"), ("src", "cli.tools", "dht.table")],
    ids=["folders without __init__.py", "modules on PYTHONPATH", "folders on PYTHONPATH"],
)
def test_job_imports_the_users_modules(peer: Peer, folder: str, cli: str, dht: str) -> None:
    for module in (cli, dht):
        write(peer.folder / folder, module.replace(".", "/") + ".py", f"NAME = {module!r}\n")
    write(peer.folder, "job.py", SCRIPT.format(cli=cli, dht=dht))
    for program in (
        [sys.executable],
        [GRID, "run"],
        [GRID, "submit"],
        [GRID, "submit", "--local", "2"],
    ):
        runs(run(peer, *program, "job.py", path=folder), f"{cli} {dht}\n")
