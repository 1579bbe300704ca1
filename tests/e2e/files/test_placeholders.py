"""Tests that a job in any language sees the unsent files, and stops if it needs their content.

The shell scripts decode each name with `n`, so that `grid submit` doesn't send the files.
"""

import os
import re
import shutil
import subprocess

import pytest

from grid.platform import open_filter
from grid.platform.features import HAS_PROC
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not HAS_PROC, reason="needs inotify")]
sandboxed = pytest.mark.skipif(
    bool(probe().why) or not open_filter.is_supported(), reason="needs the sandbox"
)

FILES = {"log": "old\n", "big": "line\n" * 3000, "data/a": "1\n", "data/sub/b": "22\n", "flag": ""}
WRAPPERS = {
    "sandbox": ["env", "-u", "GRID_SHARE"],
    "no sandbox": ["env", "-u", "GRID_SHARE", "GRID_SANDBOX=off"],
    "writable share": [],
}
WAYS = {
    "command": ["--", "bash", "run.sh"],
    "item": ["--array", "1-1", "--", "bash", "run.sh"],
    "resumable": ["--resumable", "--", "bash", "run.sh"],
    "script": ["script.py"],
    "task": ["task.py"],
}
RUN = "subprocess.run(['bash', 'run.sh'], stdout=subprocess.PIPE, text=True).stdout"


@pytest.fixture(scope="module")
def machines(tmp_path_factory):
    """A function that returns the peer of one kind of machine, which it starts only once."""
    peers = {}
    with Grid(tmp_path_factory.mktemp("placeholders")) as grid:

        def machine(kind):
            if kind not in peers:
                peers[kind] = grid.home()
                peers[kind].wrapper = WRAPPERS[kind]
                peers[kind].start(slots=1)
            return peers[kind]

        yield machine


def project(folder):
    for name, text in FILES.items():
        (folder / name).parent.mkdir(exist_ok=True, parents=True)
        (folder / name).write_text(text)
    (folder / "data/a").chmod(0o750)
    os.utime(folder / "big", (1e9, 1e9))
    return folder


@pytest.fixture
def peer(machines, tmp_path, request):
    peer = machines(getattr(request, "param", "sandbox"))
    peer.folder = project(tmp_path / "project")
    return peer


def write_script(folder, line):
    code = re.sub(r"@([\w/.]+)", lambda name: f"$(n {name[1][::-1]})", line)
    (folder / "run.sh").write_text(f'n() {{ echo "$1" | rev; }}\n{code}\n')
    (folder / "script.py").write_text(f"import subprocess\nprint({RUN}, end='')\n")
    task = f"import grid, subprocess\nprint(grid.submit(lambda: {RUN}).result(), end='')\n"
    (folder / "task.py").write_text(task)


def submit(peer, way, line, *options):
    write_script(peer.folder, line)
    return peer("submit", *options, *WAYS[way])


def contents(folder):
    files = {str(path.relative_to(folder)): path for path in folder.rglob("*") if path.is_file()}
    return {name: path.read_text() for name, path in files.items() if not name.startswith("grid-")}


def assert_as_at_home(peer, way, line):
    write_script(peer.folder, line)
    home = shutil.copytree(peer.folder, peer.folder.with_name("home"))
    expected = subprocess.check_output(["bash", "run.sh"], cwd=home, text=True)
    runs(submit(peer, way, line), expected)
    assert contents(peer.folder) == contents(home)


def assert_stopped(done, name):
    assert (done.status != 0, f"the job needs {name}, which" in done.err) == (True, True), done.err


everywhere = pytest.mark.parametrize(
    ("peer", "way"),
    [
        *(("sandbox", way) for way in WAYS),
        *((kind, way) for kind in ("no sandbox", "writable share") for way in ("item", "script")),
    ],
    indirect=["peer"],
)


@everywhere
def test_a_program_lists_and_changes_unsent_files_as_at_home(peer, way):
    line = """
        find @data @log @big -type f -printf '%p %s %m %T@\\n' | sort
        [ -s @log ] || echo header >> @log
        echo row >> @log
        echo new > @big
        rm @data/a; rm -r @data/sub
        cat @flag; echo set >> @flag
        ls @data
    """
    assert_as_at_home(peer, way, line)


@everywhere
def test_a_read_stops_the_job_and_nothing_of_it_arrives(peer, way):
    done = submit(peer, way, "cat @data/sub/b > @log; echo went on")
    assert_stopped(done, "data/sub/b")
    assert "add --file data. If the job should do without it, add --without data" in done.err
    assert [path.name for path in peer.folder.glob("grid-*/**/*")] == []
    assert (peer.folder / "log").read_text() == "old\n"


@pytest.mark.parametrize(
    "line",
    [
        "cp @big copy; rm copy",
        "tar -Scf /dev/stdout @big | wc -c",
        "mv @big moved",
        "ln @big link; wc -l link; rm link",
        "mkdir new; ln @big new/link",
        "ln -s @big link; wc -l link",
        "chmod +x @big",
        "touch @big",
        "echo row >> @big; wc -l @big",
        "echo row >> @big; chmod +x @big",
        "echo row >> @big; touch -d 2001-02-03 @big",
        "echo row >> @big; sort @big > sorted; mv sorted @big",
        "printf X | dd of=@big conv=notrunc",
        "truncate -s 10 @big",
        "sed -i s/line/row/ @big",
    ],
)
@pytest.mark.parametrize("way", ["command", "script"])
def test_each_use_of_the_content_stops_the_job(peer, way, line):
    assert_stopped(submit(peer, way, line), "big")
    assert (peer.folder / "big").read_text() == FILES["big"]


@pytest.mark.parametrize("peer", WRAPPERS, indirect=True)
@pytest.mark.parametrize("way", ["command", "script", "task"])
@pytest.mark.parametrize("use", ["wc -l new/link", "echo row >> new/link"])
def test_a_placeholder_that_is_moved_by_a_hard_link_stops_the_job(peer, way, use):
    assert_stopped(submit(peer, way, f"mkdir new; ln @big new/link; rm @big; {use}"), "big")
    assert (peer.folder / "big").read_text() == FILES["big"]


@pytest.mark.parametrize(
    "line",
    [
        "rm @log; echo again >> @log",
        "rm -r @data; mkdir @data; echo new >> @data/a; ls @data",
        "echo new > part; mv part @log; cat @log",
        "echo new > @log; cat @log",
        "head -c 4 /dev/zero > @log",
        "touch @log @flag; echo row >> @log; true 2>> @big",
    ],
)
@pytest.mark.parametrize("way", ["command", "script"])
def test_what_needs_no_old_content_is_as_at_home(peer, way, line):
    assert_as_at_home(peer, way, line)


@pytest.mark.parametrize("way", WAYS)
def test_a_removed_folder_stays_only_if_it_is_made_again(peer, way):
    (peer.folder / "cache").mkdir()
    (peer.folder / "cache/old").write_text("old\n")
    runs(submit(peer, way, "rm -r @data @cache; mkdir @cache"), "")
    assert ((peer.folder / "data").exists(), os.listdir(peer.folder / "cache")) == (False, [])


def test_each_command_starts_with_the_placeholders_that_another_has_changed(peer):
    line = "ls @data; stat -c %s @log; echo $1 >> @log; rm -r @data"
    write_script(peer.folder, line)
    runs(peer("submit", "--array", "1-3", "--", "bash", "run.sh", "{}"), "a\nsub\n4\n" * 3)
    assert (peer.folder / "log").read_text() == "old\n1\n2\n3\n"
    assert [name for name in contents(peer.folder) if name.startswith("data")] == []


@pytest.mark.parametrize("peer", WRAPPERS, indirect=True)
@pytest.mark.parametrize("options", [[], ["--resumable"]])
def test_a_command_sees_the_inputs_of_the_others_but_reads_only_its_own(peer, options):
    (peer.folder / "in").mkdir()
    for name in "a", "bb", "ccc":
        (peer.folder / f"in/{name}").write_text(name)
    each = "submit", *options, "--each", "in/*", "--", "sh", "-c"
    line = (
        "cat $0; echo $(stat -c %s $(dirname $0)/*); case $0 in *a) rm $0;; *b) echo >> $0;; esac"
    )
    failed = peer(*each, "cat $(dirname $0)/* || true", "{}")
    assert (failed.status, "the job needs in/" in failed.err) == (1, True), failed.err
    runs(peer(*each, line, "{}"), "a1 2 3\nbb1 2 3\nccc1 2 3\n")
    assert contents(peer.folder / "in") == {"bb": "bb\n", "ccc": "ccc"}


def test_changes_reach_later_tasks_and_an_extended_file_stays_guarded(peer):
    text = """
import grid, subprocess
def run(line):
    return subprocess.run(line[::-1], shell=True, capture_output=True, text=True).stdout
run("gol >> 1 ohce ;bus/atad r- mr")
grid.submit(run, "gol >> 2 ohce ;gib > wen ohce").result()
print(run("gib tac"), grid.submit(run, "atad sl ;gib tac").result(), end="")
"""
    runs(peer.job(text), "new\n new\na\n")
    assert (peer.folder / "log").read_text() == "old\n1\n2\n"
    for reader in 'run("gol tac")', 'grid.submit(run, "gol tac").result()':
        assert_stopped(peer.job(text + reader), "log")


@pytest.mark.parametrize("peer", WRAPPERS, indirect=True)
def test_python_finds_the_whole_size_of_a_file_that_it_appends_to(peer):
    text = """
import os, grid
def add(row):
    with open("gol"[::-1], "a") as file:
        file.write(row if file.tell() else "header")
    return os.path.getsize(file.name)
print(add("a"), grid.submit(add, "b").result(), add("c"))
"""
    runs(peer.job(text), "5 6 7\n")
    assert (peer.folder / "log").read_text() == "old\nabc"


@pytest.mark.parametrize("peer", WRAPPERS, indirect=True)
def test_all_rows_that_tasks_append_to_an_empty_unsent_file_arrive(peer):
    (peer.folder / "rows").touch()
    text = """
import grid
def add(row):
    with open("swor"[::-1], "a") as file:
        file.write(row)
list(grid.map(add, "abc"))
"""
    runs(peer.job(text), "")
    assert (peer.folder / "rows").read_text() == "abc"


def test_rows_that_follow_a_tasks_removal_of_a_log_replace_the_old_ones(peer):
    text = """
import grid, subprocess
def run(line):
    subprocess.run(line[::-1], shell=True)
grid.submit(run, "gol mr").result()
list(grid.map(run, ["gol >> 1 ohce", "gol >> 2 ohce"]))
"""
    runs(peer.job(text), "")
    assert (peer.folder / "log").read_text() == "1\n2\n"


def test_a_caught_failure_of_a_task_fails_the_job_and_is_not_reused(peer):
    text = """
import contextlib, grid, subprocess
def count(name):
    return subprocess.getoutput(f"grep -c line {name[::-1]}")
with contextlib.suppress(Exception):
    print(grid.submit(count, "gib").result())
"""
    done = peer.job(text)
    assert_stopped(done, "big")
    runs(peer.job(text, "--reuse", "last", "--file", "big"), "3000\n")


@pytest.mark.parametrize("is_task", [False, True])
def test_a_crash_after_a_mapped_read_names_the_file(peer, is_task):
    text = f"""
import ctypes, grid
def work():
    libc = ctypes.PyDLL(None)
    libc.mmap(None, ctypes.c_size_t(10), 1, 1, libc.open(b"gib"[::-1], 0), ctypes.c_long(0))
    open("gol"[::-1], "w").close()
    ctypes.string_at(0)
{"grid.submit(work).result()" if is_task else "work()"}
"""
    assert_stopped(peer.job(text), "big")
    assert (peer.folder / "log").read_text() == "old\n"


def test_zeros_are_not_written_to_the_grids_file_system(peer):
    text = """
import ctypes, grid
libc = ctypes.PyDLL(None)
data = ctypes.create_string_buffer(4)
libc.read(libc.open(b"gol"[::-1], 0), data, 4)
with grid.open("grid://zeros", "wb") as file:
    file.write(data.raw)
"""
    assert_stopped(peer.job(text), "log")
    assert "zeros" not in peer("ls").out


@sandboxed
@pytest.mark.parametrize("peer", ["writable share"], indirect=True)
@pytest.mark.parametrize("way", ["command", "script"])
def test_no_zeros_reach_a_writable_share(peer, tmp_path, way):
    leak = tmp_path / "leak"
    assert_stopped(submit(peer, way, f"cat @big > {leak}"), "big")
    assert leak.read_bytes() == b""
