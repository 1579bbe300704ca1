"""Drives `grid top` with keys and the mouse in a terminal, on a made-up grid and on real peers."""

import re
import signal
import subprocess
import sys

import pytest

from tests.cli.watching import simulated_top
from tests.cli.watching.terminal_window import DOWN, END, ENTER, ESCAPE, LEFT, TAB, Window
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import Grid
from tests.e2e.shells.desks import Shell, desk_in
from tests.program import PROGRAM

pytestmark = pytest.mark.slow


@pytest.fixture
def view():
    with Window(simulated_top.command(8, 30)) as window:
        window.see("ws7")
        yield window
        assert window.quit() == 0


@pytest.mark.smoke
def test_urgent_jobs_and_all_machines_fit_a_small_screen(view):
    view.see(r"failed.*\n.*stuck +no machine has.*\n.*1m 30s left +32\n.*#1.*\n.*#2.*\n.*seed 29")
    view.see(r"ws0 \(this\) +4/8 +50% +25% +12% +▆+ +runs fit.py …--seed 2\n ws1 +4/8 {14,}50%")
    view.see("enter open .* q quit")
    assert {cell.fg for cell in view.screen.buffer[23].values()} == {"blue", "default"}
    view.resize(160, 50)
    view.see(r"64.0 GiB +2.0 KiB(.*\n)+.*seed 11 (.*\n)+.*processor load")
    view.resize(12, 3)
    view.press(END)
    view.resize(80, 24)
    view.see("jobs 30/30")


@pytest.mark.parametrize(("size", "machines"), [((80, 24), 10), ((120, 36), 22)])
def test_machines_and_unfinished_jobs_get_the_room_before_ended_jobs(size, machines):
    with Window(simulated_top.command(machines, 300), size=size) as view:
        view.see(rf"\A.*\n.* machines (.*\n)+ ws{machines - 1} .*\n.* jobs (.*\n)+.*queued #2")
        view.see("^ ws2 .* idle$")
        assert "processor load" not in view.text


def test_the_graph_takes_a_fifth_of_the_screen_at_most():
    with Window(simulated_top.command(3, 6), size=(120, 36)) as view:
        view.see(r"processor load(.*\n){7}.*--seed 0")


def test_many_failures_leave_the_queue_on_the_screen():
    with Window(simulated_top.command(8, 30, failures=20)) as view:
        view.see(r"21 failed\n(.*\n)+.*queued #2")


def test_keys_sort_filter_and_open(view):
    view.press("/Queuedd\x7f", "jobs 1/2, filter: Queued_")
    view.press(ENTER + DOWN, "jobs 2/2")
    view.press(ESCAPE, "jobs 5/30")
    view.press("/[/nothing]", r"jobs 0/0, filter: \[/nothing]")
    view.press(ESCAPE, "jobs 1/30")
    view.press(TAB + "sS", r"sorted by 'machine'.*\n.*\n ws7")
    view.press(ENTER, r"runs +fit.py --data .* --seed 2 \(00000002\)\s+on 4\s+slots")
    view.press(f"{LEFT}{ENTER}{ENTER}{LEFT}j{TAB}j", r"machines 2/8(.*\n)+.*jobs 2/30")


@pytest.mark.smoke
def test_mouse_sorts_selects_and_scrolls(view):
    view.click("memory", r"sorted by 'memory'.*\n.*\n ws1")
    view.click("queued #2", "jobs 5/30")
    view.press("\x1b[<65;5;15M", "jobs 8/30")
    view.click("c cancel", "Cancel fit.py")
    view.press("n", "enter open")


def test_only_a_confirmed_action_runs_and_only_on_the_chosen_jobs(view):
    view.press("r", r"Retry \[b]é\[/x]")
    view.press("n", "enter open")
    view.press("jjj  c", r"Cancel 2 jobs(.*\n)+.*--seed 3 +00000003 .*\n.*--seed 4 +00000004")
    view.press("y", "cancel 00000003 00000004")
    assert b"retry -d" not in view.written


def test_a_command_on_all_jobs_takes_those_to_which_it_applies(view):
    view.press("a", "30 marked")
    view.press("c", r"Cancel 4 jobs(.*\n)+.*nothing to cancel in 26 other marked jobs")
    view.press("nr", r"Retry \[b](.*\n)+.*nothing to retry in 29 other")
    view.press("na", "jobs 1/30 ")
    view.press(f"/queued{ENTER}ar", "nothing to retry in the marked jobs")
    view.press("cy", "cancel 00000003 00000004 +│")


def test_the_help_fits_a_small_screen(view):
    view.press("?", r"^up down(.*\n)+^a +Mark all(.*\n)+^away ")
    view.press("q", r"a all .* \? help q quit")


def test_names_stay_text_without_colours_in_an_ascii_locale():
    with Window(simulated_top.command(8, 30), NO_COLOR="1", LC_ALL="C") as view:
        view.see(r"\[b]\?\[/x](.*\n)+.*q quit")
        cells = [cell for line in view.screen.buffer.values() for cell in line.values()]
        assert {colour for cell in cells for colour in (cell.fg, cell.bg)} == {"default"}
        assert view.screen.buffer[13][5].reverse
        assert view.written.isascii()
        assert b"title" not in view.written


def test_no_other_command_imports_textual():
    program = "import sys, cli.commands as c; [each.load() for each in c.COMMANDS.values()]"
    subprocess.run(
        [sys.executable, "-c", f"{program}; sys.exit('textual' in sys.modules)"], check=True
    )


FAILING = """
import grid
def parse(n):
    if n == 2:
        raise ValueError("no column [b]")
print(list(grid.map(parse, range(4))))
"""


@pytest.mark.clocks("failures")
def test_a_lab_is_run_from_the_view(tmp_path):
    with Grid(tmp_path) as grid:
        desk = grid.home("desk").start()
        attic, _ = (grid.home(name).start(desk.invite) for name in ("attic", "cellar"))
        assert desk.job(FAILING, "--name", "parse").status == 1
        assert re.search(r"parse .* failed(.*\n)+attic .*%", desk("top").out)
        with Window([*PROGRAM, "top"], desk.environment()) as view:
            view.see("parse .* failed")
            view.press(ENTER, r"0:2 +failed .* ValueError: no column \[b]")
            view.press(ENTER, r"task 0:2 on (.*\n)+.*raise ValueError")
            view.press(ESCAPE, "r retry")
            view.press(ESCAPE, "jobs 1/1")
            view.press("r", "Retry parse")
            view.press("y", "parse .* failed.*\n parse .* failed")

            gate = Gate(tmp_path / "gate")
            job = desk.detached(GATE + "gate(1); print('half', 'way'); gate(2)", *gate.options)
            view.see("parse .* failed.*\n job.py .* running.*\n parse .* failed")
            view.press("gj" + ENTER, "job.py .* is running")
            gate.open(1)
            view.see("half way")
            view.press("c", "Cancel job.py")
            view.press("y", "is cancelled")
            assert desk.show(job)["state"] == "cancelled"
            view.press(ESCAPE, "p pause")

            view.press("p", "p resume")
            view.press("p", "p pause")
            attic.kill()
            view.see("attic .*away")
            desk.stop()
            view.see(r"not up to date \(.* old\): .*peer isn't\s+running")
            desk.start()
            view.see(r"\A\d machines? ")
            assert view.quit() == 0


@pytest.mark.clocks("failures")
def test_a_shell_on_a_dead_machine_is_not_running(tmp_path):
    with Grid(tmp_path) as grid:
        _, laptop, station = desk_in(grid)
        with (
            Shell(laptop, "shell") as shell,
            Window([*PROGRAM, "top"], laptop.environment()) as view,
        ):
            shell.ready()
            view.see(r"ws .*runs shell(.*\n)+ shell .* running")
            station.kill()
            view.see(r"ws +away(.*\n)+ shell .* (silent|waiting|stuck|failed)")
            assert view.see(" shell .* (running|waiting|stuck|failed)")[1] != "running"


@pytest.mark.clocks("failures")
def test_a_sweep_is_watched_while_machines_are_suspended(tmp_path):
    with Grid(tmp_path) as grid:
        desk = grid.home("desk").start(slots=2)
        script = desk.script("import time; time.sleep(3600)", "train.py")
        for seed in "12":
            desk("submit", "-d", "--memory", "200M", script, "--epochs", "9", "--seed", seed)
        attic = grid.home("attic").start(desk.invite)
        with Window([*PROGRAM, "top"], desk.environment()) as view:
            view.see(r"train.py …--seed 1 +running +\d[\dms ]+ 1 +200 MiB")
            view.see("attic .*%")
            attic.process.send_signal(signal.SIGSTOP)
            view.see(r"\A1 machine +1 away(.*\n)+ attic +away")
            attic.process.send_signal(signal.SIGCONT)
            view.see(r"\A2 machines(.*\n)+ attic .*%")

            view.press(TAB + ENTER, "is alive")
            desk.process.send_signal(signal.SIGSTOP)
            view.see(r"\Anot up to date \(.* old\)(.*\n)+.*is alive")
            view.press(LEFT, r"\Anot up to date(.*\n)+.*jobs 1/2")
            desk.process.send_signal(signal.SIGCONT)
            view.see(r"\A\d machines? ")
