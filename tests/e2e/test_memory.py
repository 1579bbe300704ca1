"""Tasks that fit into a machine's memory alone but not together, on real peers."""

import sys

import pytest

from tests.e2e.gates import GATE, Gate
from tests.program import until

pytestmark = pytest.mark.slow

FEWER, STOPPED = "runs fewer tasks at a time", "has stopped tasks that work in place"
LOAD = f"""{GATE}
import grid
def load(number):
    data = b"x" * (120 << 20)
    gate()
    return number
def total(count):
    return sum(grid.map(load, range(count)))
"""


@pytest.fixture
def gate(tmp_path):
    return Gate(tmp_path / "gate")


def finished(command, gate):
    """Open the gate once the machine has run short of memory, and return the command's end."""
    command.lines_until("stderr", FEWER)
    gate.open()
    done = command.finish()
    assert done.status == 0, done.err
    assert FEWER not in done.err, "it was said twice"
    return done


@pytest.mark.parametrize("wrapper", [[], ["env", "GRID_SANDBOX=off"]], ids=["usual", "no sandbox"])
def test_children_of_a_waiting_parent_run_one_at_a_time(grid, gate, wrapper):
    peer = grid.home()
    peer.wrapper += wrapper
    peer.start("--memory", "220M", slots=6)
    script = peer.script(LOAD + "print(grid.submit(total, 6).result())")
    done = finished(peer.begin("submit", *gate.options, script), gate)
    assert done.out == "15\n"
    assert STOPPED not in done.err


def test_helper_reports_that_it_has_stopped_impure_tasks(grid, gate):
    leader = grid.home().start("--no-work")
    helper = grid.join(leader, "--memory", "300M", slots=4)
    script = leader.script(LOAD + "print(sum(grid.options(pure=False).map(load, range(6))))")
    assert finished(leader.begin("submit", *gate.options, script), gate).out == "15\n"
    assert leader("logs", "last").err.count(f"grid: {helper.home.name} {STOPPED}") == 1


@pytest.mark.parametrize("is_helper", [False, True])
def test_larger_machine_takes_the_tasks_that_wait_for_memory(grid, gate, is_helper):
    leader = grid.home().start("--no-work" if is_helper else "--memory=200M", slots=4)
    if is_helper:
        grid.join(leader, "--memory=200M", slots=4)
    command = leader.begin("submit", *gate.options, leader.script(LOAD + "print(total(4))"))
    command.lines_until("stderr", FEWER)
    large = grid.join(leader, slots=4)
    until(lambda: large("set", "--json").json["busy"] == 3, "the three waiting tasks have moved")
    gate.open()
    assert command.finish().out == "6\n"


def test_commands_run_fewer_at_a_time(grid, gate):
    peer = grid.home().start("--memory", "100M", slots=4)
    shell = 'x=$(yes | head -c 20M); until [ "$(cat $GATE)" != 0 ]; do sleep 0.1; done; echo $1'
    words = "--array", "1-4", "--", "sh", peer.script(shell, "load.sh"), "{}"
    assert finished(peer.begin("submit", *gate.options, *words), gate).out == "1\n2\n3\n4\n"


def test_script_without_a_grid_runs_fewer_at_a_time(grid, gate, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(
        "import os\nreal = os.sysconf\nos.sysconf = lambda name: "
        "(400 << 20) // real('SC_PAGE_SIZE') if name == 'SC_PHYS_PAGES' else real(name)"
    )
    home = grid.home()
    words = sys.executable, home.script(LOAD + "print(total(6))")
    command = home._command(words, GRID_SLOTS="6", PYTHONPATH=str(tmp_path), **gate.environment)
    assert finished(command, gate).out == "15\n"


def test_errors_name_the_use_the_limit_and_the_option(grid, gate):
    peer = grid.home().start("--memory", "100M", slots=4)
    done = peer.job(LOAD + "total(1)", *gate.options)
    for part in ("MemoryExceeded", "it used 1", "offers 100 MiB", "grid set --memory"):
        assert part in done.err
    done = peer.job(LOAD + "total(1)", "--memory", "90M")
    assert "asked for 90 MiB of memory. Ask for more with grid submit --memory" in done.err
    done = peer.job("import grid; grid.options(memory=8)", "--memory", "4")
    assert "--memory is 4 B, and tasks need at least 16M" in done.err
    assert "memory=8 is 8 B" in done.err
