"""Tests that a job names each file that it has missed, and says nothing if it has missed none."""

import subprocess
import sys

import pytest

from grid.platform import open_filter
from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.grids import Grid, runs
from tests.e2e.survival.jobs import see_each_other

pytestmark = pytest.mark.real
sees_programs = pytest.mark.skipif(
    bool(probe().why) or not open_filter.is_supported(), reason="the kernel can't report calls"
)


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    with Grid(tmp_path_factory.mktemp("missed")) as grid:
        first = grid.found()
        see_each_other([first, grid.join(first, "--tag", "away")])
        yield first


@pytest.fixture
def peer(two, tmp_path):
    """A peer whose commands run in a folder with files that no job's text names."""
    two.folder = tmp_path
    for name in ("a.bam", "a.bam.bai", "done1", "rows1", "gone1", "out1", "notes", "data1/x.csv"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("old\n")
    return two


def warnings_in(done):
    return [line for line in done.err.splitlines() if "--file" in line]


@sees_programs
def test_commands_are_told_what_they_missed_and_destroy_nothing(peer):
    line = 'n=1; cat "$(echo $0 bai | tr " " .)"; test -f done$n; ls data$n; echo new >> rows$n'
    line += "; test -f out$n || echo new > out$n"
    done = peer("submit", "--each", "*.bam", "--", "sh", "-c", line, "{}")
    added = sorted(each.rpartition("--file ")[2] for each in warnings_in(done))
    assert (done.status, added) == (0, ["a.bam.bai", "data1", "done1", "out1", "rows1"]), done.err
    assert (peer.folder / "rows1").read_text() == "old\n"
    assert [path.read_text() for path in peer.folder.glob("grid-*/previous/out1")] == ["old\n"]
    assert [path.read_text() for path in peer.folder.glob("grid-*/rows1")] == ["new\n"]


@sees_programs
def test_a_command_is_told_of_the_files_that_only_other_commands_get(peer):
    (peer.folder / "data1/y.csv").touch()
    done = peer("submit", "--each", "data1/*", "--", "sh", "-c", 'ls "$(dirname $0)"', "{}")
    runs(done, "x.csv\ny.csv\n")
    assert [each.rpartition("--file ")[2] for each in warnings_in(done)] == ["data1/y.csv"]


@sees_programs
def test_a_job_that_only_replaces_earlier_outputs_gets_no_message(peer):
    (peer.folder / "helper.py").write_text("ROW = 'new'\n")
    script = """
import os, helper
os.system("n=1; rm -f gone$n; echo new >> gone$n; cp fit.py out$n; echo > done$n; echo >> done$n")
print(helper.ROW)
"""
    done = peer("submit", "--array", "1-1", "--", "python", peer.script(script, "fit.py"), "{}")
    runs(done, "new\n")
    assert warnings_in(done) == []
    names = ("gone1", "out1", "done1")
    assert [(peer.folder / name).read_text() for name in names] == ["new\n", script, "\n\n"]


def test_a_script_that_appends_to_an_unsent_file_leaves_it_alone(peer):
    script = """
import grid
def append(name):
    with open(name[::-1], "a") as file:
        file.write("new")
append("1swor")
grid.submit(append, "1tuo").result()
try:
    open("seton"[::-1])
except FileNotFoundError:
    pass
"""
    done = peer.job(script)
    assert done.status == 0, done.err
    assert all(f"--file {name}" in done.err for name in ("rows1", "out1", "notes")), done.err
    assert [(peer.folder / name).read_text() for name in ("rows1", "out1")] == ["old\n"] * 2


def test_a_connected_process_is_told_which_of_its_files_a_task_missed(peer):
    text = """
import glob, os, grid
grid.connect()
def look(n):
    return glob.glob(f"data{n}/*.csv"), os.path.exists(f"done{n}")
print(*grid.map(look, [2, 1]))
"""
    done = subprocess.run(
        [sys.executable, "-c", text],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env=peer.environment(),
        cwd=peer.folder,
    )
    told = [line.split()[5] for line in done.stderr.splitlines() if "a task looked for" in line]
    assert sorted(told) == ["data1/x.csv,", "done1,"], done.stderr


@sees_programs
def test_large_tables_with_a_header_keep_all_rows_in_any_order_of_results(peer):
    script = """
import os, grid
def add(n):
    os.system(f"test -f all || echo id,x > all; yes {n} 2>/dev/null | head -600000 >> all")
futures = [grid.submit(add, n) for n in range(3)]
for future in reversed(futures):
    future.result()
"""
    runs(peer.job(script), "")
    rows = "".join(f"{n}\n" * 600_000 for n in range(3))
    assert (peer.folder / "all").read_text() == f"id,x\n{rows}"


@sees_programs
def test_gzip_loses_no_file_that_it_would_refuse_to_overwrite(peer):
    (peer.folder / "a.bam.gz").write_text("precious")
    done = peer("submit", "--", "gzip", "-k", "a.bam")
    assert "--file a.bam.gz" in done.err
    assert [path.read_text() for path in peer.folder.glob("grid-*/previous/*")] == ["precious"]


def test_a_header_that_each_task_appends_to_a_missing_file_is_kept_once(peer):
    script = """
import os, grid
def add(n):
    is_new = not os.path.exists("table")
    with open("table", "a") as file:
        file.write("number\\n" * is_new + f"{n}\\n")
list(grid.map(add, range(3)))
"""
    runs(peer.job(script), "")
    assert (peer.folder / "table").read_text() == "number\n0\n1\n2\n"


def test_tasks_that_meet_outside_the_rule_are_told(peer):
    script = """
import os, tempfile, grid
def journal(n):
    open("journal").read()
    with open("journal", "a") as file:
        print(n, file=file)
    open("journal").read()
def part(folder):
    os.system(f"mkdir -p {folder}/part")
open("journal", "w").close()
list(grid.map(journal, range(3)))
with tempfile.TemporaryDirectory() as folder:
    grid.options(tags=["away"]).submit(part, folder).result()
    print(os.listdir(folder))
"""
    done = peer.job(script)
    assert (peer.folder / "journal").read_text() == "0\n1\n2\n"
    assert "'journal' while other tasks changed that file" in done.err
    # Without a sandbox, the two peers of this test share their temporary folder.
    assert ("their own copy of the temporary" in done.err) == (done.out == "[]\n"), done.err


@pytest.mark.parametrize("writer", ["Python", pytest.param("a program", marks=sees_programs)])
@pytest.mark.parametrize("caller", ["edit()", "grid.submit(edit).result()"])
def test_a_write_through_a_hard_link_that_is_removed_again_is_kept(peer, writer, caller):
    write = (
        "print(1, file=open('link', 'a'))" if writer == "Python" else "os.system('echo 1 >> link')"
    )
    script = f"""
import os, grid
def edit():
    os.link("notes", "link")
    {write}
    os.remove("link")
{caller}
print(grid.submit(lambda: open("notes").read()).result(), end="")
"""
    runs(peer.job(script), "old\n1\n")
    assert (peer.folder / "notes").read_text() == "old\n1\n"


def test_a_verified_job_is_told_that_reads_of_other_tasks_files_go_unnoticed(peer):
    script = "import grid, os\nlist(grid.map(lambda n: os.mknod(f'part{n}'), range(3)))"
    done = peer.job(script, "--verify", "spot:50%")
    assert done.status == 0, done.err
    assert done.err.count("can't warn of a task that reads what other tasks") == 1


@pytest.mark.parametrize(
    "line", [["job.py"], ["--each", "cur*", "--", "sh", "-c", "echo new >> $0; cat other", "{}"]]
)
def test_a_job_that_writes_to_one_of_the_users_links_is_told(peer, line):
    (peer.folder / "current").symlink_to("notes")
    (peer.folder / "other").symlink_to("done1")
    peer.script("open('current', 'a').write('new\\n'); print(open('other').read(), end='')")
    done = peer("submit", "--file", "other", *line)
    runs(done, "old\n")
    assert "the job changed current, which on your machine is linked" in done.err
    assert (peer.folder / "current").read_text() == "old\nnew\n"
