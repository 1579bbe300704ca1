"""A watched script leaves a machine with --no-work. If it computes by itself, it says why not."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.doubles.packages import wheel
from tests.e2e.grids import Grid, Peer, runs, until

pytestmark = [pytest.mark.slow, pytest.mark.clocks("failures")]

STAYS = "the script runs on this machine despite --no-work, because "
HELLO = "print('hello')\n"
CALLS = "import grid\nprint(sum(grid.map(abs, [-1, -2])))"
WAITS = """
import os, sys, time
print("begun", flush=True)
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
print("done")
"""
POOL = """
from concurrent.futures import ProcessPoolExecutor
if __name__ == "__main__":
    with ProcessPoolExecutor() as pool:
        print(sum(pool.map(abs, range(-4, 0))))
"""


class Pair(NamedTuple):
    laptop: Peer
    station: Peer


def start_pair(grid: Grid) -> Pair:
    grid.options += ["--allow-network"]
    laptop = grid.home("laptop").start("--no-work")
    invite = laptop("invite", "--same-owner", "--json").json["invite"]
    station = grid.home("ws").start(invite, slots=1)
    until(lambda: len(laptop.status()["peers"]) == 2, "the peers see each other")
    return Pair(laptop, station)


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pair]:
    with Grid(tmp_path_factory.mktemp("no-work"), shared=True) as grid:
        yield start_pair(grid)


def test_script_runs_elsewhere_with_its_input_status_and_files(pair: Pair) -> None:
    laptop, station = pair
    text = "import sys\nopen('copy.txt', 'w').write(input())\nprint(1)\nsys.exit('it failed')"
    done = laptop("submit", laptop.script(text), stdin="piped\n")
    assert (done.status, done.out) == (1, "1\n"), done.err
    assert "it failed" in done.err
    assert STAYS not in done.err
    assert (laptop.folder / "copy.txt").read_text() == "piped"
    assert laptop.show("last")["leader"] == station.id


@pytest.mark.parametrize(
    ("text", "options", "out"),
    [
        (POOL, ["--as-is"], "10\n"),
        (HELLO, ["--network", "--script-on", "any"], "hello\n"),
    ],
    ids=["as it is", "with the network"],
)
def test_script_moves(pair: Pair, text: str, options: list[str], out: str) -> None:
    done = pair.laptop.job(text, *options)
    runs(done, out)
    assert STAYS not in done.err
    assert pair.laptop.show("last")["leader"] == pair.station.id


@pytest.mark.parametrize(
    ("text", "out"),
    [(CALLS, "3\n"), ("BACKEND = 'grid'\n" + HELLO, "hello\n")],
    ids=["with calls", "with possible calls"],
)
def test_script_takes_a_free_slot(grid: Grid, text: str, out: str) -> None:
    # Such a script never waits, so no earlier test's job may still seem to hold the slot.
    test_script_moves(start_pair(grid), text, [], out)


@pytest.mark.parametrize(
    ("text", "options", "why"),
    [
        (HELLO, ["--script-on", "here"], "it has --script-on here"),
        (HELLO, ["--network"], "with --network it may need"),
        (HELLO, ["--replicas", "1"], "it has --replicas 1"),
        (HELLO, ["--memory", "9000G"], "no other machine can run it"),
    ],
)
def test_script_that_stays_is_told_why(pair: Pair, text: str, options: list[str], why: str):
    done = pair.laptop.job(text, *options)
    runs(done, "hello\n")
    assert done.err.count(STAYS) == done.err.count(STAYS + why) == 1
    assert pair.laptop.show("last")["leader"] == pair.laptop.id


@pytest.mark.parametrize("options", [["--script-on", "here"], ["--network"]])
def test_script_with_calls_stays_without_a_word(pair: Pair, options: list[str]) -> None:
    done = pair.laptop.job(CALLS, *options)
    runs(done, "3\n")
    assert STAYS not in done.err
    assert pair.laptop.show("last")["leader"] == pair.laptop.id


def test_script_with_calls_stays_rather_than_wait(pair: Pair, tmp_path: Path) -> None:
    laptop, gate = pair.laptop, tmp_path / "gate"
    busy = laptop.begin("submit", laptop.script(WAITS, "busy.py"), str(gate))
    busy.lines_until("stdout", "begun")
    second = laptop.begin("submit", "--name", "calls", laptop.script("print(0)\n" + CALLS))
    second.lines_until("stdout", "0")
    assert laptop.show("calls")["leader"] == laptop.id
    gate.touch()
    runs(busy.finish(), "done\n")
    runs(second.finish(), "3\n")


def test_script_with_calls_avoids_a_colleagues_machine_and_a_smaller_one(grid: Grid) -> None:
    laptop = grid.home("laptop").start("--no-work", "--memory", "2G")
    invite = laptop("invite", "--same-owner", "--json").json["invite"]
    grid.home("small").start(invite, "--memory", "1G")
    grid.join(laptop, "--memory", "3G")
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    runs(laptop.job(CALLS), "3\n")
    assert laptop.show("last")["leader"] == laptop.id


def test_script_queues_and_outlives_its_watcher(pair: Pair, tmp_path: Path) -> None:
    laptop, gate = pair.laptop, tmp_path / "gate"
    script = laptop.script(WAITS)
    first = laptop.begin("submit", "--name", "first", script, str(gate))
    first.lines_until("stdout", "begun")
    second = laptop.begin("submit", "--name", "second", script, str(gate))
    second.lines_until("stderr", "job ")
    until(lambda: laptop.show("second")["phase"] == "queued", "the second script is queued")
    first.interrupt()
    assert "grid logs -f" in first.finish().err
    gate.touch()
    runs(second.finish(), "begun\ndone\n")
    runs(laptop("result", "first"), "begun\ndone\n")


def test_script_does_not_wait_for_a_machine_that_is_off(grid: Grid) -> None:
    laptop, station = start_pair(grid)
    runs(laptop.job(HELLO), "hello\n")
    station.kill()
    done = laptop.job(HELLO)
    runs(done, "hello\n")
    assert STAYS + "no other machine can run it" in done.err


def test_script_without_a_sandbox_stays_with_its_files_unless_told_otherwise(grid: Grid) -> None:
    grid.wrapper = ["env", "GRID_SANDBOX=off"]
    grid.options += ["--trust", "all"]
    laptop, station = start_pair(grid)
    grid.join(station)
    until(lambda: len(laptop.status()["peers"]) == 3, "the peers see each other")
    assert STAYS + "other machines may lack files" in laptop.job(HELLO).err
    runs(laptop.job(HELLO, "--script-on", "any"), "hello\n")
    assert laptop.show("last")["leader"] != laptop.id


def test_script_that_no_other_machine_can_start_runs_here(grid: Grid, tmp_path: Path) -> None:
    laptop, station = start_pair(grid)
    # With a file in place of that folder, the workstation can install no packages.
    shutil.rmtree(station.home / "envs", ignore_errors=True)
    (station.home / "envs").touch()
    done = laptop.job(HELLO, "--with", str(wheel(tmp_path, "gridbase")), "--memory", "100M")
    runs(done, "hello\n")
    assert "its script runs on laptop" in done.err


def test_first_tasks_of_a_map_run_first(pair: Pair) -> None:
    text = (
        "import grid, time\n"
        "times = list(grid.map(lambda _: time.time_ns(), range(1000)))\n"
        "print(times[0] < times[-1])"
    )
    done = pair.laptop("submit", pair.laptop.script(text))
    assert (done.status, done.out) == (0, "True\n"), done.err
