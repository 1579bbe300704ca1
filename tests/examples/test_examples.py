"""Tests that each example produces the same output and files in three ways of running it.

The ways are plain Python (with the built-in `map` for `grid.map`), a grid on this machine alone,
and a grid of two peers.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from cli.commands.run import python_for
from tests.e2e.grids import Grid, Peer
from tests.examples.harness import extra_options, share_environments, source
from tests.program import PROGRAM, ROOT, Program

pytestmark = pytest.mark.slow

EXAMPLES = (
    "thumbnails",
    "sweep",
    "weblogs",
    "external",
    "gridsearch",
    "simulation",
    "checkpoints",
    "project/main",
)
PLAIN = "import builtins\nmap = builtins.map\n"
"""The source of a substitute `grid` module, for the run in plain Python."""
RUN_S = 600.0
"""The timeout for a run. It is long because the first run that needs scikit-learn installs 100
MB.
"""


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """One of two peers of one slot each."""
    with Grid(tmp_path_factory.mktemp("grid")) as grid:
        first = grid.found()
        for member in (first, grid.join(first)):
            share_environments(member)
        yield first


@pytest.mark.timeout(4 * RUN_S)
@pytest.mark.parametrize("example", EXAMPLES)
def test_example_means_the_same_everywhere(peer: Peer, tmp_path: Path, example: str) -> None:
    script = f"{example}.py"
    options = extra_options(script)

    def run(name: str, *command: str) -> tuple[str, dict[str, bytes]]:
        folder = tmp_path / name
        shutil.copytree(ROOT / "examples", folder, ignore=shutil.ignore_patterns("__pycache__"))
        (folder / script).write_text(source(script))
        with closing(Program(command, peer.environment(), folder)) as program:
            try:
                assert program.wait(RUN_S) == 0, program.read("stderr")
            finally:
                program.kill()
            return program.read("stdout"), left(folder)

    shim = tmp_path / "shim"
    shim.mkdir()
    (shim / "grid.py").write_text(PLAIN)
    python = python_for(ROOT / "examples" / script, options[1:])  # It has the example's packages.
    # `Program` would start another template process if it were given this PYTHONPATH itself.
    plain = run("plain", "env", f"PYTHONPATH={shim}", python, script)
    assert plain[0]
    assert run("python", *PROGRAM, "run", *options, script) == plain
    assert run("submit", *PROGRAM, "submit", *options, script) == plain


def left(folder: Path) -> dict[str, bytes]:
    """All files below the folder."""
    found = (path for path in sorted(folder.rglob("*")) if path.is_file() and path.suffix != ".pyc")
    return {str(path.relative_to(folder)): path.read_bytes() for path in found}
