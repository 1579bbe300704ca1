"""Tests that a job names each file that it has missed, and says nothing if it has missed none."""

import subprocess
import sys

import pytest

from grid.platform import open_filter
from grid.platform.features import HAS_PROC
from grid.worker.sandbox.probe import probe
from tests import PATIENCE_S
from tests.e2e.grids import Grid, runs
from tests.e2e.survival.jobs import see_each_other

pytestmark = pytest.mark.slow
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


NO_PLACEHOLDER = "--without", "data1/y.csv"
"""The command whose item this is gets it all the same."""


def warnings_in(done):
    """Return the lines that advise a `--file`, apart from the summary of files not uploaded."""
    lines = [line for line in done.err.splitlines() if line.startswith(("grid: ", "warning: "))]
    return [line for line in lines if "--file" in line]


def advised(done):
    return sorted(each.rpartition("--file ")[2] for each in warnings_in(done))


@sees_programs
def test_commands_destroy_nothing_that_they_may_have_looked_for(peer):
    line = "n=$(expr 1); echo new >> rows$n; test -f out$n || echo new > out$n; echo old > done$n"
    done = peer("submit", "--each", "*.bam", "--", "sh", "-c", line, "{}")
    assert (done.status, advised(done)) == (0, []), done.err
    assert [(peer.folder / name).read_text() for name in ("rows1", "out1")] == [
        "old\nnew\n",
        "old\n",
    ]


@pytest.mark.parametrize(
    ("line", "name"),
    [
        ('cat "$(echo $0 bai | tr " " .)"', "a.bam.bai"),
        ("n=$(expr 1); cat $PWD/data$n/x.csv", "data1"),
        ("cat \"$(echo 'eert_ym' | rev | tr _ ' ')\"", "'my tree'"),
    ],
)
def test_a_failed_command_is_told_of_the_unsent_file_that_it_needs(peer, line, name):
    (peer.folder / "my tree").write_text("old\n")
    done = peer("submit", "--each", "*.bam", "--", "sh", "-c", line, "{}")
    assert (done.status, f"--file {name}" in done.err) == (1, True), done.err


def test_a_failed_command_is_told_of_another_commands_file_that_its_error_names(peer):
    (peer.folder / "data1/y.csv").touch()
    line = 'cat "$(echo $0 | tr x y)"'
    done = peer("submit", *NO_PLACEHOLDER, "--each", "data1/*", "--", "sh", "-c", line, "{}")
    assert (done.status, advised(done)) == (1, ["data1/y.csv"]), done.err


# The peer's own walks can hide a single listing.
LIST_OFTEN = "for n in $(seq 50); do ls $(dirname $0) >/dev/null; done"


@pytest.mark.skipif(not HAS_PROC, reason="needs inotify")
@pytest.mark.parametrize("lists", [False, True])
@pytest.mark.parametrize("is_one_of_many", [False, True])
def test_the_folder_of_an_input_counts_as_listed_only_if_the_command_lists_it(
    peer, is_one_of_many, lists
):
    (peer.folder / "data1/y.csv").touch()
    command = ["--", "sh", "-c", LIST_OFTEN if lists else "cat $0"]
    words = ["--each", "data1/*", *command, "{}"] if is_one_of_many else [*command, "data1/x.csv"]
    done = peer("submit", *NO_PLACEHOLDER, *words)
    # A single command's listing is seen at the submission, which then sends the folder.
    assert (done.status, bool(warnings_in(done))) == (0, lists and is_one_of_many), done.err


@pytest.mark.skipif(not HAS_PROC, reason="needs inotify")
@pytest.mark.parametrize("caller", ["a command", "the script"])
def test_a_program_that_lists_a_folder_sees_its_unsent_files_without_a_warning(peer, caller):
    (peer.folder / "data1/y.csv").touch()
    words = [
        "--",
        "sh",
        "-c",
        LIST_OFTEN.replace("$0", "$(echo 1atad | rev)/x") + "; ls $(echo 1atad | rev)",
    ]
    if caller == "the script":
        words = [peer.script(f"import os; os.system({words[-1]!r})")]
    done = peer("submit", "--file", "data1/x.csv", *words)
    runs(done, "x.csv\ny.csv\n")
    assert advised(done) == []


def test_the_peers_own_listings_cause_no_warning(peer):
    # The command ends once the peer has walked the job's folders, which it does only in a sandbox.
    if probe().why or not HAS_PROC:
        pytest.skip("the peer measures only the folders of a sandbox")
    script = """
import ctypes, os
libc = ctypes.CDLL(None)
queue = libc.inotify_init()
libc.inotify_add_watch(queue, b".", 1)
os.read(queue, 4096)
"""
    done = peer("submit", "--", sys.executable, "-I", "-S", "-c", script)
    assert (done.status, warnings_in(done)) == (0, []), done.err


@pytest.mark.skipif(not HAS_PROC, reason="needs inotify")
def test_a_command_that_lists_the_inputs_of_the_others_causes_no_warning(peer):
    (peer.folder / "data1/y.csv").touch()
    done = peer(
        "submit", "--each", "data1/*", "--", "sh", "-c", f"{LIST_OFTEN}; ls $(dirname $0)", "{}"
    )
    runs(done, "x.csv\ny.csv\n" * 2)
    assert advised(done) == []


@sees_programs
def test_earlier_outputs_that_a_program_replaces_are_kept_with_one_message(peer):
    (peer.folder / "helper.py").write_text("ROW = 'new'\n")
    script = """
import os, helper
os.system("n=1; rm -f gone$n; echo new >> gone$n; cp fit.py out$n; echo > done$n; echo >> done$n")
print(helper.ROW)
"""
    done = peer("submit", "--array", "1-1", "--", "python", peer.script(script, "fit.py"), "{}")
    runs(done, "new\n")
    assert len(warnings_in(done)) == 1, done.err
    assert sorted(path.name for path in peer.folder.glob("grid-*/previous/*")) == ["done1", "out1"]
    names = ("gone1", "out1", "done1")
    assert [(peer.folder / name).read_text() for name in names] == ["new\n", script, "\n\n"]


def test_earlier_outputs_that_python_replaces_need_no_message(peer):
    script = """
import os, grid
def write(direct, renamed):
    for name in direct[::-1], "part":
        with open(name, "w") as file:
            file.write("new")
    os.replace("part", renamed[::-1])
write("1swor", "1enod")
grid.submit(write, "1tuo", "1enog").result()
"""
    done = peer.job(script)
    assert (done.status, warnings_in(done)) == (0, []), done.err
    names = ("rows1", "done1", "out1", "gone1")
    assert [(peer.folder / name).read_text() for name in names] == ["new"] * 4


def test_a_script_that_appends_to_an_unsent_file_extends_it(peer):
    script = """
import grid
def append(name):
    with open(name[::-1], "a") as file:
        file.write("new")
append("1swor")
grid.submit(append, "1tuo").result()
"""
    done = peer.job(script)
    assert (done.status, warnings_in(done)) == (0, []), done.err
    assert [(peer.folder / name).read_text() for name in ("rows1", "out1")] == ["old\nnew"] * 2


def test_a_connected_process_fails_if_a_task_misses_one_of_its_files(peer):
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
    assert done.returncode != 0
    assert "a task looked for data1/x.csv, but grid.connect() doesn't send" in done.stderr


def test_a_notebook_gets_the_error_of_a_missed_file_once_and_briefly(peer):
    (peer.folder / "k.txt").write_text("1")
    text = """
import sys, traceback, grid
sys.ps1 = ">>> "
grid.connect()
try:
    list(grid.map(lambda name: open(name).read(), ["k.txt"]))
except grid.GridError as error:
    print(len(traceback.extract_tb(error.__traceback__)), error)
"""
    done = subprocess.run(
        [sys.executable, "-c", text],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        env=peer.environment(),
        cwd=peer.folder,
    )
    assert done.stdout.startswith("1 a task looked for k.txt"), done.stderr
    assert "k.txt" not in done.stderr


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
    assert (done.status != 0, "a.bam.gz already exists" in done.err) == (True, True), done.err
    assert (peer.folder / "a.bam.gz").read_text() == "precious"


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


@sees_programs
@pytest.mark.parametrize("header", ["run value", "run", "run|value"])
def test_a_header_is_recognized_by_how_it_was_written(peer, header):
    table = f"h=; [ -f t.csv ] || h='{header}\\n'; printf \"$h%s\\n\" $0 >> t.csv"
    log = "echo start >> log; echo $0 >> log; printf 'begin\\n%s\\n' $0 >> records"
    done = peer("submit", "--array", "1-3", "--", "sh", "-c", f"{table}; {log}", "{}")
    assert (peer.folder / "t.csv").read_text() == f"{header}\n1\n2\n3\n"
    assert (peer.folder / "records").read_text() == "begin\n1\nbegin\n2\nbegin\n3\n"
    assert (peer.folder / "log").read_text() == "start\n1\nstart\n2\nstart\n3\n"
    assert "several tasks began 't.csv' with the same line" in done.err


@sees_programs
def test_programs_that_read_and_append_to_a_log_keep_their_rows_in_each_run(peer):
    line = ["--array", "1-2", "--", "sh", "-c", "grep -qs error run.log; echo $0 >> run.log", "{}"]
    first, second = peer("submit", *line), peer("submit", *line)
    assert (first.status, second.status) == (0, 0), second.err
    assert (peer.folder / "run.log").read_text() == "1\n2\n1\n2\n"
    assert "several tasks found 'run.log' missing" in first.err
    assert "'run.log' while other tasks changed" in second.err


def test_no_version_is_lost_if_programs_create_a_file_that_they_would_append_to(peer):
    line = "if [ -f all ]; then echo row$0 >> all; else echo row$0 > all; fi"
    done = peer("submit", "--array", "1-3", "--", "sh", "-c", line, "{}")
    paths = [peer.folder / "all", *peer.folder.glob("grid-versions/*")]
    assert sorted(path.read_text() for path in paths) == ["row1\n", "row2\n", "row3\n"]
    assert "several tasks wrote 'all'" in done.err


@pytest.mark.parametrize("content", [None, "", "first\n"])
@pytest.mark.parametrize(
    "use",
    [
        "file = open('ids', 'a+'); file.seek(0); print(len(file.read()), file=file); file.close()",
        "file = open('ids', 'a+'); print(n, file=file); file.seek(0); file.read(); file.close()",
        pytest.param(
            "os.system('''perl -e 'open F, \"+>>ids\"; seek F, 0, 0; <F>; print F \"x\"' ''')",
            marks=sees_programs,
        ),
    ],
    ids=["reads first", "appends first", "program"],
)
def test_a_task_that_reads_through_its_appending_descriptor_is_told(peer, use, content):
    create = "" if content is None else f"with open('ids', 'w') as file: file.write({content!r})"
    script = f"import os, grid\n{create}\ndef use(n):\n    {use}\nlist(grid.map(use, range(3)))"
    done = peer.job(script)
    assert "'ids' while other tasks changed that file" in done.err


@pytest.mark.parametrize("read", ["cat ids", "wc -c < ids", "grep -q 1 ids"])
def test_a_program_that_reads_an_empty_file_to_which_others_append_is_told(peer, read):
    lines = ["echo 1 >> ids", f"{read}; true"]
    done = peer.job(f"import os, grid\nopen('ids', 'w').close()\n[*grid.map(os.system, {lines})]")
    assert "'ids' while other tasks changed that file" in done.err


def test_a_listing_is_not_blamed_for_missing_the_logs_of_slurm(peer):
    (peer.folder / "job.sh").write_text(
        "#!/bin/bash\n#SBATCH --array=1-3 -o run-%a.log -e run-%a.err\necho case_* $$ $RANDOM\n"
    )
    for done in peer("submit", "job.sh"), peer("submit", "job.sh"):
        assert (done.status, "run-" in " ".join(warnings_in(done))) == (0, False), done.err
        assert "did not see" not in done.err


def test_tasks_that_meet_outside_the_rule_are_told(peer):
    script = """
import grid
def journal(n):
    open("journal").read()
    with open("journal", "a") as file:
        print(n, file=file)
    open("journal").read()
open("journal", "w").close()
list(grid.map(journal, range(3)))
"""
    done = peer.job(script)
    assert (peer.folder / "journal").read_text() == "0\n1\n2\n"
    assert "'journal' while other tasks changed that file" in done.err


FILL = """
import os, pathlib, tempfile, grid
def fill(path, text):
    {}
with tempfile.{} as made:
    path = getattr(made, "name", made)
    {}
    for text in "ab":
        grid.options(tags=["away"]).submit(fill, path, text).exception()
    print(sorted(os.listdir(path)) if path is made else made.read())
"""
FILE, FOLDER = "NamedTemporaryFile('w+')", "TemporaryDirectory()"
APPEND = "with open(path, 'a') as file: file.write(text)"


@pytest.mark.parametrize(
    ("write", "expected"),
    [("pathlib.Path(path).write_text(text * 200_000)", "b" * 200_000), (APPEND, "ab")],
    ids=["overwritten", "appended"],
)
def test_temporary_file_that_tasks_fill_arrives_whole(peer, write, expected):
    done = peer.job(FILL.format(write, FILE, ""))
    assert (done.status, done.out) == (0, f"{expected}\n"), done.err


@pytest.mark.parametrize(
    ("write", "made", "before", "expected"),
    [
        (APPEND, FILE, "pathlib.Path(path).write_text('h')", "hab"),
        ("os.system(f'printf {text} > {path}')", FILE, "", "b"),
        (
            "open(path, 'w').close() if text == 'a' else os.system(f'printf b > {path}')",
            FILE,
            "",
            "b",
        ),
        ("os.makedirs(f'{path}/{text}')", FOLDER, "", ["a", "b"]),
        ("open(f'{path}/{text}', 'w').close()", FOLDER, "", ["a", "b"]),
    ],
)
def test_lost_temporary_data_fails_a_script_that_ignores_errors(
    peer, write, made, before, expected
):
    (peer.folder / "job.py").write_text(FILL.format(write, made, before))
    done = peer("submit", "job.py")
    # Without a sandbox, the two peers of this test share their temporary folder.
    is_lost = done.out != f"{expected}\n"
    assert (done.status != 0, "copy of the temporary" in done.err) == (is_lost, is_lost), done.err


@pytest.mark.parametrize(
    "write",
    [
        "print(1, file=open('link', 'a'))",
        pytest.param("os.system('echo 1 >> link')", marks=sees_programs),
        "os.system('(echo old; echo 1) > link')",
    ],
    ids=["Python", "a program appends", "a program overwrites"],
)
@pytest.mark.parametrize("caller", ["edit()", "grid.submit(edit).result()"])
def test_a_write_through_a_hard_link_that_is_removed_again_is_kept(peer, write, caller):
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
def test_a_job_that_writes_to_one_of_the_users_links_fails(peer, line):
    (peer.folder / "current").symlink_to("notes")
    (peer.folder / "other").symlink_to("done1")
    peer.script("open('current', 'a').write('new\\n'); print(open('other').read(), end='')")
    done = peer("submit", "--file", "other", *line)
    assert (done.status != 0, done.out) == (True, "old\n")
    assert "the job changed current, which on your machine is linked" in done.err
    # The grid has failed the script, whereas the command itself has succeeded.
    (changed,) = peer.folder.glob("grid-*/unfinished/current" if len(line) == 1 else "current")
    assert changed.read_text() == "old\nnew\n"


STILL_WRITING = """
import grid, os
def read(_):
    return os.path.exists("partial.txt") and open("partial.txt").read()
file = open("partial.txt", "w")
print("row", file=file, flush=True)
print(grid.submit({}).result())
"""


@pytest.mark.parametrize("call", ["read, 1", "read, grid.submit(int)", "str, grid.submit(read, 1)"])
def test_a_task_that_reads_a_file_which_the_script_still_writes_fails(peer, call):
    done = peer.job(STILL_WRITING.format(call))
    assert done.status == 1
    assert "while the script had it open for writing" in done.err
