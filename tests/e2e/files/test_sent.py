"""Tests which files are sent with a submitted script.

On two peers, the script must behave as it does locally under `python job.py`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.grids import Done, Grid, Peer, runs, until
from tests.e2e.survival.jobs import see_each_other

pytestmark = pytest.mark.slow

SCRIPT = """
import csv, json, os, subprocess, sys
from pathlib import Path
import grid, shapes

settings = json.load(open("config.json"))

def look(photo):
    with open("config.json") as file:
        scale = json.load(file)["scale"]
    size = subprocess.run(["./count.sh", photo], capture_output=True, text=True, check=True).stdout
    return photo.name, int(size) * scale, shapes.table(), os.path.isdir("results"), Path.cwd().name

for found in grid.map(look, sorted(Path("photos").glob("*.jpg"))):
    print(found)
for file in grid.files("photos/*.jpg"):
    print(file, repr(file.stem), file.with_suffix(".txt"), file.size, file.read_text())
with open(Path(__file__).parent / "data" / f"{sys.argv[1]}.csv") as file:
    print([*csv.reader(file)])
print(open(sys.argv[2]).read(), os.path.relpath(__file__), oct(os.stat("count.sh").st_mode))
"""


@pytest.fixture(scope="module")
def peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Peer]:
    """Yield one peer of a grid of two, with a typical user's folder."""
    with Grid(tmp_path_factory.mktemp("sent")) as grid:
        first = grid.found()
        see_each_other([first, grid.join(first, "--tag", "away")])
        for name, text in {
            "config.json": '{"scale": 3}',
            "photos/1.jpg": "one",
            "photos/2.jpg": "two and a half",
            "data/a.csv": "x,y\n1,2\n",
            "word.txt": "given",
            "count.sh": '#!/bin/sh\nwc -c < "$1"\n',
            "shapes/__init__.py": "from importlib.resources import files\n\n\ndef table():\n"
            "    return files(__package__).joinpath('t.json').read_text()\n",
            "shapes/t.json": "[1, 2]",
        }.items():
            path = first.folder / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        (first.folder / "count.sh").chmod(0o755)
        (first.folder / "results").mkdir()
        yield first


def at_home(peer: Peer, script: str, *arguments: str) -> str:
    """Run the script with plain `python job.py`, and return its output."""
    command = [sys.executable, script, *arguments]
    environment = peer.environment(GRID_HOME=str(peer.home.parent / "none"), GRID_SLOTS="1")
    done = subprocess.run(
        command,
        capture_output=True,
        text=True,
        cwd=peer.folder,
        env=environment,
        timeout=PATIENCE_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_script_with_files_beside_it(peer: Peer) -> None:
    script, arguments = peer.script(SCRIPT), ("a", "word.txt")
    expected = at_home(peer, script, *arguments)
    assert "given" in expected
    done = peer("submit", script, *arguments)
    runs(done, expected)
    assert "sent with the job: " in done.err
    runs(peer("submit", "--file", "photos", "--file", "data", script, *arguments), expected)


MISSING = """
import grid
name = "unfound"[2:] + ".txt"
def read(_):
    return open(name).read()
try:
    grid.submit(read, 1).result()
except FileNotFoundError as error:
    print(error.__notes__[:-1])  # The last note names the task.
open(name)
"""


def test_file_that_nobody_has_is_not_called_unsent(peer: Peer) -> None:
    done = peer.job(MISSING)
    assert (done.status, done.out) == (1, "[]\n")
    assert "was not sent" not in done.err


COMPOSED = """
import os, grid
print(*grid.map(lambda year: os.path.isdir(f"logs-{year}") and os.listdir(f"logs-{year}"), [1, 2]))
"""


@pytest.mark.smoke
def test_folder_of_a_composed_name_goes_along(peer: Peer) -> None:
    (peer.folder / "logs-2/empty").mkdir(parents=True)
    runs(peer.job(COMPOSED), "False ['empty']\n")


LARGE = """
import hashlib, os, sys
from pathlib import Path
import grid
def digest(path):
    return path.name, os.access(path, os.X_OK), os.path.getmtime(path), hashlib.sha256(Path(path).read_bytes()).hexdigest()
def names(folder):
    return sorted(path.name for path in folder.iterdir())
for found in grid.map(digest, grid.files("large/*.bin") if len(sys.argv) > 1 else [Path("large/1.bin"), Path("large/2.bin")]):
    print(*found)
folder = Path("large")
print(grid.submit(names, folder).result())
"""


def test_what_is_too_large_to_go_along_is_asked_for(peer: Peer) -> None:
    (peer.folder / "large").mkdir()
    for number in (1, 2):
        with (peer.folder / f"large/{number}.bin").open("wb") as file:
            file.write(bytes([number]))
            os.truncate(file.fileno(), 35 << 20)
        os.utime(file.name, (number, number + 0.5))
    (peer.folder / "large/2.bin").chmod(0o755)
    script = peer.script(LARGE)
    refused: Done = peer("submit", script, "x")
    assert (refused.status, refused.out) == (2, "")
    assert "Add --file large" in refused.error
    late = peer.job(
        "from pathlib import Path\nfolder = Path('large')\n[each.read_bytes() for each in (lambda some: some.glob('*'))(folder)]"
    )
    assert (late.status, late.out) == (1, "")
    assert "was not sent with it: add --file large." in late.err
    expected = at_home(peer, script, "x")
    for arguments in ((), ("x",)):
        runs(peer("submit", "--file", "large", script, *arguments), expected)


def test_script_in_another_folder(peer: Peer) -> None:
    folder = Path(peer.folder, "jobs")
    folder.mkdir()
    (folder / "here.txt").write_text("beside the script")
    script = "from pathlib import Path\nprint(open('config.json').read(), (Path(__file__).parent / 'here.txt').read_text())\n"
    (folder / "job.py").write_text(script)
    runs(peer("submit", "jobs/job.py"), at_home(peer, "jobs/job.py"))


OUTSIDE = """
import os, sys, tempfile
from pathlib import Path
import grid

def write(i):
    for folder in (sys.argv[1], sys.argv[1] + "/.cache", tempfile.gettempdir(), "."):
        os.makedirs(folder, exist_ok=True)
        Path(folder, f"{i}.txt").write_text("x")
    return i

print(*grid.options(tags=["away"]).map(write, range(3)), *map(write, range(3)))
"""


def test_file_that_stays_on_another_machine_is_told_of(peer: Peer, tmp_path: Path) -> None:
    (tmp_path / "temporary").mkdir()
    done = peer(
        "submit",
        "--env",
        f"TMPDIR={tmp_path}/temporary",
        peer.script(OUTSIDE),
        f"{tmp_path}/outside",
    )
    runs(done, "0 1 2 0 1 2\n")
    told = [line for line in done.err.splitlines() if "stays on" in line]
    assert len(told) == 1
    assert told[0].startswith(f"grid: what tasks wrote to {tmp_path}/outside stays on ")


def test_folder_whose_name_is_that_of_a_module_stops_no_worker(one: Peer) -> None:
    (one.folder / "notes.py").mkdir()
    (one.folder / "notes.py" / "a.txt").write_text("noted")
    done = one.job(
        "import grid, pathlib\nprint(grid.submit(pathlib.Path('notes.py/a.txt').read_text).result())"
    )
    assert (done.status, done.out) == (0, "noted\n"), done.err


def test_folder_behind_a_link_never_passes_for_an_empty_one(one: Peer, request) -> None:
    # The peers share the tests' own temporary folders, and a link into those would be kept.
    unshared = tempfile.TemporaryDirectory()
    request.addfinalizer(unshared.cleanup)
    Path(unshared.name, "a.csv").touch()
    (one.folder / "linked").symlink_to(unshared.name)
    script = "import glob; print(glob.glob('linked/*.csv'), glob.glob('linked/*.none'))"
    done = one.job(script)
    runs(done, "['linked/a.csv'] []\n")
    runs(one.job(script, "--file", "linked/*.csv"), "['linked/a.csv'] []\n")


def test_option_after_the_script_is_told_of_unless_the_script_knows_it(one: Peer) -> None:
    done = one.job(
        "import sys; print('--seed' in sys.argv)",
        arguments=["--verify=quorum:2", "--seed", "1", "--other", "-d"],
    )
    runs(done, "True\n")
    assert "warning: --verify, -d went to the script" in done.err


def test_status_shows_roles(peer: Peer) -> None:
    until(lambda: {"admin", "member"} <= {*peer("status").out.split()}, "both roles are listed")


def test_dotfile_reaches_another_machine_and_its_paths_get_a_warning(peer: Peer) -> None:
    (peer.folder / ".settings").write_text("strict\n")
    line = "cat .settings; realpath .settings > where.txt"
    done = peer("submit", "--tag", "away", "--file", ".settings", "--", "sh", "-c", line)
    runs(done, "strict\n")
    assert "all members of the grid can read .settings" in done.err
    assert done.err.count("warning: the paths in where.txt lead into") == 1


@pytest.mark.clocks("failures")
def test_only_a_grid_of_several_owners_is_told_who_can_read(grid: Grid) -> None:
    first = grid.found()
    (first.folder / ".settings").write_text("strict\n")
    words = "submit", "--file", ".settings", "--", "true"
    assert "members" not in first(*words).err
    grid.join(first).kill()
    assert "all members of the grid can read .settings" in first(*words).err
