"""A program with --resumable continues from the files that it has left."""

import json
import re
import signal
import textwrap

import pytest

from grid.worker.sandbox.probe import probe
from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import lab, queue
from tests.e2e.resuming import time_limits
from tests.e2e.resuming.interruptions import await_snapshot, said, snapshot_time

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

PROGRAM = """
import os, signal, sys, time
from pathlib import Path

control, attempt = Path(os.environ["CONTROL"]), os.environ["GRID_ATTEMPT"]

def note(event):
    with open(control / "events", "a") as events:
        print(event, file=events)

def wait_for(name):
    while not (control / name).exists():
        time.sleep(0.05)

def save(name, text):
    Path(name).write_text(text)

def load(name):
    return Path(name).read_text()

exec(load(control / f"attempt-{attempt}"))
"""


class Story:
    """A program whose attempts run the given texts."""

    def __init__(self, folder):
        self.folder = folder
        self.options = "--env", f"CONTROL={folder}"
        (folder / "events").touch()

    def begin(self, peer, attempts, *words):
        for number, text in enumerate(attempts):
            (self.folder / f"attempt-{number}").write_text(textwrap.dedent(text))
        peer.script(PROGRAM, "train.py")
        return queue(peer, "--resumable", *self.options, *(words or ["train.py"]))

    @property
    def events(self):
        return (self.folder / "events").read_text().split()

    def reaches(self, event, count=1):
        until(lambda: self.events.count(event) >= count, f"the program has noted {event}")

    def allow(self, name):
        (self.folder / name).touch()


@pytest.fixture
def story(tmp_path):
    return Story(tmp_path)


def is_safe(peer, job):
    until(lambda: snapshot_time(peer, job), "a snapshot is safe")


def desks(grid, *options, slots=None):
    """Return a laptop, a desk that takes the next job, and a paused one."""
    grid.options += options
    laptop = grid.home("laptop").start("--no-work")
    first, second = (grid.home(name).start(laptop.invite, slots=slots) for name in ("one", "two"))
    assert second("pause").status == 0
    return laptop, first, second


@pytest.mark.parametrize(("sandbox", "slots"), [("on", 1), ("off", 64)])
def test_other_machine_continues_with_every_kind_of_change(grid, story, sandbox, slots):
    has_sandbox = sandbox == "on" and not probe().why
    if sandbox == "off":
        grid.wrapper = ["env", "GRID_SANDBOX=off"]
    laptop, first, second = desks(grid, "--trust", "all", slots=slots)
    laptop.script("old", "gone.txt")
    before = """
        os.remove("gone.txt")
        os.makedirs("deep/empty")
        save(".state", os.path.abspath("deep/model"))
        save("deep/model", "half" * 10_000)
        os.utime("deep/model", (5, 5))
        os.chmod("deep/model", 0o440)
        os.symlink(os.path.abspath("deep/model"), "best")
        log = open("log", "a", buffering=1)
        print("one", file=log), print("first"), print("bar", end="", file=sys.stderr)
        wait_for("never")
    """
    after = f"""
        assert sorted(os.listdir()) == [".state", "best", "deep", "log", "train.py"]
        status = os.stat("best")
        assert (status.st_mtime, status.st_mode & 0o777, os.listdir("deep/empty")) == (5, 0o440, [])
        assert not {has_sandbox} or load(".state") == os.path.abspath("deep/model")
        save("log", load("log") + "two")
        print("second")
    """
    job = story.begin(laptop, [before, after], "--file", "gone.txt", "train.py")
    is_safe(laptop, job)
    until(lambda: laptop("logs", job).out == "first\n", "the log has the output so far")
    assert laptop("result", job, "--now", "-o", "early").status == 0
    assert (laptop.folder / "early/log").read_text() == "one\n"
    first.kill()
    assert second("resume").status == 0
    assert laptop("wait", job).status == 0, laptop("logs", job).err
    runs(laptop("result", job, "-o", "got"), "first\nsecond\n")
    assert re.match(
        r"bar\ngrid: the program starts again on two. Its files were restored from the snapshot "
        r"that one took at .* UTC\n",
        laptop("logs", job).said,
    )
    assert (laptop.folder / "got/log").read_text() == "one\ntwo"
    assert (laptop.folder / "got/best").read_text() == "half" * 10_000


TEARS = """
    signal.signal(signal.SIGTERM, lambda *_: (save("model", ""), sys.exit(0)))
    save("model", "whole")
    wait_for("never")
"""


@pytest.mark.parametrize("status", [0, 3])
def test_failure_after_a_torn_save_is_repeated_and_then_tries_the_quiet_snapshot(
    grid, story, status
):
    laptop, first, second = desks(grid)
    reads = f'note(len(load("model"))); sys.exit({status} if load("model") else 1)'
    job = story.begin(laptop, [TEARS, *[reads] * 4])
    is_safe(laptop, job)
    assert first("pause").status == second("resume").status == 0
    assert laptop("wait", job).status == status
    assert story.events == ["0", "0", "5"]
    log = said(laptop("logs", job))
    assert (log.count("starts again on"), log.count("may be torn")) == (3, 1)
    assert "saw it fail" in said(laptop("status", job))


def test_retry_gets_the_newest_save_after_failures_that_had_another_cause(grid, story):
    (desk,) = lab(grid, 1)
    saves = 'save("model", "1"); wait_for("next"); save("model", "2"); note("2"); wait_for("never")'
    needs_data = 'os.mkdir(f"run{attempt}"); load(control / "data"); print("from", load("model"))'
    job = story.begin(desk, [saves, *[needs_data] * 20])
    until(lambda: "only peer0 has it" in said(desk("status", job)), "there is a snapshot")
    story.allow("next")
    story.reaches("2")
    assert desk("pause").status == desk("resume").status == 0
    assert desk("wait", job).status == 1
    assert "failed with each of its snapshots" in said(desk("logs", job))
    story.allow("data")
    assert desk("retry", job, *story.options).out.endswith("from 2\n")


def test_stop_within_a_save_continues_from_the_previous_one_and_names_open_files(grid, story):
    laptop, first, second = desks(grid)
    tears = """
        log, appended = open("log", "w"), open("appended", "a")
        save("model", "whole")
        note("saved")
        wait_for("tear")
        model = open("model", "w")
        note("tearing")
        wait_for("never")
    """
    job = story.begin(laptop, [tears, 'print(load("model"))'])
    story.reaches("saved")
    is_safe(laptop, job)
    story.allow("tear")
    story.reaches("tearing")
    assert first("pause").status == second("resume").status == 0
    runs(laptop("result", job), "whole\n")
    log = laptop("logs", job).err
    assert "in the middle of overwriting model" in log
    assert "perhaps incomplete: log\n" in log


def test_signal_that_interrupts_an_open_does_not_lose_the_save(grid, story):
    desk = grid.home().start(slots=1)
    reopens = """
        stops = []
        signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
        is_first = all(os.fork() for _ in range(15))
        note("running")
        while not stops:
            open("log", "a").close()
        save("model", "at the signal") if is_first else None
    """
    job = story.begin(desk, [reopens, 'print(load("model"))'])
    story.reaches("running", 16)
    assert desk("pause").status == desk("resume").status == 0
    runs(desk("result", job), "at the signal\n")


@pytest.mark.parametrize("sandbox", ["on", "off"])
def test_state_outside_the_folder_is_told_once(grid, story, sandbox):
    if sandbox == "off":
        grid.wrapper = ["env", "GRID_SANDBOX=off"]
    desk = grid.home().start("--trust", "all", slots=2)
    writes = """
        import shutil
        os.makedirs(folder := f"/tmp/backup-{os.urandom(8).hex()}")
        while not (control / "end").exists():
            with open(f"{folder}/state", "w") as file:
                time.sleep(0.5)
        shutil.rmtree(folder)
    """
    job = story.begin(desk, [writes], "--array", "1-2", "train.py", "{}")
    until(lambda: "in no snapshot" in said(desk("logs", job)), "the job warns")
    story.allow("end")
    assert desk("wait", job).status == 0
    assert said(desk("logs", job)).count("in no snapshot") == 1


def test_list_names_only_the_machine_that_has_taken_over_from_a_paused_one(grid, story):
    laptop, first, second = desks(grid)
    attempt = 'save("model", "1"); note("begun"); wait_for("never")'
    story.begin(laptop, [attempt, attempt])
    story.reaches("begun")
    assert first("pause").status == second("resume").status == 0
    story.reaches("begun", 2)
    for peer in laptop, first, second:
        until(lambda peer=peer: re.search(r"  two \(restarted", peer("jobs").out), "two is listed")


def test_laptop_that_was_off_shows_the_resumption_between_the_attempts(grid, story):
    laptop, first, second = desks(grid)
    before = 'print("first", flush=True); save("model", "1"); wait_for("never")'
    job = story.begin(laptop, [before, 'wait_for("go"); print("second")'])
    until(lambda: laptop("logs", job).out == "first\n", "the log has the output so far")
    laptop.kill()
    assert first("pause").status == second("resume").status == 0
    until(lambda: "starts again on" in second("logs", job).err, "the program has resumed")
    story.allow("go")
    assert second("wait", job).status == 0
    # Once no machine has the job's log, the laptop must fetch the two streams separately.
    for peer in first, second:
        until(lambda peer=peer: any((peer.home / "jobs").glob(f"{job}*/end")), "it is archived")
        peer.stop()
        peer.start()
    laptop.start()
    (folder,) = (laptop.home / "jobs").glob(f"{job}*")
    stdout = folder / "stdout"
    until(lambda: stdout.exists() and "second" in stdout.read_text(), "the laptop has stdout")
    until(lambda: not (folder / "stderr.missing").exists(), "the laptop has stderr")
    pieces = laptop("logs", "--json", job).out.splitlines()
    log = "".join(json.loads(piece)["text"] for piece in pieces)
    assert log.index("first") < log.index("starts again on") < log.index("second")


def test_handler_that_deletes_the_checkpoint_is_told(grid, story):
    laptop, first, second = desks(grid)
    deletes = TEARS.replace('save("model", "")', 'os.remove("model")')
    job = story.begin(laptop, [deletes, ""])
    is_safe(laptop, job)
    assert first("pause").status == second("resume").status == 0
    assert laptop("wait", job).status == 0
    assert "lacks most files of the one before" in said(laptop("logs", job))


def test_machine_that_was_cut_off_does_not_overwrite_its_successor(grid, story):
    laptop, first, second = desks(grid)
    stale = 'save("model", "old"); wait_for("cut"); save("model", "stale"); wait_for("never")'
    successor = 'save("model", "new"); note("saved"); wait_for("never")'
    job = story.begin(laptop, [stale, successor, *['print(load("model"))'] * 2])
    is_safe(laptop, job)
    first.will_fail()
    frozen = first.processes()
    for pid in frozen:
        pid.send(signal.SIGSTOP)
    story.allow("cut")
    assert second("resume").status == 0
    story.reaches("saved")
    until(lambda: "two" in str(laptop("logs", job).err), "the successor's record is in the log")
    for pid in frozen:
        pid.send(signal.SIGCONT)
    programs = [pid for pid in frozen if "./train.py" in pid.arguments]
    until(lambda: not any(pid.lives for pid in programs), "the replaced attempt is killed")
    assert second("pause").status == 0
    runs(laptop("result", job), "new\n")


def test_items_resume_from_their_own_files_and_their_appends_are_merged(grid, story):
    (desk,) = lab(grid, 1)
    before = """
        save(f"state-{sys.argv[1]}", sys.argv[1])
        with open("results.csv", "a") as results:
            print(sys.argv[1], file=results)
        print("begun", sys.argv[1])
        sys.exit(1)
    """
    after = 'print("ended", load(f"state-{sys.argv[1]}"), len(os.listdir()))'
    job = story.begin(desk, [before, after], "--retries", "1", "--array", "1-3", "train.py", "{}")
    done = desk("result", job, "-o", "got")
    runs(done, "".join(f"begun {item}\nended {item} 3\n" for item in "123"))
    if not probe().why:
        assert (desk.folder / "got/results.csv").read_text() == "1\n2\n3\n"
        assert "warning" not in said(desk("logs", job))


def test_slurm_script_gets_its_restart_count_and_keeps_its_log(grid):
    desk, _, _ = desks(grid)
    script = """#!/bin/bash
#SBATCH --output=run.log
echo "restart ${SLURM_RESTART_COUNT:-none}"
[ -e state ] || { touch state; exit 1; }
"""
    job = queue(desk, "--resumable", "--retries", "1", desk.script(script, "run.sbatch"))
    assert desk("result", job, "-o", "got").status == 0
    assert "stays on" not in said(desk("logs", job))
    first, line, second = (desk.folder / "got/run.log").read_text().splitlines()
    assert (first, "restored" in line, second) == ("restart none", True, "restart 1")


@pytest.mark.parametrize("end", ["cancel", "task-timeout", "failure"])
def test_retry_continues_from_the_last_snapshot_after_its_machine_is_gone(grid, story, end):
    if end == "task-timeout":
        time_is_up = time_limits.take_control(grid, story.folder / "site")
    laptop, first, second = desks(grid)
    saves = f"""
        signal.signal(signal.SIGTERM, lambda *_: (save("model", "last"), sys.exit(0)))
        note("begun")
        sys.exit(save("model", "last") or 2) if {end == "failure"} else wait_for("never")
    """
    options = ["--task-timeout", time_limits.LIMIT] if end == "task-timeout" else []
    job = story.begin(laptop, [saves, 'print(load("model"))'], *options, "train.py")
    story.reaches("begun")
    if end == "cancel":
        assert laptop("cancel", job).status == 0
    elif end == "task-timeout":
        time_is_up.touch()
        assert laptop("wait", job).status == 124
        time_is_up.unlink()
    assert laptop("wait", job).status != 0
    first.kill()
    assert second("resume").status == 0
    retry = laptop("retry", "-d", job, *story.options).out.strip()
    runs(laptop("result", retry), "last\n")


EDITS_ITS_INPUTS = """
import sys
for name in ("settings.txt", "data.txt"):
    print(open(name).read(), sys.argv[1], flush=True)
    open(name, "a").write("+")
sys.exit(sys.argv[1] == "fail")
"""


def test_reuse_continues_with_new_arguments_and_keeps_the_users_edits(grid):
    (desk,) = lab(grid, 1)
    desk.script("bad", "settings.txt")
    desk.script("rows", "data.txt")
    job = queue(desk, "--resumable", desk.script(EDITS_ITS_INPUTS), "fail")
    assert "--reuse" in desk("wait", job).err
    status = desk("status", job)
    assert f"grid retry {job[:8]}" in status.err
    assert "--task" not in status.out
    assert "one task took" not in status.out
    assert f"grid logs {job[:8]}" in desk("logs", job, "--task", "0:0").err
    assert "bad+ fail\nrows+ fail" in desk("retry", job).out
    status = desk("status", job)
    assert "It was retried as" in status.err
    assert f"grid retry {job[:8]}" not in status.err
    desk.script("good", "settings.txt")
    assert "Add --resumable" in said(desk("submit", "--reuse", job, "job.py", "pass"))
    done = desk("submit", "--resumable", "--reuse", job, "job.py", "pass")
    assert done.out == "bad fail\nrows fail\ngood pass\nrows+ pass\n"
    assert "with your edited " in said(done)


def test_item_does_not_continue_from_the_files_of_another(grid):
    (desk,) = lab(grid, 1)
    script = desk.script('import os, sys; print(os.listdir()); open(sys.argv[1], "w"); exit(1)')
    job = queue(desk, "--resumable", "--each-value", "a,b", script, "{}")
    assert desk("wait", job).status == 1
    done = desk("submit", "--resumable", "--reuse", job, "--each-value", "c", script, "{}")
    assert (done.out, "from the submitted files" in said(done)) == ("['job.py']\n", True)


def test_status_and_leave_say_what_is_not_safe(grid, story):
    (desk,) = lab(grid, 1)
    job = story.begin(desk, ['wait_for("save"); save("model", "1"); wait_for("never")', ""])
    until(lambda: "there is no snapshot yet" in said(desk("status", job)), "the status warns")
    story.allow("save")
    until(lambda: "only peer0 has it" in said(desk("status", job)), "the snapshot has no copy")
    assert "snapshot of train.py stays on this machine" in said(desk("leave"))


def test_program_without_room_for_a_snapshot_goes_on_with_a_warning(grid, story):
    desk = grid.home().start("--scratch", "70M")
    grows = """
        while not (control / "end").exists():
            Path("model").write_bytes(os.urandom(25 << 20))
            time.sleep(2)
    """
    job = story.begin(desk, [grows])
    until(lambda: "leaves no room" in said(desk("status", job)), "the status warns")
    story.allow("end")
    assert desk("wait", job).status == 0


def test_holds_never_count_as_interrupted_calls(grid, story):
    laptop, _, _ = desks(grid)
    (laptop.folder / "input.bin").write_bytes(b"x" * (65 << 20))
    opens = """
        import ctypes, mmap
        libc = ctypes.CDLL(None)
        save("map", "0" * 4096)
        with open("map", "r+b") as file:
            memory = mmap.mmap(file.fileno(), 0)
        while not (control / "end").exists():
            memory[:8] = os.urandom(8)
            for name, flags in ((b"input.bin", os.O_RDONLY), (b"map", os.O_RDWR)) * 100:
                assert (descriptor := libc.open(name, flags)) >= 0
                assert name == b"map" or os.pread(descriptor, 1, 64 << 20) == b"x"
                os.close(descriptor)
        print("ended in attempt", attempt)
    """
    job = story.begin(laptop, [opens, opens], "--file", "input.bin", "train.py")
    for _ in range(3):
        await_snapshot(laptop, job)
    story.allow("end")
    runs(laptop("result", job), "ended in attempt 0\n")


def test_program_in_place_gets_its_attempt_and_no_copy(grid, story):
    (desk,) = lab(grid, 1)
    attempts = ['save("model", "1"); sys.exit(1)', 'print(load("model"), attempt)']
    job = story.begin(desk, attempts, "--in-place", "--retries", "1", "train.py")
    runs(desk("result", job), "1 1\n")
    assert "has the files that it has left" in said(desk("logs", job))


POOL = """
import multiprocessing, os
def parent(_): return os.getppid()
with multiprocessing.get_context("fork").Pool(2) as pool:
    print(set(pool.map(parent, range(9))) == {os.getpid()})
"""


def test_combinations_are_right_or_refused(one):
    runs(one.job(POOL, "--resumable", "--as-is"), "True\n")
    done = one.job("import grid\nprint(list(grid.map(abs, [1])))", "--resumable")
    assert (done.status, "grid.checkpoint" in said(done)) == (2, True)
    for options in (["--verify", "quorum:2"], ["-m"], ["-d", "--script-on", "here"]):
        done = one.job("", "--resumable", *options)
        assert (done.status, "--resumable" in done.err) == (2, True)


@pytest.mark.skipif(bool(probe().why), reason="it needs a sandbox")
def test_program_beyond_scratch_is_tried_once_on_each_machine(grid, story):
    laptop, _, second = desks(grid, "--scratch", "20M")
    assert second("resume").status == 0
    grows = 'note("began"); Path("big").write_bytes(bytes(50 << 20)); wait_for("never")'
    for attempt in range(9):
        (story.folder / f"attempt-{attempt}").write_text(grows)
    # The laptop leads this job. A leader that exceeds its own limit fails the job at once.
    done = laptop.job(PROGRAM, "--resumable", *story.options)
    assert (done.status, "use grid set --scratch" in done.err) == (125, True)
    assert story.events == ["began"] * 2
