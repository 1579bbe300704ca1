"""Tests that a job in any language sees the unsent files, and stops if it needs their content.

The shell scripts decode each name with `n`, so that `grid submit` doesn't send the files.
"""

import os
import re
import shutil
import subprocess
import sys

import pytest

from grid.platform import features, open_filter
from grid.platform.features import HAS_PROC
from grid.worker.processes import placeholder_folders
from grid.worker.sandbox.probe import probe
from tests.e2e.grids import Grid, runs, until
from tests.e2e.survival.jobs import see_each_other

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


def test_a_resumable_program_continues_from_before_the_read(peer):
    line = """
        if [ -e state ]; then cat state @log; exit; fi
        echo row >> @big; echo saved > state; exit 3
    """
    assert submit(peer, "resumable", line).status == 3
    # The failed job's files have arrived, but its retries must work without them.
    (peer.folder / "state").unlink()
    (peer.folder / "big").write_text(FILES["big"])
    assert_stopped(submit(peer, "resumable", line, "--reuse", "last"), "log")
    runs(submit(peer, "resumable", line, "--reuse", "last", "--file", "log"), "saved\nold\n")
    assert (peer.folder / "big").read_text().removesuffix("row\n") == FILES["big"]


FLOOD = """
import ctypes, os, signal
from grid import submit
def flood():
    server = os.getppid()
    is_strict = "Seccomp_filters:\\t{filters}" in open("/proc/self/status").read()
    if not is_strict:
        os.kill(server, signal.SIGSTOP)
    libc = ctypes.CDLL(None)
    for _ in range(0 if is_strict else int(open("/proc/sys/fs/inotify/max_queued_events").read())):
        libc.close(libc.open(b"job.py", 0))
    opened = libc.open({name!r}[::-1], 0)
    os.kill(server, signal.SIGCONT)
    return opened > 0
print({call})
"""


@pytest.mark.skipif(os.getuid() != 0 or not open_filter.is_supported(), reason="needs root")
@pytest.mark.parametrize("peer", ["no sandbox"], indirect=True)
@pytest.mark.parametrize("is_task", [False, True])
def test_lost_events_neither_fail_a_correct_job_nor_let_zeros_pass(peer, is_task):
    # A worker has one filter anyway, and a strict process has one more.
    words = {"call": "submit(flood).result()" if is_task else "flood()", "filters": 1 + is_task}
    runs(peer.job(FLOOD.format(name=b"yp.boj", **words)), "True\n")
    assert_stopped(peer.job(FLOOD.format(name=b"gib", **words)), "big")


@sandboxed
def test_workers_share_many_placeholders(peer):
    for number in range(placeholder_folders.COPIED_MAX):
        (peer.folder / f"data/sub/{number}").write_text("x")
    line = "stat -f -c %T .; ls @data/sub | wc -l; rm @data/sub/b; echo $1 >> @log; echo $1 > @big"
    write_script(peer.folder, line)
    done = peer("submit", "--array", "1-2", "--", "bash", "run.sh", "{}")
    runs(done, f"overlayfs\n{placeholder_folders.COPIED_MAX + 1}\n" * 2)
    assert [(peer.folder / name).read_text() for name in ("log", "big")] == ["old\n1\n2\n", "2\n"]
    assert_stopped(submit(peer, "command", "cat @data/sub/7"), "data/sub/7")


@pytest.mark.parametrize(
    ("peer", "way"), [("sandbox", "item"), ("no sandbox", "script")], indirect=["peer"]
)
def test_a_large_project_is_seen_as_it_is_after_an_earlier_job(peer, way):
    for number in range(placeholder_folders.COPIED_MAX):
        (peer.folder / f"data/sub/{number}").write_text("x")
    assert_as_at_home(peer, way, "echo new > @data/sub/1; rm @data/sub/2; echo > @data/output")
    until(lambda: [*peer.home.glob("*/placeholders-*")], "the peer keeps the placeholders")
    shutil.rmtree(peer.folder.with_name("home"))
    (peer.folder / "data/output").unlink()
    (peer.folder / "data/sub/3").write_text("longer")
    (peer.folder / "data/sub/4").unlink()
    (peer.folder / "data/sub/4/inner").mkdir(parents=True)
    assert_as_at_home(peer, way, "find @data ! -type d -printf '%p %s\\n' -o -print | sort")
    assert_stopped(submit(peer, way, "cat @data/sub/1"), "data/sub/1")


@sandboxed
def test_placeholders_count_towards_no_limit_on_the_disk(grid):
    peer = grid.home()
    peer.start("--scratch", "20M", "--memory", "1G")
    project(peer.folder)
    os.truncate(peer.folder / "big", 50 << 30)
    for way in "command", "script":
        runs(submit(peer, way, "stat -c %s @big"), f"{50 << 30}\n")


@pytest.mark.clocks("failures")
@pytest.mark.parametrize("is_leader_blind", [False, True])
def test_shell_code_prefers_the_machines_that_can_watch(grid, is_leader_blind):
    blind = grid.home()
    blind.wrapper = ["env", f"{features.VARIABLE}=1"]
    watcher = grid.join(blind.start(slots=2), slots=1)
    see_each_other([blind, watcher])
    submitter = blind if is_leader_blind else watcher
    project(submitter.folder)
    write_script(submitter.folder, "sleep 0.2; [ -f @log ] && echo seen || echo unseen")
    line = "submit", "--array", "1-6", "--", "bash", "run.sh"
    runs(submitter(*line), "seen\n" * 6)
    if is_leader_blind:
        watcher.stop()
        runs(blind(*line), "unseen\n" * 6)


def test_a_linked_folder_has_placeholders(peer):
    (peer.folder / "link").symlink_to(project(peer.folder.with_name("elsewhere")))
    runs(submit(peer, "command", "ls @link/data"), "a\nsub\n")
    assert_stopped(submit(peer, "script", "cat @link/data/a"), "link/data/a")


@pytest.mark.parametrize("way", WAYS)
def test_a_link_within_the_project_stays_a_link(peer, way):
    for name, target in {"latest": "data/sub", "last": "log", "gone": "data"}.items():
        (peer.folder / name).symlink_to(target)
    assert_stopped(submit(peer, way, "cat @latest/b"), "data/sub/b")
    line = "find . -name b | wc -l; echo row >> @last; ln -sfn @data @latest; rm @gone"
    runs(submit(peer, way, line), "1\n")
    links = {path.name: os.readlink(path) for path in peer.folder.iterdir() if path.is_symlink()}
    assert links == {"latest": "data", "last": "log"}
    assert (peer.folder / "log").read_text() == "old\nrow\n"


@pytest.mark.parametrize("way", WAYS)
def test_the_project_has_placeholders_above_the_working_folder(peer, way):
    subprocess.run(["git", "init", "-q"], cwd=peer.folder, check=True)
    peer.folder /= "analysis"
    peer.folder.mkdir()
    runs(submit(peer, way, "cd ..; ls @data; stat -c %s @log"), "a\nsub\n4\n")
    assert_stopped(submit(peer, way, "cd ..; cat @data/a"), "../data/a")


@pytest.mark.parametrize("options", [[], ["--file", "log"]])
def test_a_resumed_sweep_adds_the_rows_of_its_finished_items_once(peer, options):
    line = 'printf "begin\\n$1\\n" >> @log; [ $1 = 2 ] || cat @data/a; [ $1 != 1 ] || cat @big'
    write_script(peer.folder, f"{{ {line}; }} > /dev/null")
    reuse = []
    for more in [], ["--file", "data"], ["--file", "data", "--file", "big"]:
        done = peer("submit", *options, *more, *reuse, "--array", "1-3", "--", "bash", "run.sh")
        reuse = ["--reuse", re.findall(r"^job (\w+)", done.err, re.M)[0], "--keep-results-of", "*"]
    assert done.status == 0, done.err
    assert (peer.folder / "log").read_text() == "old\nbegin\n2\nbegin\n3\nbegin\n1\n"


def test_waiting_for_a_detached_job_names_the_file_that_it_needs(peer):
    write_script(peer.folder, "cat @big")
    job = peer("submit", "-d", "run.sh").out.strip()
    assert "add --file big" in peer("wait", job).err


def test_a_listing_of_a_closed_folder_fails_the_job(peer):
    (peer.folder / "link").symlink_to(peer.folder.parent)
    # The peer's own walks can hide a single listing.
    write_script(peer.folder, "[ -d @link ] && for n in $(seq 50); do ls @link/; done")
    done = peer("submit", "script.py")
    assert (done.status != 0, "the job needs link, " in done.err) == (True, True), done.err


def test_unsent_modules_and_metadata_fail_no_job_that_has_no_use_for_them(peer):
    for name in "tempfile.py", "shutil.py", "random/__init__.py", "mine.egg-info/PKG-INFO":
        (peer.folder / name).parent.mkdir(exist_ok=True)
        (peer.folder / name).write_text("raise SystemExit\n")
    text = "import grid\nprint(grid.submit(lambda: grid.scratch().parent.is_dir()).result())"
    text += "\n__import__('importlib.metadata').metadata.entry_points()"
    runs(peer.job(text), "True\n")


def test_a_later_step_lacks_the_unsent_file_that_an_earlier_one_has_removed(peer):
    write_script(peer.folder, "rm @log")
    first = peer("submit", "-d", "--", "bash", "run.sh").out.strip()
    done = submit(peer, "command", "[ -e @log ] || echo gone; ls @data", "--after", first)
    runs(done, "gone\na\nsub\n")


LISTINGS = """
import glob, os, pathlib
def listings():
    folder = "atad"[::-1]
    for name in "z-new", "a-new":
        open(f"{folder}/{name}", "w").close()
    paths = glob.glob(f"{folder}/*"), os.scandir(folder), pathlib.Path(folder).iterdir()
    return [os.listdir(folder), *([os.path.basename(each) for each in found] for found in paths)]
"""


@pytest.mark.parametrize(
    ("call", "words"),
    [
        ("listings()", []),
        ("__import__('grid').submit(listings).result()", []),
        ("listings()", ["--resumable"]),
        ("listings()", ["--", "sh", "-c", "python job.py"]),
    ],
)
def test_python_lists_a_folder_in_its_order_at_home(peer, call, words):
    for number in range(30):
        (peer.folder / f"data/{number}.{'csv' if number % 2 else 'txt'}").write_text("x")
    expected = [*os.listdir(peer.folder / "data"), "a-new", "z-new"]
    peer.script(f"{LISTINGS}\nprint({call})")
    script = [] if "--" in words else ["job.py"]
    runs(peer("submit", "--file", "data/*.csv", *words, *script), f"{[expected] * 4}\n")


@pytest.mark.skipif(sys.version_info < (3, 14), reason="needs Python 3.14")
def test_a_read_in_another_interpreter_stops_the_job(peer):
    text = """
from concurrent.futures import InterpreterPoolExecutor
with InterpreterPoolExecutor(1) as pool:
    print(pool.submit(eval, "open('gol'[::-1]).read()", {}).result())
"""
    assert_stopped(peer.job(text), "log")
