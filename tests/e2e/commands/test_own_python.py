"""Tests that a command's `python` and its other programs are those of the user's environment."""

import shlex
import shutil

import pytest

from tests.e2e.grids import runs
from tests.e2e.scripts.test_as_is_tools import FILES
from tests.packing.projects import environment
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow

TOOL = "def main(): print('version 2')\nif __name__ == '__main__': main()\n"


@pytest.fixture
def peer(one, tmp_path):
    """A peer whose user works beside a `.venv` with a private package."""
    one.folder = tmp_path / "project"
    prefix = one.folder / ".venv"
    site = environment(prefix)
    for name, text in (FILES | {"labtool.py": TOOL}).items():
        write(site, name, text)
    names = [*FILES, "../../../bin/lab-tool"]
    write(site, "labtool-1.dist-info/RECORD", "".join(f"{name},,\n" for name in names))
    write(prefix, "bin/lab-tool", f"#!{prefix}/bin/python\nimport labtool\nlabtool.main()\n")
    return one


@pytest.mark.parametrize(
    "line",
    [
        "python -m labtool",
        "lab-tool",
        "sh -c 'python3 -m labtool'",
        "sh -c 'uv sync && uv run lab-tool'",
        "uv run --frozen python -m labtool",
        "sh outer.sh",
        ".venv/bin/python -m labtool",
        "sh -c 'PATH=.venv/bin:$PATH; test -x .venv/bin/lab-tool && .venv/bin/lab-tool'",
        "bash -ec 'source .venv/bin/activate; python -m labtool; deactivate'",
        pytest.param("make -s", marks=pytest.mark.skipif(not shutil.which("make"), reason="make")),
    ],
)
def test_programs_mean_what_they_mean_at_home(peer, line):
    write(peer.folder, "outer.sh", "sh inner.sh")
    write(peer.folder, "inner.sh", "lab-tool")
    write(peer.folder, "Makefile", "all: ; python -m labtool")
    write(peer.folder, "pyproject.toml", "[project]\nname = 'lab'\nversion = '1'")
    runs(peer("submit", "--", *shlex.split(line)), "version 2\n")


def test_machines_program_never_takes_the_place_of_one_with_a_computed_name(peer):
    write(peer.folder, "run.sh", "$(echo 3nohtyp | rev) -c 'print(1)' | sort")
    done = peer("submit", "run.sh")
    assert (done.status, done.out, "add --as-is" in done.err) == (1, "", True), done.err
    runs(peer("submit", "--as-is", "run.sh"), "1\n")


def test_python_of_a_command_can_map(peer):
    write(peer.folder, "g.py", "import grid\nprint(sum(grid.map(abs, range(10))))")
    runs(peer("submit", "--", "sh", "-c", "python3 g.py"), "45\n")


def test_command_without_python_gets_no_package(peer):
    write(peer.folder, "a.py", "#!/usr/bin/env python\nimport labtool")
    done = peer("submit", "--", "wc", "-l", "a.py")
    runs(done, "1 a.py\n")
    assert "packages" not in done.err
