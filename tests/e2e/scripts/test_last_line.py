"""Tests that the pending calls of a script and its tasks finish, however the code waits for them.

The scripts that test the end of a script run under both `python job.py` and `grid submit`.
"""

from __future__ import annotations

import pytest

from tests.e2e.grids import Peer, Run

pytestmark = pytest.mark.slow


AFTER_THE_LAST_LINE = """
import atexit, concurrent.futures, sys, threading
import grid

def double(x):
    return 2 * x

ended = threading.Event()
mapped = grid.map(double, range(10))

def in_a_thread():
    ended.wait()
    print("thread", sum(mapped), grid.submit(double, 5).result(), flush=True)

def in_a_pool():
    thread.join()
    print("pool", *grid.map(double, [1, 2]), flush=True)

def told(future):
    print("told", future.result(), grid.submit(double, future.result()).result(), flush=True)

def at_exit():
    print("exit handler", sum(grid.map(double, iter(range(4)))), grid.submit(double, 21).result(), flush=True)
    grid.submit(double, 1).add_done_callback(told)

atexit.register(at_exit)
thread = threading.Thread(target=in_a_thread)
thread.start()
concurrent.futures.ThreadPoolExecutor(1).submit(in_a_pool)
print("last line", flush=True)
ended.set()
sys.exit(3)
"""


def test_threads_and_exit_handlers_that_go_on_after_the_last_line(run_on_one: Run) -> None:
    done = run_on_one(AFTER_THE_LAST_LINE)
    assert done.out == "last line\nthread 90 10\npool 2 4\nexit handler 12 42\ntold 2 4\n", done.err
    assert done.status == 3


def test_thread_goes_on_after_the_script_failed(run_on_one: Run) -> None:
    done = run_on_one(
        "import grid, threading\n"
        "failed = threading.Event()\n"
        "threading.Thread(target=lambda: print(failed.wait(), *grid.map(abs, [-1, -2]))).start()\n"
        "threading.excepthook = print\n"
        "import sys\n"
        "hook, sys.excepthook = sys.excepthook, lambda *error: (hook(*error), failed.set())\n"
        "raise ValueError('mine')\n"
    )
    assert done.out == "True 1 2\n", done.err
    assert done.status == 1
    assert "ValueError: mine" in done.err


WAYS_TO_WAIT = """
import asyncio, threading, time
import grid

def inner(x):
    return x + 1

def asking(x):
    future = grid.submit(inner, x)
    while not future.done():
        time.sleep(0.01)
    return future.result()

def asking_without_a_pause(x):
    future = grid.submit(inner, x)
    while not future.done():
        pass
    return future.result()

def looking_without_a_pause(x):
    found = []
    grid.submit(inner, x).add_done_callback(found.append)
    while not found:
        pass
    return found[0].result()

def by_event(x):
    done = threading.Event()
    future = grid.submit(inner, x)
    future.add_done_callback(lambda future: done.set())
    done.wait()
    return future.result()

def by_asyncio(x):
    async def main():
        return await asyncio.wrap_future(grid.submit(inner, x))
    return asyncio.run(main())

def in_a_thread(x):
    found = []
    thread = threading.Thread(target=lambda: found.extend(grid.map(inner, [x])))
    thread.start()
    thread.join()
    return found[0]

def deep(n):
    if not n:
        return 0
    future = grid.submit(deep, n - 1)
    while not future.done():
        time.sleep(0.01)
    return future.result() + 1

for way in asking, asking_without_a_pause, looking_without_a_pause, by_event, by_asyncio, in_a_thread, deep:
    print(way.__name__, *grid.map(way, [1, 2]))
"""


def test_tasks_that_wait_for_their_own_calls_in_ways_of_their_own(one: Peer) -> None:
    """There are more waiting tasks than slots, so they would deadlock if they kept their slots."""
    done = one.job(WAYS_TO_WAIT)
    *others, deep = done.out.splitlines()
    assert [line.partition(" ")[2] for line in others] == ["2 3"] * 6, done.err
    assert deep == "deep 1 2"
    assert done.status == 0


LEFT_TO_THE_END = """
import grid, journal, math
seen = []
class Report:
    def __del__(self): print(WORD, math.prod(seen))
report = Report()
WORD = "product"
out, notes = open("of_script.txt", "w"), open("of_function.txt", "w")
def same(x): return x
def note(x):
    for file in (notes, journal.out):
        print(x, file=file)
seen += grid.map(same, [2, grid.submit(same, 3).result()])
print(*grid.map(same, [1, 2]), file=out)
note(grid.submit(lambda: 7).result())
"""


def test_open_files_are_written_and_finalizers_find_the_scripts_globals(
    run_on_one: Run, one: Peer
) -> None:
    expected = {"of_script.txt": "1 2\n", "of_function.txt": "7\n", "of_module.txt": "7\n"}
    for name in expected:
        (one.folder / name).unlink(missing_ok=True)
    one.script("out = open('of_module.txt', 'w')", "journal.py")
    done = run_on_one(LEFT_TO_THE_END)
    assert {name: (one.folder / name).read_text() for name in expected} == expected, done.err
    assert done.out == "product 6\n", done.err
