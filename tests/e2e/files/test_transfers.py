"""Tests that the user's folder ends as after a run at home, for each way of running a program."""

import sqlite3
import subprocess
import sys
from contextlib import closing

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


@sees_programs
def test_second_job_that_has_begun_the_same_table_fails_its_download(peer):
    line = 'test -f r.csv || echo k > r.csv; echo "$0" >> r.csv'
    first, second = [peer("submit", "-d", "--", "sh", "-c", line, n).out.strip() for n in "12"]
    assert [peer("result", job, "-o", ".").status for job in (first, second)] == [0, 125]
    assert (peer.folder / "r.csv").read_text() == "k\n1\n"
    assert texts(peer.folder, "grid-*/r.csv") == {"r.csv": "k\n2\n"}


def test_program_that_has_an_appended_file_open_writes_on(peer):
    with open(peer.folder / "results.csv", "a", buffering=1) as results:
        print("before", file=results)
        assert peer("submit", peer.script(APPENDS + "append('job')")).status == 0
        print("after", file=results)
    assert (peer.folder / "results.csv").read_text() == "before\njob\nafter\n"


def test_database_is_replaced_only_once_it_is_closed(peer):
    create = "PRAGMA journal_mode = WAL; CREATE TABLE t (x); INSERT INTO t VALUES (0)"
    crash = (
        f"import os, sqlite3; (c := sqlite3.connect('r.db')).executescript({create!r}); os._exit(0)"
    )
    subprocess.run([sys.executable, "-c", crash], cwd=peer.folder, check=True)
    peer.script("import sqlite3; sqlite3.connect('r.db').executescript('INSERT INTO t VALUES (1)')")
    done = peer("submit", "job.py")
    assert (done.status, "warning" in done.err) == (0, False), done.err
    with closing(sqlite3.connect(peer.folder / "r.db")) as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (2,)
        done = peer("submit", "job.py")
        assert (done.status, "Close the database" in done.err) == (125, True), done.err
    assert peer("result", "last", "-o", ".").status == 0
    with closing(sqlite3.connect(peer.folder / "r.db")) as connection:
        assert connection.execute("SELECT count(*) FROM t").fetchone() == (3,)
