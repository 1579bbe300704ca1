"""Tests `grid.connect`, with which a process such as a notebook's kernel runs a job on two peers.

The second peer does not have the packages that the process has installed.
"""

from __future__ import annotations

import hashlib
import json
import subprocess
import sys
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Done, Grid, Peer
from tests.program import ROOT

pytestmark = pytest.mark.slow

SHADES = {
    "shades.py": "BLUE = 'sky'\n",
    "shades-1.5.dist-info/METADATA": "Metadata-Version: 2.1\nName: shades\nVersion: 1.5\n",
    "shades-1.5.dist-info/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    "shades-1.5.dist-info/RECORD": "shades.py,,\nshades-1.5.dist-info/METADATA,,\nshades-1.5.dist-info/WHEEL,,\n",
}
"""A distribution that is installed in the connected process, but not on any peer."""
LOCAL = {
    "tints.py": "GREEN = 'moss'\n",
    "tints-2.dist-info/METADATA": "Metadata-Version: 2.1\nName: tints\nVersion: 2\n",
    "tints-2.dist-info/direct_url.json": '{"url": "file:///home/somebody/tints", "dir_info": {}}',
    "tints-2.dist-info/RECORD": "tints.py,,\ntints-2.dist-info/METADATA,,\n",
}
"""A distribution that was installed from a folder, and that no package index offers."""


def write(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


@pytest.fixture(scope="module")
def peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Peer]]:
    """Start two peers that install packages from an index with a single package."""
    root = tmp_path_factory.mktemp("connect")
    wheel = root / "index" / "shades" / "shades-1.5-py3-none-any.whl"
    wheel.parent.mkdir(parents=True)
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in SHADES.items():
            # The entries have a fixed date, because cached lock files contain the wheel's hash.
            archive.writestr(zipfile.ZipInfo(name), text)
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    (wheel.parent / "index.html").write_text(
        f'<a href="{wheel.name}#sha256={digest}">{wheel.name}</a>'
    )
    with pytest.MonkeyPatch.context() as patch, Grid(root) as grid:
        patch.setenv("UV_DEFAULT_INDEX", (root / "index").as_uri())
        patch.setenv("UV_CACHE_DIR", str(root / "cache"))
        first = grid.found()
        yield [first, grid.join(first)]


def session(peer: Peer, text: str) -> Done:
    """Run Python code as a notebook's kernel would: with packages of its own, and modules in its
    folder.
    """
    site = peer.home.parent / "site-packages"
    write(site, {**SHADES, **LOCAL})
    for name in ("msgspec", "cloudpickle"):  # what the API itself imports
        source = Path(str(metadata.distribution(name).locate_file(name)))
        if not (site / name).exists():
            (site / name).symlink_to(source)
    (peer.folder / "helper.py").write_text("def twice(x):\n    return 2 * x\n")
    done = subprocess.run(
        [sys.executable, "-S", "-c", text],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        env=peer.environment(PYTHONPATH=f"{ROOT}:{site}"),
        cwd=peer.folder,
    )
    return Done(done.returncode, done.stdout, done.stderr)


EVERYWHERE = """
import asyncio, os, pathlib, shutil, tempfile, time
import grid, helper, shades, tints

connection = grid.connect()
assert grid.connect() is connection
pathlib.Path("written_later.py").write_text("import helper\\ndef thrice(x):\\n    return x + helper.twice(x)\\n")
import written_later
met = pathlib.Path(tempfile.mkdtemp(dir=pathlib.Path.cwd().parent))

def look(x):
    import shades
    (met / grid.context().peer).touch()
    while len(os.listdir(met)) < 2:  # each peer has one slot, so each runs one of them
        time.sleep(0.01)
    return written_later.thrice(x), shades.BLUE, tints.GREEN, scale * x

scale = 10

async def main():
    return await asyncio.gather(*(asyncio.wrap_future(grid.submit(look, x)) for x in range(2)))

print(*asyncio.run(main()), shutil.rmtree(met), grid.slots(), grid.output("x").parent == pathlib.Path.cwd() / "output")
"""


def test_packages_and_modules_of_the_process_are_on_all_peers(peers: list[Peer]) -> None:
    done = session(peers[0], EVERYWHERE)
    assert done.out == "(0, 'sky', 'moss', 0) (3, 'sky', 'moss', 10) None 2 True\n", done.err
    assert done.status == 0


RAISES = "list(grid.map(lambda x: 1 / x, range(3)))"


@pytest.mark.parametrize(
    ("code", "state"),
    [
        (f"try: {RAISES}\nexcept ZeroDivisionError: pass", "finished"),
        (f"import sys; sys.ps1 = '>>> '; {RAISES}", "finished"),
        ("import itertools; next(grid.map(abs, itertools.count()))", "finished"),
        (RAISES, "cancelled"),
        ("import os; rest = grid.map(abs, iter(int, 1)); next(rest); os._exit(0)", "cancelled"),
    ],
)
def test_job_is_cancelled_only_if_the_process_fails_or_leaves_calls_behind(peers, code, state):
    done = session(peers[0], f"import grid\nprint(grid.connect().job, flush=True)\n{code}")
    assert json.loads(peers[0]("wait", "--json", done.out.strip()).out)["state"] == state


def test_prints_of_tasks_appear_where_their_caller_prints(peers: list[Peer]) -> None:
    """A notebook's kernel tells cells apart by a context variable that its sys.stderr looks at."""
    text = """
import contextvars, io, sys
import grid

cell = contextvars.ContextVar("cell")

class Shown(io.StringIO):
    def write(self, text):
        return sys.__stdout__.write(f"{cell.get()} {text}")

def say(word):
    print(word)

grid.connect()
sys.stderr = Shown()
cell.set("first")
later = grid.map(say, ["one"])
cell.set("second")
grid.submit(say, "two").result()
cell.set("third")
grid.submit(say, "three").result()
list(later)
"""
    done = session(peers[0], text)
    assert sorted(
        line.partition(" ")[0] + line.partition("]")[2] for line in done.out.splitlines()
    ) == [
        "first one",
        "second two",
        "third three",
    ], done.err


def test_other_peer_runs_the_version_that_the_process_has_reloaded(peers: list[Peer]) -> None:
    text = """
import importlib, os, pathlib, shutil, sys, tempfile, time
sys.ps1 = ">>> "
import grid, helper

grid.connect()
file = pathlib.Path(helper.__file__)

def look(met):
    import helper
    (met / grid.context().peer).touch()
    while len(os.listdir(met)) < 2:
        time.sleep(0.01)
    return helper.twice(1)

for factor in (30, 400):
    file.write_text(f"def twice(x):\\n    return {factor} * x\\n")
    importlib.reload(helper)
    file.write_text("not reloaded")
    met = pathlib.Path(tempfile.mkdtemp(dir=pathlib.Path.cwd().parent))
    print(*[each.result() for each in [grid.submit(look, met), grid.submit(look, met)]])
    shutil.rmtree(met)
"""
    done = session(peers[0], text)
    assert done.out == "30 30\n400 400\n", done.err


SECRETS = """
import os, subprocess, grid
os.environ.update(EARLY_KEY="madeupearly", GIVEN_TOKEN="given", MAX_TOKENS="5")
grid.connect(env=["GIVEN_TOKEN", "SHELL_GIVEN"])
os.environ.update(LATE_PASSWORD="madeuplate", DATABASE="db://me:madeuplate@host")
os.environ.update(DATABASE_URL="postgres://u:madeup@db/x", CACHE="redis://:$madeup@db")

def copied():
    return "madeup" in subprocess.check_output("env", env={**os.environ}, text=True)

def nested(name):
    return grid.submit(os.getenv, name).result()

def own(name):
    os.environ[name] = "own"
    return os.environ[name], nested(name)

print(*grid.map(os.getenv, ["GIVEN_TOKEN", "SHELL_GIVEN", "MAX_TOKENS", "UNSET_TOKEN"]))
print(grid.submit(copied).result(), *grid.submit(own, "EARLY_KEY").result())
for read, name in [
    (lambda name: os.environ[name], "EARLY_KEY"),
    (lambda name: os.environ.get(name, ""), "LATE_PASSWORD"),
    (lambda name: name in os.environ, "SHELL_SECRET"),
    (os.getenv, "DATABASE"),
    (os.getenv, "DATABASE_URL"),
    (nested, "EARLY_KEY"),
]:
    print(f"env=[{name!r}]" in str(grid.submit(read, name).exception()), end=" ")
del os.environ["EARLY_KEY"]
print(grid.submit(os.getenv, "EARLY_KEY").result())
"""
CAUGHT = """
import contextlib, os, grid
os.environ["API_KEY"] = "madeup"
grid.connect()
def read():
    with contextlib.suppress(Exception):
        return os.environ["API_KEY"]
grid.submit(read).result()
"""


def test_secret_variables_reach_tasks_only_if_they_are_named(peers, monkeypatch) -> None:
    monkeypatch.setenv("SHELL_SECRET", "madeupshell")
    monkeypatch.setenv("SHELL_GIVEN", "shell")
    done = session(peers[0], SECRETS)
    assert done.out == "given shell 5 None\nFalse own own\n" + "True " * 6 + "None\n", done.err


def test_named_variable_is_stored_only_encrypted(tmp_path, monkeypatch) -> None:
    text = """
import os, pathlib, sys, grid
grid.connect(env=["TOKEN"])
print(grid.submit(lambda: os.environ["TOKEN"].upper()).result())
files = (path for path in pathlib.Path(os.environ["HOMES"]).rglob("*") if path.is_file())
print([path for path in files if os.environb[b"TOKEN"] in path.read_bytes()])
os.environ["TOKEN"] = "renewed"
print("set it before" in str(grid.submit(os.getenv, "TOKEN").exception()))
"""
    monkeypatch.setenv("TOKEN", "madeupmackerel")
    monkeypatch.setenv("HOMES", str(tmp_path))
    with Grid(tmp_path) as grid:
        laptop = grid.home("laptop").start("--no-work")
        grid.join(laptop)
        done = session(laptop, text)
    assert done.out == "MADEUPMACKEREL\n[]\nTrue\n", done.err


def test_plain_variables_of_the_shell_reach_tasks(peers, monkeypatch) -> None:
    for name in "SEED", "WINDOW", "GROUP":
        monkeypatch.setenv(name, "7")
    line = "'echo $SE' 'ED $WINDOW ${GRO' 'UP-None}'"
    text = (
        f"import grid, subprocess\ngrid.connect()\nprint(*grid.map(subprocess.getoutput, [{line}]))"
    )
    done = session(peers[0], text)
    assert done.out == "7 7 None\n", done.err


WITHHELD_MODULE = """
import grid
grid.connect()
def threshold(_):
    try:
        from local_settings import THRESHOLD
    except ImportError:
        THRESHOLD = 1
    return THRESHOLD
print(*grid.map(threshold, [0]))
"""


def test_task_that_catches_the_error_for_a_withheld_module_fails(tmp_path) -> None:
    with Grid(tmp_path) as grid:
        laptop = grid.home("laptop").start("--no-work")
        grid.join(laptop)
        write(laptop.folder, {"local_settings.py": f'THRESHOLD = 9\nTOKEN = "hf_{"xY" * 17}"'})
        done = session(laptop, WITHHELD_MODULE)
        assert (done.out, "a task imports local_settings" in done.err) == ("", True), done.err


def test_reading_a_withheld_variable_fails_even_if_the_task_catches_the_error(peers) -> None:
    done = session(peers[0], CAUGHT)
    assert done.status != 0
    assert "grid.connect(env=['API_KEY'])" in done.err


SHELL = """
import os, grid, library, scaled
grid.connect()

def nested():
    return grid.submit(os.getenv, "SCALE").result()

def own():
    os.environ["SCALE"] = "2"
    return os.environ.pop("SCALE"), os.getenv("SCALE")

def others():
    return library.read(), os.getenv("DISPLAY") == "madeup", "madeup" in str(os.environ)

print(*grid.submit(own).result(), *grid.submit(others).result())
for read in lambda: os.getenv("SCALE", "1"), scaled.read, nested:
    print("grid.connect(env=['SCALE'])" in str(grid.submit(read).exception()), end=" ")
del os.environ["SCALE"]
print(grid.submit(scaled.read).result())
"""
READER = "import os\ndef read():\n    return os.getenv('SCALE', '1')\n"


def test_own_code_fails_if_it_reads_a_variable_of_the_shell(tmp_path, monkeypatch) -> None:
    with Grid(tmp_path) as grid:
        peer = grid.found()
        monkeypatch.setenv("SCALE", "madeup-value")
        monkeypatch.setenv("DISPLAY", "madeup")
        write(peer.home.parent, {"site-packages/library.py": READER})
        write(peer.folder, {"scaled.py": READER})
        done = session(peer, SHELL)
        assert done.out == "2 None 1 False False\nTrue True True 1\n", done.err
        write(peer.folder, {"early.py": "import os\nN = os.getenv('SCALE')\ndef get(): return N"})
        done = session(
            peer, "import grid, early; grid.connect(); print(grid.submit(early.get).result())"
        )
        assert done.out == "madeup\n" or "env=['SCALE']" in done.err, done.out


def test_connect_raises_if_only_a_machine_without_slots_is_left(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("UV_DEFAULT_INDEX", "http://[unusable")
    with Grid(tmp_path) as grid:
        done = session(grid.join(grid.found(), "--no-work"), "import grid; grid.connect()")
    assert "GridError: no machine can run this session's tasks" in done.err
    assert "can't install this session's packages" in done.err
