"""A shutdown, which signals all of a peer's processes at once, is an orderly stop."""

import signal

import pytest

from tests.e2e.grids import runs, until
from tests.e2e.lab.labs import queue
from tests.e2e.lab.test_orderly_stop import TRAIN, Training, either_form
from tests.e2e.resuming.test_resuming import Story, desks

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

SESSION, SERVICE = (signal.SIGTERM, signal.SIGHUP), (signal.SIGTERM,)


def shut_down(peer, signals, then=lambda: None):
    """Signal each process as systemd does, call `then`, and wait until all have ended."""
    processes = peer.processes()

    def send(_):
        for pid in processes:
            for number in signals:
                pid.send(number)
        then()

    peer.end(send)


@pytest.mark.parametrize(("sandbox", "slots"), [("on", 1), ("off", 64)])
def test_other_machine_gets_the_save_of_a_program_that_exits_with_0(grid, tmp_path, sandbox, slots):
    if sandbox == "off":
        grid.wrapper = ["env", "GRID_SANDBOX=off"]
    laptop, first, second = desks(grid, "--trust", "all", slots=slots)
    saves = """
        def stop(*_):
            note("signal"), wait_for("save"), save("model", "last"), sys.exit(0)
        signal.signal(signal.SIGTERM, stop), signal.signal(signal.SIGHUP, signal.SIG_IGN)
        note("begun"), wait_for("never")
    """
    job = (story := Story(tmp_path)).begin(laptop, [saves, 'print(load("model"))'])
    story.reaches("begun")

    def let_it_save():
        until(lambda: "leaving" in laptop("status").out, "the peer has ordered the stop")
        story.allow("save")

    shut_down(first, SESSION, let_it_save)
    assert second("resume").status == 0
    runs(laptop("result", job), "last\n")
    assert story.events == ["begun", "signal"]


@pytest.mark.parametrize("signals", [SESSION, SERVICE], ids=["dies of SIGHUP", "exits with 0"])
@pytest.mark.parametrize(
    "form", [["train.py"], ["--", "python", "train.py"], ["--resumable", "train.py"]], ids=" ".join
)
def test_program_that_ends_at_once_was_interrupted(grid, tmp_path, form, signals):
    desk, training = grid.found(), Training(tmp_path)
    training.allow("exit")
    job = training.begin(desk, *form)
    shut_down(desk, signals)
    training.allow("finish")
    desk.start()
    assert desk("result", job, "-o", "got").status == 0
    assert training.events.count("start") == 2
    assert "warning" not in desk("logs", job).err
    assert (desk.folder / "got/model").read_text() == "whole"


def test_script_and_its_tasks_do_not_fail(grid, tmp_path):
    desk, training = grid.found(), Training(tmp_path)
    definitions = TRAIN.partition("def save")[0]
    calls = 'def work():\n    note("start"), wait_for("may-finish")\n    return 7\n'
    script = desk.script(f"import grid{definitions}{calls}print(grid.submit(work).result())")
    job = queue(desk, *training.options, script)
    training.reaches("start")
    shut_down(desk, SESSION)
    training.allow("finish")
    runs(desk.start()("result", job), "7\n")


def test_second_ctrl_c_ends_the_peer_while_its_program_saves(grid, tmp_path):
    desk, training = grid.found(), Training(tmp_path)
    training.begin(desk, "--grace", "10m", "--resumable", "train.py")

    def interrupt_twice(process):
        process.interrupt()
        training.reaches("start", "signal")
        process.interrupt()

    desk.end(interrupt_twice)


@either_form
def test_program_has_the_default_handling_of_both_signals(one, form):
    code = (
        "import signal as s; "
        "print(s.getsignal(1).name, s.getsignal(15).name, *s.pthread_sigmask(s.SIG_BLOCK, []))"
    )
    one.script(code, "train.py")
    runs(one("submit", *form), "SIG_DFL SIG_DFL\n")


def test_script_keeps_its_forked_workers_while_it_saves(grid, tmp_path):
    desk, training = grid.found(), Training(tmp_path)
    pool = (
        "import multiprocessing as m, concurrent.futures as f\n"
        "pool = f.ProcessPoolExecutor(1, m.get_context('fork')); pool.submit(abs, 1).result()\n"
    )
    saves = TRAIN.replace('write("partial")', "write(str(pool.submit(abs, -7).result()))")
    job = queue(desk, *training.options, "--grace", "10m", desk.script(pool + saves))
    training.reaches("start")
    cancelling = desk.begin("cancel", job)
    training.reaches("start", "signal")
    training.allow("exit")
    assert cancelling.finish().status == 0
    desk("result", job, "-o", "got")
    assert (desk.folder / "got/model").read_text() == "7"
