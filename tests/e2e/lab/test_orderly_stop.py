"""Commands and scripts without calls get SIGTERM first, and their restarts are told."""

import pytest

from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import lab, queue

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

TRAIN = """
import os, signal, sys, time

def note(event):
    with open(os.path.join(os.environ["CONTROL"], "events"), "a") as events:
        print(event, file=events)

def wait_for(name):
    while not os.path.exists(os.path.join(os.environ["CONTROL"], name)):
        time.sleep(0.05)

def save(number, frame):
    note("signal")
    wait_for("may-exit")
    open("model", "w").write("partial")
    note("saved")
    sys.exit(0)

signal.signal(signal.SIGTERM, save)
print("training", flush=True)
note("start")
wait_for("may-finish")
open("model", "w").write("whole")
print("trained")
"""
AS_COMMAND, AS_SCRIPT = ("--", "python", "train.py"), ("train.py",)
either_form = pytest.mark.parametrize("form", [AS_COMMAND, AS_SCRIPT], ids=["command", "script"])


class Training:
    """A program that saves its state at SIGTERM and then exits with 0, as Lightning does."""

    def __init__(self, folder):
        self._folder = folder
        self.options = "--env", f"CONTROL={folder}"
        (folder / "events").touch()

    def begin(self, peer, *words):
        peer.script(TRAIN, "train.py")
        job = queue(peer, *self.options, *words)
        self.reaches("start")
        return job

    @property
    def events(self):
        return (self._folder / "events").read_text().split()

    def reaches(self, *events):
        until(lambda: self.events == list(events), f"the program has noted {events}")

    def allow(self, what):
        (self._folder / f"may-{what}").touch()


@pytest.fixture
def training(tmp_path):
    return Training(tmp_path)


def said(done):
    return " ".join((done.out + done.err).split())


@pytest.mark.parametrize("slots", [1, 64])
def test_cancelled_command_keeps_its_files_aside_and_is_not_done(grid, training, slots):
    desk = grid.found(slots=slots)
    desk.script("mine", "model")
    job = training.begin(desk, *AS_COMMAND)
    cancelling = desk.begin("cancel", job)
    training.reaches("start", "signal")
    training.allow("exit")
    assert cancelling.finish().status == 0
    done = desk("result", job, "-o", ".")
    assert (desk.show(job)["state"], done.out) == ("cancelled", "training\n")
    assert "unfinished" in done.err
    assert (desk.folder / "model").read_text() == "mine"
    assert (desk.folder / f"grid-{job[:8]}/unfinished/model").read_text() == "partial"
    training.allow("finish")
    assert desk("retry", job, *training.options).status == 0
    assert training.events == ["start", "signal", "saved", "start"]


def test_cancelled_script_saves_its_state_and_has_not_succeeded(grid, training):
    desk = grid.found()
    job = training.begin(desk, *AS_SCRIPT)
    training.allow("exit")
    assert desk("cancel", job).status == 0
    assert training.events == ["start", "signal", "saved"]
    assert desk.show(job)["state"] == "cancelled"


@either_form
@pytest.mark.parametrize("event", ["pause", "leave"])
def test_program_is_stopped_in_order_and_its_restart_is_told(grid, training, form, event):
    laptop = grid.home().start("--no-work")
    first = grid.join(laptop, "--name", "first")
    job = training.begin(laptop, "--script-on", "any", *form)
    grid.join(laptop, "--name", "second")
    until(lambda: len(laptop.show(job)["replicas"]) == 3, "the second desk has a copy")
    stopping = first.begin(event)
    training.reaches("start", "signal")
    training.allow("exit")
    assert stopping.finish().status == 0
    training.reaches("start", "signal", "saved", "start")
    why = {"pause": "first began to rest", "leave": "first left the grid"}[event]
    until(lambda: why in said(laptop("status", job)), "the status has the restart")
    training.allow("finish")
    runs(laptop("result", job, "-o", "."), "training\ntrained\n")
    done = laptop("logs", job)
    assert f"starts again, because {why}" in said(done)
    assert ("catching up" in said(done)) == (form == AS_SCRIPT)
    assert (laptop.folder / "model").read_text() == "whole"


@either_form
def test_program_is_stopped_in_order_when_its_peer_gets_sigterm(grid, training, form):
    desk = grid.found()
    job = training.begin(desk, *form)
    training.allow("exit")
    desk.stop()
    assert training.events == ["start", "signal", "saved"]
    training.allow("finish")
    done = desk.start()("result", job)
    runs(done, "training\ntrained\n")
    assert "1 restart" in said(done)


def test_next_attempt_in_place_waits_for_the_end_of_the_stopped_one(grid, training):
    first = grid.found()
    job = training.begin(first, "--in-place", *AS_COMMAND)
    second = grid.join(first)
    assert first("pause").status == 0
    training.reaches("start", "signal")
    runs(second.job("import grid; print(grid.submit(abs, -1).result())"), "1\n")
    training.allow("exit")
    training.reaches("start", "signal", "saved", "start")
    training.allow("finish")
    assert first("wait", job).status == 0


def test_pause_with_finish_lets_a_colleagues_script_finish(grid, training):
    laptop = grid.home().start("--no-work")
    desk = grid.join(laptop)
    job = training.begin(laptop, "--script-on", "any", *AS_SCRIPT)
    other = grid.join(laptop)
    assert desk("pause", "--finish").status == 0
    runs(other.job("import grid; print(grid.submit(abs, -1).result())"), "1\n")
    training.allow("finish")
    runs(laptop("result", job), "training\ntrained\n")
    assert training.events == ["start"]


def test_pause_names_the_script_that_stays(grid, training):
    (desk,) = lab(grid, 1)
    job = training.begin(desk, *AS_SCRIPT)
    assert f"grid cancel {job[:8]}" in said(desk("pause"))
    assert training.events == ["start"]


def test_interrupted_leave_says_that_the_machine_stays_and_its_program_starts_again(grid, training):
    desk = grid.found()
    job = training.begin(desk, *AS_SCRIPT)
    leaving = desk.begin("leave")
    training.reaches("start", "signal")
    leaving.interrupt()
    assert "has not left the grid" in said(leaving.finish())
    training.allow("exit")
    training.allow("finish")
    runs(desk("result", job), "training\ntrained\n")


def test_cancel_stops_all_of_its_jobs_at_once(grid, training):
    desk = grid.found(slots=2)
    first = training.begin(desk, *AS_SCRIPT)
    second = queue(desk, *training.options, *AS_COMMAND)
    training.reaches("start", "start")
    cancelling = desk.begin("cancel", first, second)
    training.reaches("start", "start", "signal", "signal")
    training.allow("exit")
    assert cancelling.finish().status == 0
    assert training.events.count("saved") == 2
