"""Tests actors in real processes, without and with a grid, as long as no machine fails."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.gpus.test_assignment import with_devices
from tests.e2e.grids import Done, Grid, Peer, runs

pytestmark = pytest.mark.slow

CALLS = Path(__file__).with_name("calls_script.py").read_text()
COUNTER = """
import os, random, time, grid

class Counter:
    def __init__(self, is_picklable=True):
        self.total, self.lazy = 0, None if is_picklable else (each for each in ())
    def add(self, padding=b""):
        self.total += 1
        return self.total
    def roll(self):
        return random.random()
    def now(self):
        return time.time_ns()
    def crash_once(self, path):
        if not os.path.exists(path):
            open(path, "w").close()
            os._exit(1)
    def crash(self):
        os._exit(1)
"""


def python(peer: Peer, text: str, **environment: str) -> Done:
    done = subprocess.run(
        [sys.executable, peer.script(text)],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env=peer.environment(GRID_SLOTS="1", **environment),
        cwd=peer.folder,
    )
    return Done(done.returncode, done.stdout, done.stderr)


def test_ordinary_uses(run) -> None:
    runs(run(CALLS), "ok\n")


def test_errors_that_nobody_reads_are_reported(one: Peer) -> None:
    script = """
import grid

def drop(items):
    items.pop("dropped by a task")

items = grid.actor(dict)
items.pop("read").exception()
grid.submit(abs, items.pop("read through a dependent call")).exception()
grid.submit(drop, items).result()
for _ in range(10):
    items.pop("dropped by the script")
"""
    done = python(one, script)
    assert done.status == 0
    assert done.err.count("a call to an actor failed and nobody read its error") == 4
    assert done.err.count("KeyError: 'dropped by a task'") == 1
    assert done.err.count("KeyError: 'dropped by the script'") == 3


def test_ordinary_uses_in_process(one: Peer) -> None:
    runs(python(one, CALLS, GRID_IN_PROCESS="1"), "ok\n")


def test_ordinary_uses_from_a_connected_process(one: Peer) -> None:
    runs(python(one, CALLS.replace("\nlog = ", "\ngrid.connect()\nlog = ")), "ok\n")


def test_tasks_that_poll_an_actor_leave_room_for_another_and_for_its_tasks(one: Peer) -> None:
    script = """
class Mapper:
    def run(self):
        return sum(grid.map(abs, range(-2, 0)))

def poll(inbox):
    inbox.append(0)
    while (last := inbox.copy().result()[-1]) == 0:
        time.sleep(0.05)
    return last

inbox = grid.actor(list)
polling = grid.submit(poll, inbox)
while not inbox.copy().result():
    time.sleep(0.05)
inbox.append(grid.actor(Mapper).run())
print(polling.result())
"""
    runs(python(one, COUNTER + script), "3\n")


@pytest.mark.smoke
def test_crashed_actor_is_rebuilt_with_or_without_snapshots(one: Peer, tmp_path: Path) -> None:
    script = f"""
for is_picklable in (True, False):
    counter = grid.actor(Counter, is_picklable)
    for _ in range(150):  # These arguments are large enough to make a snapshot due.
        counter.add(bytes(10_000))
        counter.roll()
    counter.crash_once(f"{tmp_path}/{{is_picklable}}")
    print(counter.add().result())
model = grid.options(stateless=True).actor(Counter)
model.add(), model.now().result(), model.crash_once("{tmp_path}/model")
print(model.add().result())
print(type(model.crash().exception()).__name__, type(model.add().exception()).__name__)
"""
    runs(python(one, COUNTER + script), "151\n151\n1\nWorkerDied WorkerDied\n")


def test_rebuilt_actor_that_answers_differently_fails_the_job(one: Peer, tmp_path: Path) -> None:
    script = f"""
counter = grid.actor(Counter, False)
counter.now().result()
counter.crash_once("{tmp_path}/crashed").result()
"""
    done = python(one, COUNTER + script)
    assert done.status == 1
    assert "now (its call number 1) answered" in done.err
    assert "must be deterministic" in done.err


WRITER = """
import logging, os, subprocess, grid
logging.basicConfig(filename="run.log", format="%(message)s")

class Writer:
    def __init__(self):
        {constructor}
    def work(self, number):
        {method}
        return number

writer = grid.actor(Writer)
print(*[writer.work(number).result() for number in range(3)])
"""


@pytest.mark.parametrize(
    ("constructor", "method", "where"),
    [
        ("open('best.txt', 'w').write('0')", "pass", "best.txt in its constructor"),
        ("pass", "number and open('best.txt', 'w').write('1')", "best.txt in work"),
        ("pass", "subprocess.run('mkdir -p out; date >out/a', shell=True)", "out/a in work"),
        ("pass", "self.file = open('rows.csv', 'a')", "rows.csv in work"),
        ("pass", "os.remove('job.py')", "job.py in work"),
    ],
)
def test_actor_that_leaves_a_file_fails_the_job(
    one: Peer, constructor: str, method: str, where: str
) -> None:
    done = one.job(WRITER.format(constructor=constructor, method=method))
    assert (done.status, done.out) == (125, "")
    assert f"the actor Writer changed {where}" in done.said


def test_actor_may_read_log_and_use_temporary_files(one: Peer) -> None:
    method = (
        "open('job.py').read(); logging.error(f'line {number}'); grid.scratch().write_text('x'); "
        "open('passing', 'w').close(); os.remove('passing')"
    )
    done = one.job(WRITER.format(constructor="os.mkdir('empty')", method=method))
    assert (done.status, done.out) == (0, "0 1 2\n"), done.err
    assert [done.err.count(f"line {number}") for number in range(3)] == [1, 1, 1]


def test_actor_logs_each_line_once_through_a_rotating_handler(one: Peer) -> None:
    script = """
import logging.handlers, grid
logging.root.addHandler(logging.handlers.RotatingFileHandler("run.log", "a", 50, backupCount=2))

class Writer:
    def work(self, number):
        logging.error(f"line {number}a")
        logging.error(f"line {number}b")

writer = grid.actor(Writer)
for number in range(20):
    writer.work(number).result()
"""
    done = one.job(script)
    assert done.status == 0, done.err
    lines = re.findall(r"line \d+[ab]", done.err)
    assert lines == [f"line {number}{part}" for number in range(20) for part in "ab"]


def test_rerun_that_makes_another_call_fails_the_job(one: Peer) -> None:
    script = """
def work(counter):
    counter.add(grid.context().attempt).result()
    raise OSError
grid.options(retries=1).submit(work, grid.actor(Counter)).exception()
"""
    done = one.job(COUNTER + script)
    assert done.status != 0
    assert "task 0 of work ran again, and its call number 1 to an actor (Counter)" in done.said


@pytest.mark.parametrize(("calls", "failure"), [(0, "raise OSError"), (1, "os._exit(1)")])
def test_rerun_that_stops_short_of_its_earlier_calls_fails_the_job(
    one: Peer, calls: int, failure: str
) -> None:
    script = f"""
def work(counter):
    for _ in range({calls} if grid.context().attempt else 2):
        counter.add().result()
    if not grid.context().attempt:
        {failure}
print(grid.options(retries=1).submit(work, grid.actor(Counter)).result())
"""
    done = one.job(COUNTER + script)
    assert (done.status, done.out) == (125, "")
    assert f"task 0 of work ran again, and ended after {calls} of the 2 calls" in done.said


@pytest.mark.clocks("failures")
def test_replayed_script_must_repeat_all_its_calls(grid: Grid, tmp_path: Path) -> None:
    one = grid.found()
    script = """
is_replay = os.path.exists("{path}")
counter = grid.actor(Counter)
futures = [counter.add() for _ in range({calls} if is_replay else 2500)]
assert [future.result() for future in futures] == list(range(1, len(futures) + 1))
if not is_replay:
    open("{path}", "w").close()
    os.kill(os.getpid(), 9)
print(len(futures))
"""
    done = one.job(COUNTER + script.format(path=tmp_path / "more", calls=2600))
    assert (done.status, done.out) == (0, "2600\n"), done.err
    done = one.job(COUNTER + script.format(path=tmp_path / "fewer", calls=0))
    assert done.status != 0
    assert "the script ran again, and ended after 1 of the 2501 calls" in done.said


BULKY = """
import os, random, grid

class Pages:
    def __init__(self, below=None):
        self.count, self.below, self.lazy = 0, below, (each for each in ())
    def next(self, *given):
        self.count += 1
        number = self.below.next().result()[0] if self.below else self.count
        return number, random.Random(number).randbytes(3800)
    def crash_once(self, path):
        if is_first(path):
            os._exit(1)

def is_first(path):
    return not os.path.exists(path) and open(path, "w").close() is None

def read(pages, count):
    return [future.result()[0] for future in [pages.next(at) for at in range(count)]]
"""
"""An actor that can't be pickled, and whose answers fill a volume every few hundred calls."""


def test_retries_and_rebuilds_read_old_calls_from_the_disk(one: Peer, tmp_path: Path) -> None:
    script = f"""
def parent(pages):
    numbers = read(pages, 500) + sum(grid.map(read, [pages] * 30, [20] * 30), [])
    if not grid.context().attempt:
        raise OSError
    return sorted(numbers) == list(range(1, 1101))

below = grid.actor(Pages)
above = grid.actor(Pages, below)
print(grid.options(retries=1).submit(parent, above).result())
above.crash_once("{tmp_path}/above").result(), below.crash_once("{tmp_path}/below").result()
print(read(above, 1), read(below, 1))
"""
    runs(python(one, BULKY + script), "True\n[1101] [1102]\n")


@pytest.mark.clocks("failures")
def test_replayed_script_reads_its_answers_from_the_disk(grid: Grid, tmp_path: Path) -> None:
    one = grid.found()
    script = """
pages = grid.actor(Pages)
numbers = read(pages, 900)
step, numbers = grid.resume((0, numbers))
for step in range(step, 3):
    numbers += read(pages, 600)
    if step == 0:
        grid.checkpoint((1, numbers))
numbers += [pages.next({argument}).result()[0] for at in range(200)]
numbers += read(pages, 900)
if is_first("{path}"):
    os.kill(os.getpid(), 9)
print(numbers + read(pages, 100) == list(range(1, 3901)))
"""
    done = one.job(BULKY + script.format(path=tmp_path / "same", argument="at"))
    assert (done.status, done.out) == (0, "True\n"), done.err
    differs = f"at == 150 and os.path.exists('{tmp_path / 'other'}')"
    done = one.job(BULKY + script.format(path=tmp_path / "other", argument=differs))
    assert "the script ran again, and its call number 2852 to an actor (Pages)" in done.said


def test_nested_tasks_keep_their_seeds_when_their_parent_runs_again(one: Peer) -> None:
    script = """
def draw(counter):
    return counter.add((random.random(), grid.context().seed)).result(), random.random()
def work(counter):
    drawn = [*grid.map(draw, [counter] * 2), *grid.map(draw, [counter] * 2)]
    if not grid.context().attempt:
        raise OSError
    return len(set(dict(drawn).values()))
counter = grid.actor(Counter)
print(grid.options(retries=1).submit(work, counter).result(), counter.add().result())
"""
    runs(one.job(COUNTER + script), "4 5\n")


def test_resumed_task_continues_with_its_next_call(one: Peer) -> None:
    script = """
def add(counter):
    return counter.add().result()
def work(counter):
    for step in range(grid.resume(0), 4):
        counter.add(step)
        grid.submit(add, counter)
        if (step, grid.context().attempt) == (2, 0):
            raise OSError
        grid.checkpoint(step + 1)
    if grid.context().attempt == 1:
        raise OSError  # The last attempt has no call left to make.
counter = grid.actor(Counter)
grid.options(retries=2).submit(work, counter).result()
print(counter.add().result())
"""
    runs(one.job(COUNTER + script), "9\n")


def test_text_of_methods_is_shown_with_their_answers(one: Peer) -> None:
    script = """
import grid
class Talker:
    def say(self, text):
        print(text)
talker = grid.actor(Talker)
talker.say("first").result()
print("second")
grid.submit(lambda: talker.say("x" * 5000).result()).result()
talker.say("unread")
"""
    runs(one.job(script), f"first\nsecond\n{'x' * 5000}\nunread\n")


def test_text_of_a_pool_that_an_actor_keeps_is_shown_with_each_answer(one: Peer) -> None:
    script = """
import multiprocessing, grid
class Keeper:
    def __init__(self):
        self.pool = multiprocessing.get_context("fork").Pool(1)
    def say(self, text):
        self.pool.apply(print, [text])
keeper = grid.actor(Keeper)
for number in range(3):
    keeper.say(number).result()
    print("answered")
"""
    runs(one.job(script), "0\nanswered\n1\nanswered\n2\nanswered\n")


def test_answers_are_never_dropped_and_a_full_disk_is_named(grid: Grid) -> None:
    peer = grid.home().start("--scratch", "60M")
    script = """
import numpy, grid
class Weights:
    def push(self, data):
        pass
    def pull(self, step, size):
        return numpy.full(size, step % 256, "u1")
def retried(weights):
    futures = [weights.pull(step, 100_000) for step in range(400)]
    for step, future in enumerate(futures):
        array = future.result()
        array -= step % 256
        assert not array.any()
    if not grid.context().attempt:
        raise OSError
    return len(futures)
weights = grid.actor(Weights)
for step in range(40):  # Together, these arguments are larger than the disk.
    weights.push(bytes(2_000_000)).result()
print(grid.options(retries=1).submit(retried, weights).result())
for step in range(40):
    weights.pull(step, 2_000_000).result()
"""
    done = peer.job(script)
    assert (done.status, done.out) == (1, "400\n"), done.err
    assert "an answer can't be stored: the job stored more than 60" in done.err
    assert "grid.checkpoint" in done.err


def test_actor_holds_the_slots_and_the_gpu_that_it_asks_for(grid: Grid) -> None:
    with_devices(grid, "2,3")
    script = """
import concurrent.futures, os, grid
def sees():
    return os.environ["CUDA_VISIBLE_DEVICES"]
class Model:
    def sees(self):
        return sees()
own = grid.options(gpus=1).actor(Model).sees().result()
print(sorted({own, *grid.options(gpus=1).map(lambda _: sees(), range(4))}), grid.actor(Model).sees().result() == "")
assert own not in set(grid.options(gpus=1).map(lambda _: sees(), range(4)))
grid.options(cpus=1).actor(Model).sees().result()
starved = grid.submit(abs, 1)
print(len(concurrent.futures.wait([starved], 1).done), starved.cancel())
"""
    runs(grid.home().start("--gpus", "2,3").job(script), "['2', '3'] True\n0 True\n")


def test_verified_job_counts_each_call_once(grid: Grid) -> None:
    first = grid.found()
    grid.join(first), grid.join(first)
    script = """
counter = grid.actor(Counter)
print(sorted(grid.map(lambda _: counter.add().result(), range(12))) == list(range(1, 13)))
print(counter.add().result())
"""
    runs(first.job(COUNTER + script, "--verify", "quorum:2"), "True\n13\n")
