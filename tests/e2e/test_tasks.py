"""Tests the errors that users see when their tasks misbehave, and user code that must work."""

from __future__ import annotations

import functools
import json
import subprocess
import sys
from pathlib import Path

import pytest

from grid.ipc.frames import BODY_BYTES_MAX
from grid.protocol.limits import ARGUMENT_MEMORY_BYTES_MAX, RESULT_MEMORY_BYTES_MAX
from tests import PATIENCE_S
from tests.e2e.cases import case
from tests.e2e.grids import NO_PACKAGES, Done, Grid, Peer, runs


@pytest.fixture
def peer(three: list[Peer]) -> Peer:
    """Return any member, because scripts fail in the same way on all members."""
    return three[0]


@pytest.mark.slow
def test_what_scripts_define_does_in_tasks_what_it_does_at_home(one: Peer) -> None:
    runs(one.job((Path(__file__).parents[1] / "api" / "names_script.py").read_text()), "done\n")


def catching(body: str, call: str = "grid.submit(work).result()") -> str:
    """Return a script that runs a task, and prints its exception as TYPE | message."""
    return f"""
import os, sys, time, threading
import grid
{body}
try:
    print("got", {call})
except Exception as error:
    print(type(error).__name__, "|", error)
"""


def caught(done: Done) -> str:
    """Return the line that a script from `catching` has printed."""
    assert done.status == 0, done.err
    return done.out.strip()


# ---- cases that share a job ----

submitted = functools.partial(case, ways=["submit"])


@submitted("""
import grid
class Mine(Exception):
    def __init__(self, a, b):
        super().__init__(f"{a}-{b}")
        self.a = a
    def __reduce__(self):
        return Mine, (self.a, 2)
def work(x):
    raise Mine(x, 2)
try:
    grid.submit(work, 1).result()
except Mine as error:
    print(error, error.a, "in work" in str(error.__cause__))
""")
@pytest.mark.smoke
def test_exception_arrives_as_itself_with_the_remote_traceback(done: Done) -> None:
    runs(done, "1-2 1 True\n")


@pytest.mark.slow
@submitted(
    catching("""
class Odd(Exception):
    def __init__(self):
        super().__init__("odd")
        self.lock = threading.Event()
def work():
    raise Odd()
""")
)
def test_unpicklable_exception(done: Done) -> None:
    assert "Odd" in caught(done)
    assert "odd" in caught(done)


@pytest.mark.slow
@submitted(
    catching("""
class Odd(Exception):
    def __init__(self, a, b):
        super().__init__(a)
def work():
    raise Odd("x", "y")
""")
)
def test_exception_that_breaks_when_it_is_unpickled(done: Done) -> None:
    assert "Odd" in caught(done)


@pytest.mark.slow
@submitted(catching("def work():\n    return threading.Event()"))
def test_unpicklable_result(done: Done) -> None:
    assert caught(done).startswith("UnpicklableResult")
    assert "queues" in caught(done)


@pytest.mark.slow
@submitted(catching("def work():\n    yield 1"))
def test_generator_as_result(done: Done) -> None:
    assert "generator" in caught(done)


@pytest.mark.slow
@submitted("""
import grid
def make(n):
    def add(x): return x + n
    return add
class Point:
    def __init__(self, x): self.x = x
    def __eq__(self, other): return self.x == other.x
print(list(grid.map(lambda x: x * 2, range(4))), list(grid.map(make(10), range(3))))
print(grid.submit(lambda p: Point(p.x + 1), Point(1)).result() == Point(2))
""")
def test_lambda_closure_and_local_class(done: Done) -> None:
    runs(done, "[0, 2, 4, 6] [10, 11, 12]\nTrue\n")


@pytest.mark.slow
@submitted("""
import grid
print(list(grid.map(abs, [])), list(grid.map_unordered(abs, iter(()))))
with grid.Executor() as pool:
    print(list(pool.map(abs, [])))
""")
def test_zero_tasks(done: Done) -> None:
    runs(done, "[] []\n[]\n")


@submitted("""
import grid
def leaf(x): return x * x
def middle(n): return sum(grid.map(leaf, range(n)))
def top(n): return sum(grid.map(middle, range(n)))
print(sum(grid.map(top, range(6))), grid.submit(top, 5).result())
""")
@pytest.mark.smoke
def test_nested_maps(done: Done) -> None:
    expected = sum(sum(sum(x * x for x in range(m)) for m in range(n)) for n in range(6))
    runs(done, f"{expected} {sum(sum(x * x for x in range(m)) for m in range(5))}\n")


@submitted("""
import time
import grid
def make(i):
    time.sleep(0.02)
    return grid.put([i] * 50_000)
def through(i):
    return grid.submit(sum, grid.put([i] * 1000)).result()
refs = list(grid.map(make, range(45)))
print(sum(grid.map(sum, refs)), refs[7].get()[-1], sum(grid.map(through, range(9))))
""")
@pytest.mark.smoke
def test_refs_made_by_tasks_are_read_on_other_peers(done: Done) -> None:
    runs(done, f"{sum(range(45)) * 50_000} 7 {sum(range(9)) * 1000}\n")


@submitted("""
import asyncio, concurrent.futures as cf
import grid
with grid.Executor() as pool:
    futures = {pool.submit(pow, i, 2): i for i in range(20)}
    print(sum(f.result() for f in cf.as_completed(futures)), list(pool.map(pow, range(4), [2] * 4)))
async def main():
    return await asyncio.gather(*(asyncio.wrap_future(grid.submit(abs, -i)) for i in range(5)))
print(asyncio.run(main()))
print(sorted(grid.map_unordered(abs, range(-3, 3))))
""")
@pytest.mark.smoke
def test_executor_and_futures(done: Done) -> None:
    runs(done, "2470 [0, 1, 4, 9]\n[0, 1, 2, 3, 4]\n[0, 1, 1, 2, 2, 3]\n")


@pytest.mark.slow
@submitted("""
import grid
def forever():
    i = 0
    while True:
        yield i
        i += 1
found = []
for value in grid.map(abs, forever()):
    found.append(value)
    if len(found) == 5: break
print(found)
""")
def test_generator_is_consumed_lazily_and_closed_early(done: Done) -> None:
    runs(done, "[0, 1, 2, 3, 4]\n")


@pytest.mark.slow
@submitted("import sys, grid\nlist(grid.map(sys.exit, [4]))\nprint('not reached')")
def test_task_that_calls_sys_exit(done: Done) -> None:
    assert (done.status, done.out) == (4, "")


# ---- jobs of their own ----


@pytest.mark.slow
def test_task_that_exits_its_process(one: Peer) -> None:
    told = caught(one.job(catching("def work():\n    os._exit(5)")))
    assert told.startswith("WorkerDied")
    assert "5" in told


@pytest.mark.slow
def test_task_over_its_time(one: Peer) -> None:
    body = "def work():\n    time.sleep(1000)"
    assert caught(one.job(catching(body), "--task-timeout", "300ms")).startswith("TaskTimeout")
    call = "grid.options(task_timeout=0.3).submit(work).result()"
    assert caught(one.job(catching(body, call))).startswith("TaskTimeout")


@pytest.mark.slow
def test_task_that_uses_up_memory(one: Peer) -> None:
    body = "def work():\n    data = []\n    while True:\n        data.append(bytearray(8 << 20))\n        time.sleep(0.005)"
    told = caught(one.job(catching(body), "--memory", "200M"))
    assert told.startswith("MemoryE"), told


@pytest.mark.smoke
def test_other_tasks_survive_one_that_kills_its_worker(peer: Peer) -> None:
    script = """
import grid, os
def work(i):
    if i == 37:
        os._exit(1)
    return i
found = list(grid.map(work, range(100), return_exceptions=True))
print([type(x).__name__ for x in found if isinstance(x, Exception)], sum(x for x in found if isinstance(x, int)))
"""
    runs(peer.job(script), f"['WorkerDied'] {sum(range(100)) - 37}\n")


@pytest.mark.slow
def test_retries(one: Peer) -> None:
    script = """
import grid
def work(i):
    if grid.context().attempt < 2:
        raise RuntimeError("not yet")
    return grid.context().attempt
# The failure of a slow task's twin would use up a retry, and only pure tasks get twins.
print(list(grid.options(pure=False).map(work, range(6))))
"""
    runs(one.job(script, "--retries", "2"), "[2, 2, 2, 2, 2, 2]\n")
    failed = one.job(script, "--retries", "1")
    assert failed.status == 1
    assert "RuntimeError: not yet" in failed.err


@pytest.mark.slow
def test_job_over_its_time(one: Peer) -> None:
    done = one.job("import time\nprint('begun', flush=True)\ntime.sleep(1000)", "--timeout", "1s")
    assert done.status == 124
    assert "begun\n".startswith(done.out)
    assert "time limit of 1 s" in done.error
    assert one.show("last")["state"] == "failed"


@pytest.mark.slow
def test_empty_script(one: Peer) -> None:
    runs(one.job(""), "")


@pytest.mark.slow
def test_argument_and_result_that_fit_neither_a_frame_nor_the_peers_memory(peer: Peer) -> None:
    large = max(BODY_BYTES_MAX, ARGUMENT_MEMORY_BYTES_MAX, RESULT_MEMORY_BYTES_MAX) + (1 << 20)
    script = f"""
import grid
def size(data, i): return len(data), data[i], data[-1]
data = bytes({large})[:-1] + b"x"
print(grid.submit(size, data, 5).result())
ref = grid.put(data)
print(set(grid.map(size, [ref] * 4, range(4))))
def back(n): return bytes(n)
print(len(grid.submit(back, {large}).result()))
"""
    done = peer.job(script)
    runs(done, f"({large}, 0, 120)\n{{({large}, 0, 120)}}\n{large}\n")


@pytest.mark.slow
def test_prints_of_tasks_are_prefixed_and_kept(peer: Peer) -> None:
    script = """
import grid
def work(i):
    print("working on", i)
    return i
# A slow task's twin would print its line again, and only pure tasks get twins.
print(sum(grid.options(pure=False).map(work, range(5))))
"""
    done = peer.job(script)
    runs(done, "".join(f"working on {i}\n" for i in range(5)) + "10\n")
    for i in range(5):
        assert f"[0:{i}] working on {i}" in done.err
    assert peer("logs", "last", "--task", "0:3").out == "working on 3\n"


@pytest.mark.smoke
def test_connect_makes_this_process_the_driver(peer: Peer) -> None:
    script = """
import grid
def where(i): return grid.context().peer
with grid.connect() as connection:
    assert grid.connect() is connection  # a notebook's cell that runs again
    print(sum(grid.map(abs, range(10))), len(connection.job))
    assert set(grid.map(where, range(3)))
"""
    peer.script(NO_PACKAGES + script, "notebook.py")
    done = subprocess.run(
        [sys.executable, "notebook.py"],
        cwd=peer.folder,
        env=peer.environment(),
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    assert (done.returncode, done.stdout) == (0, "45 64\n"), done.stderr
    assert ["has no sandbox" in line for line in done.stderr.splitlines()] == [
        True
    ] * peer.trusts_all


@pytest.mark.slow
def test_local_grid_where_there_is_none(grid: Grid) -> None:
    alone = grid.home()
    done = alone.job("import grid\nprint(sum(grid.map(abs, range(10))))")
    runs(done, "45\n")
    assert "local grid" in done.err
    runs(alone("submit", "--local", "2", "job.py"), "45\n")
    detached = alone("submit", "-d", "job.py")
    assert detached.status == 125
    assert "grid join" in detached.error
    assert json.loads(alone("jobs", "--json").out)["error"]["code"] == "no-peer"
