"""Tests that the user's folder ends as after a run at home, for each way of running a program."""

import pytest

from tests.e2e.files.test_missed import sees_programs
from tests.e2e.grids import Grid

pytestmark = pytest.mark.slow

CLEARS = """
import os, shutil
def export(folder):
    shutil.rmtree(folder, ignore_errors=True)
    os.makedirs(folder)
    with open(os.path.join(folder, "part-0"), "w") as part:
        part.write("new")
"""
APPENDS = """
import sys
def append(row):
    with open("results.csv", "a") as results:
        print(row, file=results)
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("transfers")) as grid:
        yield grid.found()


@pytest.fixture
def peer(machine, tmp_path):
    machine.folder = tmp_path
    return machine


def texts(folder, pattern):
    return {path.name: path.read_text() for path in folder.glob(pattern) if path.is_file()}


@pytest.mark.parametrize(
    ("options", "last_line"),
    [
        ((), "export('PARTS'.lower())"),
        ((), "import grid; grid.submit(export, 'PARTS'.lower()).result()"),
        (("--resumable",), "shutil.rmtree('parts'); export('PARTS'.lower())"),
    ],
    ids=["script", "task", "command"],
)
def test_cleared_folder_loses_its_old_parts(peer, options, last_line):
    (peer.folder / "parts").mkdir()
    for number in range(3):
        (peer.folder / f"parts/part-{number}").write_text("old")
    done = peer("submit", *options, peer.script(CLEARS + last_line))
    assert done.status == 0, done.err
    assert texts(peer.folder, "parts/*") == {"part-0": "new"}
    assert texts(peer.folder, "grid-*/previous/parts/*").keys() >= {"part-1", "part-2"}


@pytest.mark.parametrize("items", [("--each", "*.txt", "gzip"), ("--", "gzip", "a.txt", "b.txt")])
def test_compressed_inputs_leave_their_places(peer, items):
    for name in "a.txt", "b.txt":
        (peer.folder / name).write_text(name)
    done = peer("submit", *items)
    assert done.status == 0, done.err
    assert {path.name for path in peer.folder.glob("?.*")} == {"a.txt.gz", "b.txt.gz"}
    assert texts(peer.folder, "grid-*/previous/*") == {"a.txt": "a.txt", "b.txt": "b.txt"}


@pytest.mark.parametrize("header", ["trial\n", ""], ids=["sent", "new"])
@pytest.mark.parametrize(
    "words",
    [
        ["job.py"],
        ["in_task.py"],
        pytest.param(["--", "sh", "-c", 'echo "$0" >> results.csv'], marks=sees_programs),
    ],
    ids=["script", "task", "command"],
)
def test_rows_of_jobs_that_ran_at_once_are_each_kept_once(peer, words, header):
    if header:
        (peer.folder / "results.csv").write_text(header)
    peer.script(APPENDS + "append(sys.argv[1])")
    peer.script(APPENDS + "import grid; grid.submit(append, sys.argv[1]).result()", "in_task.py")
    jobs = [peer("submit", "-d", *words, row).out.strip() for row in "112"]
    for job in jobs * 2:
        done = peer("result", job, "-o", ".")
        assert done.status == 0, done.err
    assert (peer.folder / "results.csv").read_text() == f"{header}1\n1\n2\n"
    assert not [*peer.folder.glob("grid-*")]


@pytest.mark.parametrize("words", [["job.py"], ["--", "sh", "-c", 'echo "$0" > out.txt']])
def test_rerun_leaves_no_folder_and_no_warning(peer, words):
    peer.script("import sys; open('OUT.txt'.lower(), 'w').write(sys.argv[1] + '\\n')")
    (peer.folder / "out.txt").write_text("from a run at home")
    for run in "12":
        done = peer("submit", *words, run)
        assert (done.status, "warning" in done.err) == (0, False), done.err
        assert (peer.folder / "out.txt").read_text() == f"{run}\n"
    assert not [*peer.folder.glob("grid-*")]
