"""Tests futures as arguments, in scripts that really run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import PATIENCE_S
from tests.e2e.conftest import Run
from tests.e2e.grids import NO_PACKAGES, Grid, Peer, runs
from tests.examples.harness import INSTALL_S, share_environments

pytestmark = pytest.mark.slow

VALUES = Path(__file__).with_name("values_script.py")


@pytest.mark.parametrize("run", ["python"], indirect=True)
def test_futures_stand_for_their_values(run: Run) -> None:
    runs(run(VALUES.read_text()), "done\n")


def test_futures_stand_for_their_values_in_a_submitted_script(grid: Grid) -> None:
    first = grid.found()
    for peer in first, grid.join(first):
        share_environments(peer)
    script = first.script(VALUES.read_text())
    runs(first("submit", "--with", "numpy", script, within_s=INSTALL_S), "done\n")


def test_futures_stand_for_their_values_in_process() -> None:
    done = subprocess.run(
        [sys.executable, VALUES],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
        env=os.environ | {"GRID_IN_PROCESS": "1"},
    )
    assert (done.returncode, done.stdout) == (0, "done\n"), done.stderr


WAITING = """
import concurrent.futures, os, sys, time
import grid

def same(value):
    return value

def blocked(path):
    while not os.path.exists(path):
        time.sleep(0.01)
    raise KeyError("late")

def chain(last):
    for _ in range(2 * sys.getrecursionlimit()):
        last = grid.submit(same, last)
    return last
"""


def test_failure_and_cancellation_pass_down_thousands_of_links(run: Run, tmp_path: Path) -> None:
    script = f"""{WAITING}
early = grid.submit(int, "early")
early.exception()
late = grid.submit(blocked, {str(tmp_path / "go")!r})
failing, both = chain(late), grid.submit(max, late, early)
link = grid.submit(same, late)
cancelled = chain(link)
link.cancel()
print(cancelled.cancelled(), failing.done(), both.done())
open({str(tmp_path / "go")!r}, "w").close()
print(repr(failing.exception()), repr(both.exception()))
"""
    runs(run(script), "True False False\nKeyError('late') KeyError('late')\n")


def test_calls_that_fail_with_a_dependency_have_one_order_whenever_they_are_submitted(
    one: Peer,
) -> None:
    script = """
import concurrent.futures, os, time
import grid
def fail(path):
    while not os.path.exists(path):
        time.sleep(0.01)
    raise KeyError
for is_late in (False, True):
    path = os.path.join(os.environ["FOLDER"], str(is_late))
    def end():
        open(path, "w").close()
        root.exception()
        other = grid.submit(abs, 1)
        other.result()
        return other
    root = grid.submit(fail, path)
    child = grid.submit(abs, root)
    other = is_late and end()
    grandchild, second = grid.submit(abs, child), grid.submit(abs, root)
    calls = [root, child, grandchild, second, other or end()]
    print([calls.index(each) for each in concurrent.futures.as_completed(calls)])
"""
    runs(one.job(script, "--env", f"FOLDER={one.folder}"), "[0, 1, 2, 3, 4]\n" * 2)


def test_prints_come_in_order_and_the_script_waits_for_its_last_calls(run: Run) -> None:
    script = """
import grid
def say(word, *before):
    print(word)
last = grid.submit(say, "c", grid.submit(str, grid.submit(say, "a")), grid.submit(say, "b"))
last.result()
print("read")
grid.submit(say, "e", grid.submit(say, "d"))
"""
    runs(run(script), "a\nb\nc\nread\nd\ne\n")


def test_calls_see_the_files_of_the_calls_before_them(run: Run) -> None:
    script = """
import os
import grid
def write(name, text, mode, *before):
    os.makedirs("made", exist_ok=True)
    with open(f"made/{name}", mode) as file:
        file.write(text)
def read(name, *before):
    return open(f"made/{name}").read()
first = grid.submit(write, "a", "first", "w")
last = grid.submit(write, "log", "", "w", first)
for digit in "123":
    last = grid.submit(write, "log", digit, "a", last)
reads = [grid.submit(read, name, last) for name in ("a", "log")]
print(*(each.result() for each in reads), grid.submit(read, "log", last).result(), read("log"))
first.result()
write("a", "changed", "w")
print(grid.submit(read, "a", first).result())
"""
    runs(run(script), "first 123 123 123\nchanged\n")


def test_checkpoint_waits_for_dependent_calls_and_keeps_their_values(run: Run) -> None:
    script = """
import grid
large = grid.submit(bytes, 300_000)
first, total = grid.resume((0, 0))
for i in range(first, 3):
    total += grid.submit(len, large).result()
    grid.submit(print, grid.submit(abs, -i))
    grid.checkpoint((i + 1, total))
print(total)
"""
    runs(run(script), "0\n1\n2\n900000\n")


def test_large_values_are_not_loaded_by_the_script(run: Run) -> None:
    script = """
import resource
import grid
def peak():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10
grid.submit(len, grid.submit(bytes, 1)).result()
before = peak()
print(grid.submit(len, grid.submit(lambda: b"x" * 40_000_000)).result())
print(peak() - before < 10_000_000)
"""
    runs(run(script), "40000000\nTrue\n")


def test_a_connected_process_passes_files_on_and_frees_large_values(one: Peer) -> None:
    script = """
import pathlib, sys, time
import grid
def grow(before):
    return before + b"x"
def large_files():
    while True:
        found = pathlib.Path(sys.argv[1]).rglob("*")
        try:
            return [path for path in found if path.is_file() and 3_000_000 < path.stat().st_size < 3_001_000]
        except FileNotFoundError:
            pass  # The peer has deleted a file during the search.
grid.connect()
written = grid.submit(lambda: pathlib.Path("note.txt").write_text("hello"))
written.result()
print(grid.submit(lambda _: pathlib.Path("note.txt").read_text(), written).result())
last = grid.submit(bytes, 3_000_000)
for _ in range(5):
    last = grid.submit(grow, last)
print(grid.submit(len, last).result(), bool(large_files()))
del last
while large_files():
    time.sleep(0.05)
"""
    command = one._command([sys.executable, one.script(NO_PACKAGES + script), str(one.home)])
    runs(command.finish(), "hello\n3000005 True\n")


@pytest.mark.smoke
def test_seeds_do_not_depend_on_the_order_of_completion(one: Peer) -> None:
    script = """
import random, sys
import grid
def draw(before):
    return random.random()
roots = [grid.submit(abs, n) for n in range(4)]
if sys.argv[1] == "done":
    [root.result() for root in roots]
first = grid.submit(draw, grid.submit(sum, roots))
print([call.result() for call in (first, grid.submit(draw, 0), grid.submit(draw, roots[0]))])
"""
    early, late = (one.job(script, "--seed", "7", arguments=[when]) for when in ("done", "pending"))
    assert early.out.startswith("[0.")
    runs(late, early.out)
