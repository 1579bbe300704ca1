"""Tests what scripts for `multiprocessing.Pool` count on, beyond CPython's own tests of it."""

from __future__ import annotations

import sys

import pytest

from tests.e2e.cases import case
from tests.e2e.grids import runs

pytestmark = pytest.mark.slow

GLOBALS = """
from dataclasses import dataclass
from grid import Pool

model = None

def load(factor):
    global model, offset
    model, offset = {"factor": factor}, 1
def scale(x):
    return model["factor"] * x
def shift(x):
    return scale(x) + offset + TABLE[0]
@dataclass
class Adder:
    amount: int
    def add(self, x):
        return scale(x) + self.amount

def main():
    global TABLE
    TABLE = [100]
    adder = Adder(0)
    for processes in None, 2:
        with Pool(processes, load, (2,)) as one, Pool(processes, load, (3,)) as other:
            for adder.amount in range(3):
                print(
                    one.map(scale, [1, 2]), other.map(scale, [1, 2]), one.apply(shift, [1]),
                    *other.imap(shift, [1]), one.apply(scale, [1]), one.apply(adder.add, [1]),
                )
    print(model)
main()
"""


@case(GLOBALS)
def test_tasks_see_the_globals_of_the_script_and_of_their_own_initializer(done):
    lines = "".join(f"[2, 4] [3, 6] 103 104 2 {2 + amount}\n" for amount in range(3))
    runs(done, f"{lines * 2}None\n")


INITIALIZERS = """
import functools, json
import grid
settings = {}
def load(factor):
    settings["factor"] = json.factor = factor
def run(job, offset=0):
    return job.run() + offset
class First:
    def run(self):
        return settings["factor"]
class Second:
    def run(self):
        return -settings["factor"]
def from_module():
    return json.factor
with grid.Pool(1, functools.partial(load, 2)) as one, grid.Pool(1, load, [3]) as other:
    print([one.apply(run, [job]) for job in (First(), Second(), First())])
    print([pool.apply(from_module) for pool in (one, other, one, other)])
with grid.Executor(initializer=load, initargs=[5]) as executor:
    calls = [functools.partial(run, offset=offset) for offset in range(8)]
    print([executor.submit(call, First()).result() for call in calls])
"""


@case(INITIALIZERS)
def test_nothing_undoes_the_work_of_an_initializer(done):
    runs(done, "[2, -2, 2]\n[2, 3, 2, 3]\n[5, 6, 7, 8, 9, 10, 11, 12]\n")


ONCE = """
import os, uuid
import grid
from grid import Pool
state = {}
class Log:
    prefix = None
def begin():
    global out
    out, Log.prefix, first.suffix = open(f"part-{uuid.uuid4()}", "w"), "<", ">"
    os.environ["MODE"], state["ready"] = "fast", True
def first(x, log=Log):
    print(f"{log.prefix}{x}{first.suffix}", file=out, flush=True)
    return out.name, os.environ.get("MODE"), state["ready"]
def second(x):
    return first(x, Log())
with Pool(2, begin) as pool:
    found = {*pool.map(first, range(12), 1), *pool.imap(second, range(12, 24))}
print(len(found) <= grid.slots(), {each[1:] for each in found}, state)
lines = [line.strip() for name, *_ in found for line in open(name)]
print(sorted(lines) == sorted(f"<{x}>" for x in range(24)) or lines)
with Pool(2) as pool:
    print(pool.map(os.getenv, ["MODE"]))
"""


def test_an_initializer_runs_once_in_a_worker_and_its_settings_last(run):
    done = run(ONCE)
    runs(done, "True {('fast', True)} {}\nTrue\n[None]\n")
    assert "changes" not in done.err


STUCK = """
import time
from grid import Pool
def sleep(seconds):
    time.sleep(seconds)
with Pool(2) as pool:
    pool.apply(sleep, [0])
    [each.wait(0.1) for each in [pool.apply_async(sleep, [10_000]) for _ in range(2)]]
with Pool(2) as pool:
    print(pool.map(abs, [-1, -2]))
"""


@case(STUCK, ways=["python"], python_slots=2)
def test_terminate_frees_the_slots_of_calls_that_seemed_short(done):
    runs(done, "[1, 2]\n")


BOUND = """
import functools, random
from grid import Pool
class Walk:
    def __init__(self):
        self.rng, self.steps = random.Random(1), 0
    def run(self, steps):
        self.steps += steps
        return self.steps, self.rng.randrange(100)
    __call__ = run
def push(x, stack):
    stack.append(x)
    return stack
walk = Walk()
with Pool() as pool:
    print([pool.apply(walk.run, [1]) for _ in range(2)], pool.map(walk, [1, 2]))
    walk.steps = 10
    print(*pool.imap(walk.run, [1, 2]), pool.map(functools.partial(push, stack=[]), [1, 2]))
"""


@case(BOUND)
def test_each_call_gets_its_own_copy_of_a_bound_object(done):
    runs(done, "[(1, 17), (1, 17)] [(1, 17), (2, 17)]\n(11, 17) (12, 17) [[1], [2]]\n")


ROUNDS = """
from grid import Pool
weights = [0]
def weigh(x):
    return weights[0] * x
for weights[0] in 1, 2, 3:
    with Pool(2) as pool:
        print(pool.apply(weigh, [1]), *pool.imap(weigh, [1]), *pool.map(weigh, [1]))
"""


@case(ROUNDS)
def test_each_new_pool_sees_the_globals_as_they_are(done):
    runs(done, "1 1 1\n2 2 2\n3 3 3\n")


LARGE = """
from grid import Pool
class Table:
    pickled = 0
    def __reduce__(self):
        Table.pickled += 1
        return dict, ()
table = Table()
def look_up(x):
    return table.get(x)
with Pool(2) as pool:
    list(pool.imap_unordered(look_up, range(200)))
    [each.get() for each in [pool.apply_async(look_up, [x]) for x in range(200)]]
print(Table.pickled < 20)
"""


@case(LARGE)
def test_a_global_is_not_pickled_for_each_call(done):
    assert done.out == "True\n", done.err


ITERATORS = """
import itertools, queue
from grid import Pool
def invert(x):
    return 6 // x
with Pool(2) as pool:
    results = pool.imap(invert, [1, 0, 2])
    for _ in range(3):
        try:
            print(next(results))
        except ZeroDivisionError:
            print("failed")
    todo = queue.Queue()
    todo.put(1)
    for value in pool.imap_unordered(abs, iter(todo.get, None)):
        todo.put(value + 1 if value < 5 else None)
    print(value, next(x for x in pool.imap(abs, itertools.count(), 7) if x > 500))
"""


@case(ITERATORS)
def test_imap_goes_on_after_an_error_and_takes_blocking_and_endless_input(done):
    runs(done, "6\nfailed\n3\n5 501\n")


CALLBACKS = """
import threading, time
from grid import Pool
lock, found = threading.Lock(), []
def note(value):
    with lock:
        found.append(value)
pool = Pool(2)
for x in range(100):
    with lock:
        pool.apply_async(abs, [-x], callback=note)
pool.map_async(abs, range(-50, 0), 3, callback=note)
unread = pool.imap(print, ["printed"])
pool.close()
pool.join()
print(len(found), [*range(50, 0, -1)] in found)

pool = Pool(2)
pool.apply_async(time.sleep, [10_000])
pool.apply_async(abs, [1], callback=lambda _: pool.terminate())
pool.close()
pool.join()
print("stopped")
"""


@case(CALLBACKS, python_slots=3)
def test_join_waits_for_callbacks_and_a_callback_can_terminate(done):
    runs(done, "printed\n101 True\nstopped\n")


NESTED = """
import grid
def inner(count):
    with grid.Pool(2) as pool:
        return sum(pool.imap_unordered(abs, range(count))) + sum(pool.map(abs, range(count)))
print(list(grid.map(inner, [3, 4])))
"""


@case(NESTED)
def test_a_task_can_have_a_pool(done):
    runs(done, "[6, 12]\n")


COPIES = """
import grid
seen = []
def note(x):
    seen.append(x)
    return x
with grid.Pool(2) as pool:
    results = pool.map(note, range(3))
print(seen, results)
with grid.Executor() as executor:
    results = list(executor.map(note, range(3)))
print(seen, results)
"""


@case(COPIES)
def test_pools_and_executors_only_warn_of_a_change(done):
    assert done.out == "[] [0, 1, 2]\n" * 2, done.err
    assert "note changes 'seen'" in done.err


REBOUND = """
import grid
rate = 1
def work(x):
    return rate * x
with grid.Pool() as pool:
    pool.map(work, [1])
    rate = 2
    pool.map(work, [1])
"""


@case(REBOUND)
def test_a_global_that_is_assigned_after_the_pool_was_made_gets_a_warning(done):
    assert "work uses 'rate', which the script has assigned after it made the pool" in done.err


def test_a_pool_that_is_left_open_ends_with_the_script(run):
    done = run("import time, grid\ngrid.Pool().apply_async(time.sleep, [10_000])")
    assert done.status == 0
    assert "1 of its pool's calls were cancelled" in done.err


def test_a_pool_works_in_the_scripts_own_process(one):
    script = ITERATORS + "pool = Pool()\npool.apply_async(abs, [-1], callback=print).wait()"
    done = one._command([sys.executable, one.script(script)], GRID_IN_PROCESS="1").finish()
    runs(done, "6\nfailed\n3\n5 501\n1\n")
