"""Tests which paths a command's shell code is taken to remove, and that any Python still starts."""

import os
import re
import subprocess
import sys

import pytest

from grid.worker.child.program import children, wrappers

PATHS = "out", "out/a.pt", "runs/0", "logs/a.txt"


@pytest.mark.parametrize(
    ("code", "removed"),
    [
        ("# rm -rf runs\ndocker run --rm runs", ""),
        ('[ -d out ] && rm -rf "./out/" 2>/dev/null', "out out/a.pt"),
        ("(cd logs; /bin/rm *.txt)", "logs/a.txt"),
        ("mv logs runs", "logs/a.txt"),
        ("OUT := out\nclean:\n\t$(RM) -r $(OUT)/*", "out/a.pt"),
        ('tmp=$(mktemp -d); trap "rm -rf $tmp" EXIT', ""),
        ("find . -name '*.pt' -exec rm {} +", "out/a.pt"),
        ('rm -r "$PWD/out"', "out out/a.pt"),
        ('rm -r "$1"', " ".join(PATHS)),
        ("ls | xargs rm", " ".join(PATHS)),
    ],
)
def test_removals_are_found_in_a_script_that_a_makefile_runs(tmp_path, monkeypatch, code, removed):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/go.sh").write_text(f"{code}\npython train.py\n")
    (tmp_path / "Makefile").write_text("all:\n\tcd tools && bash go.sh\n")
    names = wrappers.unwatched_paths(["make"])
    found = [path for path in PATHS if names and re.search(f"(?<![^/]){names}(?![^/])", f"/{path}")]
    assert (names is not None, found) == (True, removed.split())


@pytest.mark.parametrize("code", ["gzip a", "PYTHONPATH=${PYTHONPATH:-src} python a.py"])
def test_some_commands_get_no_variables(code):
    assert wrappers.unwatched_paths(["sh", "-c", code]) is None


def test_a_python_of_another_version_runs_unguarded():
    env = {"PYTHONPATH": f"{children.STARTUP}:lib", "GRID_GUARDS": "filled .other.so 00"}
    code = "import os; print(os.environ['PYTHONPATH'], 'GRID_GUARDS' in os.environ)"
    done = subprocess.run(
        [sys.executable, "-c", code], env=os.environ | env, capture_output=True, check=True
    )
    assert (done.stdout, done.stderr) == (b"lib False\n", b"")
