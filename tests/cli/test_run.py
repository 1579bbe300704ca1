"""Tests `grid run`, which runs a script like `python job.py`, but with its declared packages."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cli.conftest import ROOT, Grid
from tests.worker.test_environment import make_wheel

pytestmark = pytest.mark.slow

SCRIPT = """
# /// script
# dependencies = ["tinypackage"]
# ///
import sys
import grid
import tinypackage

def answer(x):
    return tinypackage.ANSWER + x

print(list(grid.map(answer, range(2))), __name__, sys.argv)
sys.exit(3)
"""


def test_declared_packages_are_there_and_the_exit_status_is_the_scripts(
    grid: Grid, tmp_path: Path
) -> None:
    make_wheel(tmp_path, "tinypackage", "ANSWER = 42\n")
    (grid.folder / "job.py").write_text(SCRIPT)
    (tmp_path / "index").mkdir()
    places = {
        # Leave out the fake modules that the tests of other commands use.
        "PYTHONPATH": str(ROOT),
        "XDG_CACHE_HOME": str(tmp_path / "cache"),
        "UV_FIND_LINKS": str(tmp_path),
        "UV_DEFAULT_INDEX": (tmp_path / "index").as_uri(),
    }
    # The second run reuses the environment that the first run built.
    for _ in range(2):
        done = grid("run", "job.py", "one", "--two", **places)
        assert done.stdout == "[42, 43] __main__ ['job.py', 'one', '--two']\n", done.stderr
        assert done.returncode == 3


def test_what_is_wrong_with_the_script_is_one_line(grid: Grid) -> None:
    done = grid("run", "absent.py", PYTHONPATH=str(ROOT))
    assert done.returncode == 2
    assert done.stderr.startswith("error: absent.py can't be read")
    assert len(done.stderr.splitlines()) == 1
