"""Tests the progress bars of maps in a notebook, with a stand-in for the kernel's shell."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.gates import GATE, Gate
from tests.e2e.grids import NO_PACKAGES, Peer, runs

pytestmark = pytest.mark.slow

KERNEL = """
import contextvars, os, sys, time, types
from pathlib import Path
import grid
from grid.api.stages import progress

progress.LONG_S, progress.INTERVAL_S = 0.0, 0.01
cell, displays, at_end = contextvars.ContextVar("cell", default=None), {}, []

def publish(data, transient, update):
    assert update == (transient["display_id"] in displays)
    displays.setdefault(transient["display_id"], {"cell": cell.get()}).update(data)

shell = types.SimpleNamespace(
    kernel=object(),
    display_pub=types.SimpleNamespace(publish=publish),
    events=types.SimpleNamespace(register=lambda event, call: at_end.append(call)),
)
sys.modules["IPython"] = types.SimpleNamespace(get_ipython=lambda: shell)

def shown(name, kind="text/plain"):
    return "|".join(each.get(kind, "") for each in list(displays.values()) if each["cell"] == name)

def until(text):
    while text not in shown(cell.get()):
        time.sleep(0.01)

def next_cell(name):
    for call in at_end:
        call(None)
    cell.set(name)

def release(number):
    Path(os.environ["GATE"] + ".new").write_text(str(number))
    os.replace(os.environ["GATE"] + ".new", os.environ["GATE"])

def step(number):
    gate(abs(number))
    return 1 / (number >= 0)
"""

CELLS = """
next_cell("ordered")
step.__name__ = step.__qualname__ = "<b>step"
results = grid.map(step, [1, 0, 0, 0])
until("3/4")  # The first task holds back the results of the others.
step.__name__ = step.__qualname__ = "step"
next_cell("later")
release(1)
list(results)
next_cell("error")
assert shown("later") == ""
assert shown("ordered").startswith("<b>step  " + "█" * 24 + "  4 tasks  in "), shown("ordered")
assert '&lt;b&gt;step  <progress max="4" value="4">' in shown("ordered", "text/html")

results = grid.map(step, [0, -2, 99])
until("1/3")
release(2)
try:
    list(results)
except ZeroDivisionError:
    next_cell("abandoned")
assert "1/3  stopped after " in shown("error") and shown("error").endswith("1 failed")

for _ in grid.map(step, [0, 99]):
    until("1/2")
    break
next_cell("loop")
assert "1/2  stopped after " in shown("abandoned")

for number in range(3, 9):
    results = grid.map(step, [number])
    until("0/1")
    release(number)
    list(results)
    while "0/1" in shown("loop"):
        time.sleep(0.01)
next_cell("short")
assert shown("loop").count("1 task  in") == 4 and shown("loop").endswith("and 2 other maps")

progress.LONG_S = 1e9
list(grid.map(step, [0]))
next_cell("off")
progress.LONG_S = 0.0
os.environ["GRID_PROGRESS"] = "0"
results = grid.map(step, [9])
next_cell("end")
release(9)
print(list(results), len(displays))
"""

UNSEEN = """
results = grid.map(step, [1])
next_cell("end")
release(1)
print(list(results), len(displays))
"""


def run_kernel(peer: Peer, text: str, gate: Gate) -> str:
    done = subprocess.run(
        [sys.executable, peer.script(NO_PACKAGES + GATE + KERNEL + text)],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        env=peer.environment(GRID_SLOTS="3", **gate.environment),
        cwd=peer.folder,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_each_cell_has_one_display_that_ends_in_the_final_state(one: Peer, tmp_path: Path) -> None:
    assert run_kernel(one, CELLS, Gate(tmp_path / "gate")) == "[1.0] 4\n"


def test_bar_shows_the_time_left(one: Peer, tmp_path: Path) -> None:
    cell = 'for _ in grid.map(time.sleep, [0.2] * 9999): until(" left"); break\nprint("shown")'
    assert run_kernel(one, cell, Gate(tmp_path / "gate")) == "shown\n"


def test_connected_notebook_has_a_bar_and_a_submitted_one_has_none(
    one: Peer, tmp_path: Path
) -> None:
    gate = Gate(tmp_path / "gate")
    # Tasks of a connected script don't inherit the variables of its shell. Without the gate's
    # variable, the task would not wait at the gate, and could end before it gets a bar.
    connect = 'path = os.environ["GATE"]; grid.connect()\n'
    connect += 'ungated = step\ndef step(n): os.environ["GATE"] = path; return ungated(n)'
    assert run_kernel(one, connect + UNSEEN, gate) == "[1.0] 1\n"
    assert gate.seen(one.id)
    gate.open(0)
    runs(one.job(GATE + KERNEL + UNSEEN, *gate.options), "[1.0] 0\n")
