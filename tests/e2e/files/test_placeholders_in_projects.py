"""Tests placeholders in large, linked and nested projects, and in jobs that are continued."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from grid.platform import features, open_filter
from grid.platform.features import HAS_PROC
from grid.worker.processes import placeholder_folders
from tests.e2e.files.test_placeholders import (
    FILES,
    WAYS,
    assert_as_at_home,
    assert_stopped,
    machines,
    peer,
    project,
    sandboxed,
    submit,
    write_script,
)
from tests.e2e.grids import runs, until
from tests.e2e.survival.jobs import see_each_other

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not HAS_PROC, reason="needs inotify")]
__all__ = ["machines", "peer"]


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


MAKEFILE = """
test: greet ; @./greet
greet: ; @printf '#!/bin/sh\\necho hello\\n' >$@; chmod +x $@; echo row >> `echo gol | rev`
"""


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_shell_code_that_no_program_reads_may_stay_unsent(peer):
    (peer.folder / "Makefile").write_text("all:\n\t@echo hello\nother:\n\tcd $(D); sh helper.sh\n")
    (peer.folder / "tools").mkdir()
    for name in "Makefile", "helper.sh":
        (peer.folder / "tools" / name).write_text("exit 1\n")
    runs(peer("submit", "--", "make"), "hello\n")


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_a_second_build_gets_the_results_of_the_first_and_nothing_else(peer):
    (peer.folder / "Makefile").write_text(MAKEFILE)
    runs(peer("submit", "--", "make", "test"), "hello\n")
    runs(peer("submit", "--", "make", "test"), "hello\n")
    assert (peer.folder / "log").read_text() == "old\nrow\n"
    listed = peer("submit", "--dry-run", "--", "make", "test").err
    assert ("  greet  (" in listed, "  log  (" in listed) == (True, False)


@pytest.mark.skipif(not shutil.which("make"), reason="needs make")
def test_a_grid_is_not_sent_the_results_of_a_local_one(peer):
    (peer.folder / "Makefile").write_text(MAKEFILE)
    runs(peer("submit", "--local", "1", "--", "make", "test"), "hello\n")
    assert_stopped(peer("submit", "--", "make", "test"), "greet")
