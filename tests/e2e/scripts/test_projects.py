"""Runs projects whose code doesn't lie beside the script, with plain Python and on a grid."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Done, Peer, runs
from tests.packing.projects import environment, install_editable
from tests.packing.test_pack import write

pytestmark = pytest.mark.slow


LIBRARY = """\
from importlib import metadata, resources
from pathlib import Path
__version__ = metadata.version("lab-tool")
rate = 1
def work(number):
    (plugin,) = metadata.entry_points(group="lab.plugins")
    inside = resources.files("labtool").joinpath("unit.txt").read_text()
    return plugin.load()(number) * rate, inside, (ROOT / "data" / "site.txt").read_text()
def fail(number):
    raise ValueError(number)
"""
SCRIPT = """\
import subprocess, sys, grid, labtool
labtool.rate = 10
print(labtool.__version__, list(grid.map(labtool.work, [1, 2])), flush=True)
subprocess.run([sys.executable, "-c", "import labtool; print(labtool.rate)"], check=True)
grid.submit(labtool.fail, 3).result()
"""
MAIN = """\
import os, sys, grid
from . import settings
def task(number):
    from .random import square
    import random
    return square(number) * settings.rate, __package__, __spec__.name, hasattr(random, "seed")
settings.rate = 2
print(sys.argv[0] == __file__, sys.argv[1:], sys.path[0] == os.getcwd(), __package__)
print(list(grid.map(task, [3])))
open("made.txt", "w").write("made")
"""


def python(peer: Peer, program: object, *words: str, **variables: str) -> Done:
    done = subprocess.run(
        [str(program), *words],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env=peer.environment(GRID_SLOTS="1", **variables),
        cwd=peer.folder,
    )
    return Done(done.returncode, done.stdout, done.stderr)


@pytest.fixture
def peer(one: Peer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Peer:
    """The shared peer, with an empty working folder."""
    monkeypatch.setattr(one, "folder", tmp_path / "desk")
    one.folder.mkdir()
    return one


def write_all(folder: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        write(folder, name, text)


@pytest.mark.parametrize("package", ["src/labtool", "lib"])
def test_editable_project_in_another_folder(peer: Peer, tmp_path: Path, package: str) -> None:
    root = tmp_path / ".hidden" / "my lab"
    files = {
        "pyproject.toml": "",
        "data/site.txt": "oslo",
        f"{package}/__init__.py": LIBRARY
        + f"ROOT = Path(__file__).parents[{package.count('/') + 1}]",
        f"{package}/plugin.py": "def double(number): return 2 * number",
        f"{package}/unit.txt": "kg",
    }
    write_all(root, files)
    site = environment(tmp_path / "env")
    install_editable(site, root, renamed="lib" * (package == "lib"))
    write(site, "own.pth", f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    write(peer.folder, "scripts/job.py", SCRIPT)
    plain = python(peer, tmp_path / "env/bin/python", "scripts/job.py")
    done = peer("submit", "scripts/job.py", VIRTUAL_ENV=str(tmp_path / "env"))
    out = "1.2 [(20, 'kg', 'oslo'), (40, 'kg', 'oslo')]\n1\n"
    assert (plain.status, plain.out) == (1, out), plain.err
    assert (done.status, done.out) == (1, out), done.err
    assert f'File "../.hidden/my lab/{package}/__init__.py", line 10, in fail' in done.err


def test_module_of_a_src_layout_runs_as_under_python(peer: Peer) -> None:
    files = {
        "pyproject.toml": '[project]\nname = "tool"\n',
        "src/tool/__init__.py": "",
        "src/tool/__main__.py": MAIN,
        "src/tool/settings.py": "rate = 1",
        "src/tool/random.py": "def square(number): return number**2",
    }
    write_all(peer.folder, files)
    words = "-m", "tool", "--json", "-d"
    out = "True ['--json', '-d'] True tool\n[(18, 'tool', 'tool.__main__', True)]\n"
    runs(peer("submit", *words), out)
    assert (peer.folder / "made.txt").read_text() == "made"
    job = peer("jobs", "--json").json["jobs"][0]
    assert job["name"] == "tool"
    runs(python(peer, sys.executable, *words, PYTHONPATH="src"), out)
    runs(peer("run", *words, GRID_SLOTS="1"), out)


def test_installed_module_runs_and_gets_advice(peer: Peer) -> None:
    write(peer.folder, "a.json", '{"a":1}')
    runs(peer("submit", "-m", "json.tool", "--indent", "0", "a.json"), '{\n"a": 1\n}\n')
    write(peer.folder, "reader.py", "open('a.nosj'[:2] + 'nosj'[::-1])")
    assert "add --file a.json" in peer("submit", "-m", "reader").err
    assert "can't be combined" in peer("submit", "--array", "1-2", "-m", "reader").error


def test_script_that_runs_for_each_item_gets_its_pythonpath(peer: Peer) -> None:
    write(peer.folder, "lib/helper.py", "factor = 7")
    write(peer.folder, "each.py", "import sys, helper\nprint(int(sys.argv[1]) * helper.factor)")
    runs(peer("submit", "--array", "1-2", "each.py", "{}", PYTHONPATH="lib"), "7\n14\n")
