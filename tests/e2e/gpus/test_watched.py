"""A watched script that can make no calls gets the GPU that it asks for."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.doubles.nvidia import Card
from tests.e2e.gpus.stations import ON_LINUX, Station, colleague
from tests.e2e.grids import Grid, runs
from tests.program import until

pytestmark = [pytest.mark.slow, ON_LINUX]

SEES = "import os\nprint(os.environ.get('CUDA_VISIBLE_DEVICES') or 'cpu', flush=True)\n"
WAITS = "import sys, time\nwhile not os.path.exists(sys.argv[1]):\n    time.sleep(0.05)\n"
NOT_RESERVED = "no GPU was reserved for the script"


@pytest.mark.clocks("failures")
@pytest.mark.parametrize("sandbox", ["GRID_SANDBOX=on", "GRID_SANDBOX=off"])
def test_script_moves_to_the_card_and_is_followed(grid: Grid, sandbox: str) -> None:
    grid.wrapper = ["env", sandbox]
    grid.options += ("--trust", "all")
    desk = Station(grid, "desk", Card()).start()
    invite = desk("invite", "--same-owner", "--json").json["invite"]
    laptop = grid.home("laptop").start(invite, "--no-work")
    laptop.script("some text", "input.txt")
    script = SEES + "open('model', 'w').write(input())\nexit(3)"
    done = laptop.job(script, "--gpus", "1", "--stdin", "input.txt")
    assert (done.status, done.out) == (3, "0\n"), done.err
    assert (laptop.folder / "model").read_text() == "some text"
    runs(laptop.job(SEES, "--gpu-memory", "1G", "--script-on", "any"), "0\n")
    # Without a sandbox, a detached script would be tied to this machine's partner.
    assert laptop("set", "--slots", "1").status == 0
    runs(desk.job(SEES, "--gpus", "1"), "0\n")
    calls = "grid = __import__('gr' + 'id')\nprint(grid.submit(os.getenv, 'CUDA_VISIBLE_DEVICES')"
    runs(laptop.job(SEES + calls + ".result())", "--gpus", "1"), "0\n0\n")
    done = laptop.job("import grid\n" + SEES, "--gpus", "1")
    runs(done, "cpu\n")
    assert NOT_RESERVED in done.err
    assert "has 1 GPU" in laptop.job(SEES, "--gpus", "1", "--script-on", "here").err
    runs(laptop.job("import grid\n" + SEES, "--gpus", "1", "--script-on", "any"), "0\n")


@pytest.mark.clocks("failures")
def test_script_queues_and_outlives_its_watcher(grid: Grid, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    desk = Station(grid, "desk", Card()).start()
    laptop = colleague(grid, desk)
    words = "submit", "--gpus", "1", "--script-on", "any"
    script = laptop.script(SEES + WAITS + "print('done')")
    first = laptop.begin(*words, "--name", "first", script, str(gate))
    first.lines_until("stdout", "0")
    second = laptop.begin(*words, "--name", "second", script, str(gate))
    second.lines_until("stderr", "job ")
    until(lambda: laptop.show("second")["phase"] == "queued", "the second script is queued")
    first.interrupt()
    assert "grid logs -f" in first.finish().err
    gate.touch()
    runs(second.finish(), "0\ndone\n")
    runs(laptop("result", "first"), "0\ndone\n")


def test_script_without_a_card_is_told_while_it_runs(grid: Grid, tmp_path: Path) -> None:
    gate = tmp_path / "gate"
    peer = grid.home().start()
    script = peer.script(f"import grid\n{SEES}{WAITS}")
    command = peer.begin("submit", "--gpus", "1", script, str(gate))
    command.lines_until("stderr", NOT_RESERVED)
    gate.touch()
    done = command.finish()
    runs(done, "cpu\n")
    assert NOT_RESERVED not in done.err


def test_script_without_calls_is_refused_if_no_machine_fits_it(grid: Grid) -> None:
    peer = grid.home().start("--memory", "1G")
    for words in ["--gpus", "1"], ["--tag", "big"], ["-d", "--memory", "2G"], ["-d", "--gpus", "1"]:
        done = peer.job(SEES, *words)
        assert (done.status, done.out) == (2, "")
        assert "no machine that may run the script has" in done.err
