"""Tests how real worker processes run tasks, including tasks that misbehave."""

from __future__ import annotations

import functools
import itertools
import pickle
import random
import shutil
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from grid.api.pickling import serialize
from grid.ipc import segment_format, wire
from grid.worker.processes.pool import JobProcesses
from tests import PATIENCE_S
from tests.worker.conftest import Tasks, poll

pytestmark = pytest.mark.slow


async def test_results_in_order(tasks: Tasks) -> None:
    results = await tasks.run(lambda x: x * x, range(1000))
    assert results == {i: i * i for i in range(1000)}
    assert tasks.frames[-1].final


async def test_results_of_all_shapes(tasks: Tasks) -> None:
    """Results keep their order when scalars alternate with other values."""
    values: list[Any] = [1, "two", [3], None, {"four": 4}, (5.0,), b"six" * 100_000, True]
    results = await tasks.run(lambda x: x, values)
    assert list(results.values()) == values


async def test_closure_and_partial_and_kwargs(tasks: Tasks) -> None:
    captured = {"k": 10}
    assert (await tasks.run(lambda x: x + captured["k"], [1]))[0] == 11
    tasks.results.clear()
    calls = [((2,), {"base": 2}), ((2, 3), None)]
    assert await tasks.run(
        functools.partial(pow, 10), calls[1:], kind=segment_format.CALL, stage=1
    ) == {0: 1}
    tasks.results.clear()
    assert await tasks.run(
        lambda x, base=0: x * base, calls, kind=segment_format.CALL, stage=2
    ) == {0: 4, 1: 6}


async def test_part_of_a_segment(tasks: Tasks) -> None:
    """A worker can run any part of a segment (a batch of pickled arguments).

    A retried task gets fresh arguments, even if the first attempt changed them.
    """
    await tasks.define(lambda x: x.append(1) or len(x))
    items = [[0] * n for n in range(20)]
    for lo, hi in ((5, 9), (0, 5), (9, 20)):
        await tasks.complete(await tasks.start(items, lo=lo, hi=hi), items, hi=hi)
    assert tasks.results == {n: n + 1 for n in range(20)}
    tasks.results.clear()
    await tasks.finish(await tasks.start(items, first=0, lo=5, hi=6, attempt=1))
    assert tasks.results == {5: 6}


async def test_exception_keeps_its_type_and_traceback(tasks: Tasks) -> None:
    def inner(x: int) -> int:
        if x == 2:
            raise KeyError("no such thing")
        return x

    await tasks.run(lambda x: inner(x), [0, 1, 2, 3])
    assert tasks.results == {0: 0, 1: 1, 3: 3}
    failed, error = tasks.failures[2]
    assert isinstance(error, KeyError)
    assert (failed.kind, failed.type_name, failed.message) == (
        "raised",
        "KeyError",
        "'no such thing'",
    )
    frames = [line for line in failed.traceback.splitlines() if line.startswith("  File")]
    assert all(__file__ in line for line in frames), failed.traceback
    assert frames[0].endswith("in <lambda>")
    assert frames[1].endswith("in inner")


async def test_unpicklable_exception(tasks: Tasks) -> None:
    class Stubborn(Exception):
        def __init__(self) -> None:
            super().__init__("it holds a lock")
            self.lock = threading.Event()

    def fail(x: int) -> None:
        raise Stubborn

    await tasks.run(fail, [0])
    failed, error = tasks.failures[0]
    assert type(error).__name__ == "Stubborn"
    assert failed.kind == "raised"
    assert failed.type_name.endswith("Stubborn")
    assert failed.message == "it holds a lock"
    assert "raise Stubborn" in failed.traceback or "in fail" in failed.traceback


async def test_unpicklable_result_names_its_type(tasks: Tasks) -> None:
    await tasks.run(lambda x: {"event": threading.Event()} if x == 1 else x, [0, 1, 2])
    assert tasks.results == {0: 0, 2: 2}
    failed, _ = tasks.failures[1]
    assert failed.kind == "unpicklable"
    assert "dict" in failed.message
    assert "queues" in failed.message


async def test_generator_and_coroutine_results_are_type_errors(tasks: Tasks) -> None:
    async def coroutine() -> None: ...

    def task(x: int) -> Any:
        return (n for n in range(3)) if x else coroutine()

    await tasks.run(task, [0, 1])
    for index, word in ((0, "coroutine"), (1, "generator")):
        failed, error = tasks.failures[index]
        assert isinstance(error, TypeError)
        assert word in failed.message
    assert not tasks.prints  # no warning about a coroutine that was never awaited


async def test_sys_exit_ends_the_task_alone(tasks: Tasks) -> None:
    def leave(x: int) -> int:
        if x == 0:
            raise SystemExit(3)
        return x

    await tasks.run(leave, [0, 1])
    failed, error = tasks.failures[0]
    assert (failed.type_name, type(error)) == ("SystemExit", SystemExit)
    assert tasks.results == {1: 1}


async def test_function_that_cannot_be_loaded(tasks: Tasks) -> None:
    tasks.child.post(wire.Function(0), b"\x80\x05cno_such_module\nfunction\n.")
    await tasks.complete(await tasks.start([1, 2]), [1, 2])
    assert set(tasks.failures) == {0, 1}
    failed, error = tasks.failures[0]
    assert isinstance(error, ModuleNotFoundError)
    assert "no_such_module" in failed.message
    assert (await tasks.run(abs, [-1], stage=1))[0] == 1


async def test_arguments_that_cannot_be_loaded(tasks: Tasks) -> None:
    await tasks.define(abs)
    tasks.child.post(wire.Run(1, 0, 0, 0, 0, 1), b"garbage")
    await tasks.finish(1)
    assert tasks.failures[0][0].kind == "raised"
    assert "arguments" in tasks.failures[0][0].message


async def test_large_result_goes_through_the_spool(tasks: Tasks, tmp_path: Path) -> None:
    results = await tasks.run(lambda n: b"x" * n, [3 << 20, 10])
    assert [len(results[0]), len(results[1])] == [3 << 20, 10]
    first = next(message for message in tasks.frames if isinstance(message, wire.Done))
    assert first.path.startswith(str(tmp_path / "spool"))


async def test_large_results_share_files_and_keep_their_values(tasks: Tasks) -> None:
    buffer = bytearray(1_000_000)

    def fill(number: int) -> bytearray:
        buffer[0] = number
        return buffer

    results = await tasks.run(fill, list(range(10)))
    assert [results[number][0] for number in range(10)] == list(range(10))
    counts = [each.hi - each.lo for each in tasks.frames if isinstance(each, wire.Done)]
    assert 1 < max(counts) <= 4


async def test_spool_that_cannot_be_written(tasks: Tasks, tmp_path: Path) -> None:
    await tasks.run(abs, [1])  # it has begun
    tasks.results.clear()
    shutil.rmtree(tmp_path / "spool")
    await tasks.run(lambda n: b"x" * n, [3 << 20, 10])
    failed, _ = tasks.failures[0]
    assert failed.kind == "failed"
    assert "can't write" in failed.message
    assert len(tasks.results[1]) == 10


async def test_prints_carry_their_task(tasks: Tasks) -> None:
    def chat(x: int) -> None:
        import os
        import sys

        print("line", x)
        print("error", x, file=sys.stderr)
        sys.stdout.write("no newline")
        if x == 2:
            os.write(1, b"from C\n")

    await tasks.run(chat, [0, 1, 2], stage=4)
    for x in range(3):
        pieces = [(fd, text) for stage, index, fd, text in tasks.prints if (stage, index) == (4, x)]
        # The worker's clock thread may send a part of a line while the task is still printing it.
        mine = [
            (fd, b"".join(text for _, text in adjacent))
            for fd, adjacent in itertools.groupby(pieces, lambda piece: piece[0])
        ]
        last = b"no newlinefrom C\n" if x == 2 else b"no newline"
        assert mine == [(1, b"line %d\n" % x), (2, b"error %d\n" % x), (1, last)]


async def test_prints_of_one_task_are_bounded(tasks: Tasks) -> None:
    def drown(x: int) -> None:
        for _ in range(3000):
            print("x" * 1000)

    await tasks.run(drown, [0])
    size = sum(len(text) for *_, text in tasks.prints)
    assert 1 << 20 <= size < 1.1 * (1 << 20)
    assert b"the rest is dropped" in tasks.prints[-1][3]


async def test_finished_results_do_not_wait_for_a_long_task(tasks: Tasks, tmp_path: Path) -> None:
    """The second task blocks until the test has received the first task's result and output."""
    gate = str(tmp_path / "gate")

    def task(x: int) -> int:
        import os
        import time

        if x:
            print("waiting")
        while x and not os.path.exists(gate):
            time.sleep(0.01)
        return x

    await tasks.define(task)
    bundle = await tasks.reach(1, await tasks.start([0, 1]), [0, 1])
    while not (0 in tasks.results and tasks.prints):
        await tasks.until(lambda *_: True)
    assert 1 not in tasks.results
    assert tasks.child.progress()[0] == 1
    (tmp_path / "gate").touch()
    await tasks.finish(bundle)
    assert tasks.results == {0: 0, 1: 1}


async def test_slow_task_behind_thousands_of_quick_ones(tasks: Tasks, tmp_path: Path) -> None:
    """The quick tasks' results arrive while the slow task runs.

    Both the worker's progress report and the task's own context identify the slow task as running.
    """
    gate, count = str(tmp_path / "gate"), 5000

    def task(x: int) -> int:
        import os
        import time

        import grid

        while x == 5000 and not os.path.exists(gate):
            time.sleep(0.01)
        return grid.context().task

    await tasks.define(task)
    items = range(7, 7 + count + 10)
    bundle = await tasks.reach(count, await tasks.start(items, first=7), items, first=7)
    if count - 1 not in tasks.results:
        await tasks.until(lambda *_: count - 1 in tasks.results)
    assert count not in tasks.results
    assert tasks.child.running() == (0, count)
    (tmp_path / "gate").touch()
    await tasks.complete(bundle, items, first=7)
    assert tasks.results == {index: index for index in items}


async def test_timed_task_behind_quick_ones_has_its_own_start(tasks: Tasks, tmp_path: Path) -> None:
    gate, count = str(tmp_path / "gate"), 3000

    def task(x: int) -> int:
        import os
        import time

        now_ns = time.monotonic_ns()
        while x == 3000 and not os.path.exists(gate):
            time.sleep(0.01)
        return now_ns

    await tasks.define(task)
    items = range(count + 1)
    bundle = await tasks.reach(count, await tasks.start(items, timed=True), items, timed=True)
    started_ns = tasks.child.progress()[1]
    (tmp_path / "gate").touch()
    await tasks.finish(bundle)
    assert tasks.results[count - 1] <= started_ns <= tasks.results[count]


async def test_recalled_tasks_never_begin(tasks: Tasks, tmp_path: Path) -> None:
    gate = str(tmp_path / "gate")

    def task(x: int) -> int:
        import os
        import time

        while not os.path.exists(gate):
            time.sleep(0.01)
        return x

    await tasks.define(task)
    bundle = await tasks.reach(0, await tasks.start(range(10)), range(10))
    ahead = await tasks.start(range(10, 20), first=10)
    tasks.child.recall(bundle, ahead)
    assert tasks.child.position() == (bundle, 0)
    (tmp_path / "gate").touch()
    await tasks.until(lambda message, _: message == wire.Returned(ahead))
    assert wire.Returned(bundle, 1) in tasks.frames
    assert tasks.results == {0: 0}
    await tasks.complete(await tasks.start(range(10), lo=1), range(10))
    assert tasks.results == {index: index for index in range(10)}
    assert not tasks.failures


async def test_first_task_of_the_kept_bundle_runs_despite_a_recall(tasks: Tasks) -> None:
    await tasks.define(abs)
    tasks.child.recall(1, 1)
    await tasks.finish(await tasks.start(range(10)))
    assert tasks.results == {0: 0}


async def test_recalled_tasks_do_not_fail_with_their_function(tasks: Tasks) -> None:
    tasks.child.post(wire.Function(0), b"no pickle")
    tasks.child.recall(1, 1)
    await tasks.finish(await tasks.start(range(10)))
    assert list(tasks.failures) == [0]


async def test_last_task_of_a_run_given_back_fails(tasks: Tasks, tmp_path: Path) -> None:
    gate = str(tmp_path / "gate")

    def task(x: int) -> int:
        import os
        import time

        while x and not os.path.exists(gate):
            time.sleep(0.01)
        return 1 // (not x)

    await tasks.define(task)
    bundle = await tasks.reach(1, await tasks.start(range(10)), range(10))
    tasks.child.recall(bundle, bundle)
    (tmp_path / "gate").touch()
    await tasks.finish(bundle)
    # Task 1 is in a group with the next ones, because task 0 was trivial. They come back too.
    assert tasks._returned[bundle] == 2
    assert (tasks.results, list(tasks.failures)) == ({0: 1}, [1])


async def test_revoked_while_another_task_runs(tasks: Tasks, tmp_path: Path) -> None:
    gate = str(tmp_path / "gate")

    def task(x: int) -> int:
        import os
        import time

        while not os.path.exists(gate):
            time.sleep(0.01)
        return x

    await tasks.define(task)
    first = await tasks.start([0])
    second = await tasks.start([1], first=1)
    third = await tasks.start([2], first=2)
    await poll(lambda: tasks.child.progress()[0] == 0)  # the first has begun: it is not affected
    for bundle in (first, second):
        tasks.child.post(wire.Revoke(bundle))
    returned = await tasks.until(lambda message, _: isinstance(message, wire.Returned))
    assert returned.bundle == second
    (tmp_path / "gate").touch()
    await tasks.finish(third)
    assert tasks.results == {0: 0, 2: 2}


async def test_seeds_depend_on_the_task_alone(job: JobProcesses) -> None:
    """A task's seed is the same however the tasks are batched, and whichever worker runs them.

    This also holds if `random` is first imported in the middle of a task.
    """

    def draw(x: int) -> float:
        import random

        return random.random()

    with trio.fail_after(PATIENCE_S):
        one, other = Tasks(await job.start_worker()), Tasks(await job.start_worker())
    whole = dict(await one.run(draw, range(6)))
    await other.define(draw)
    for lo, hi in ((4, 6), (0, 1), (1, 4)):
        await other.complete(await other.start(range(6), lo=lo, hi=hi), range(6), hi=hi)
    assert other.results == whole
    assert len(set(whole.values())) == 6
    one.results.clear()
    assert set((await one.run(draw, range(6), stage=1)).values()).isdisjoint(whole.values())


async def test_idle_worker_has_not_imported_random(tasks: Tasks) -> None:
    """If the worker had imported `random`, every task would pay the cost of seeding it."""
    import sys

    loaded = await tasks.call(lambda: sorted(sys.modules))
    assert "random" not in loaded
    assert "cloudpickle" in loaded


async def test_class_of_the_script_as_result(tasks: Tasks) -> None:
    class Point:
        def __init__(self, x: int) -> None:
            self.x = x

    results = await tasks.run(lambda x: Point(x), [1, 2])
    assert [results[0].x, results[1].x] == [1, 2]


async def test_process_forked_by_a_task_leaves_the_worker_alone(tasks: Tasks) -> None:
    def task(x: int) -> int:
        import os

        pid = os.fork()
        if pid == 0:
            print("from the fork", flush=True)
            return -1  # back into a loop that is not its own
        return os.waitpid(pid, 0)[0] - pid + x

    assert await tasks.run(task, [5, 6]) == {0: 5, 1: 6}


@pytest.mark.parametrize("method", ["fork", "spawn"])
async def test_multiprocessing_in_a_task(tasks: Tasks, method: str) -> None:
    def task(x: int) -> list[int]:
        import math
        import multiprocessing

        print("in the task")
        with multiprocessing.get_context(method).Pool(2) as pool:
            return pool.map(math.isqrt, [x, x * x])

    assert await tasks.run(task, [100, 400]) == {0: [10, 100], 1: [20, 400]}, tasks.failures


class InPlace:
    """An object that, like a NumPy array, uses its unpickled buffer without copying it."""

    def __reduce_ex__(self, protocol: Any) -> Any:
        return memoryview, (pickle.PickleBuffer(bytearray(b"page" * 50_000)),)


@pytest.fixture
def page(tmp_path: Path) -> Path:
    """Return a file of arguments that takes the place of shared memory."""
    parts, _ = serialize.dump_segment([InPlace()])
    path = tmp_path / "page"
    path.write_bytes(b"".join(parts))
    return path


async def lend(tasks: Tasks, page: Path, function: Callable[[memoryview], Any]) -> bool:
    """Run `function` on the shared arguments, and return whether the worker then unmapped them."""
    number = len(tasks.frames)
    await tasks.define(function, number)
    tasks.results.clear()
    tasks.child.post(wire.Run(number, 0, number, 0, 0, 1, 0, str(page), shared=True))
    found = await tasks.until(lambda message, _: isinstance(message, wire.Unmapped))
    assert isinstance(found, wire.Unmapped)
    assert found.bundle == number
    return found.clean


async def test_shared_arguments_are_let_go_unless_a_task_kept_them(
    tasks: Tasks, page: Path
) -> None:
    assert await lend(tasks, page, len)
    assert await lend(tasks, page, lambda data: bytes(data).index(b"no"))
    assert tasks.failures[0][0].type_name == "ValueError"
    assert await lend(tasks, page, lambda data: data)
    assert tasks.results == {0: b"page" * 50_000}
    assert not await lend(tasks, page, lambda data: globals().update(kept=data))
    assert await lend(tasks, page, len)


async def test_shared_arguments_may_live_on_in_what_a_task_forked(tasks: Tasks, page: Path) -> None:
    def task(data: memoryview) -> None:
        import os
        import signal

        if os.fork() == 0:
            signal.pause()

    assert not await lend(tasks, page, task)


@pytest.mark.parametrize("share", [0.05, 0.5, 1.0])
async def test_quick_failures_and_results_are_each_reported_once_and_in_order(tasks, share) -> None:
    def work(item: tuple[int, bool]) -> list[int]:
        if item[1]:
            raise ValueError(item[0])
        return [item[0]]

    rng = random.Random(1)
    items = [(index, rng.random() < share) for index in range(500)]
    assert await tasks.run(work, items) == {index: [index] for index, bad in items if not bad}
    errors = {index: error.args for index, (_, error) in tasks.failures.items()}
    assert errors == {index: (index,) for index, bad in items if bad}
    reported = []
    for frame in tasks.frames:
        reported += range(frame.lo, frame.hi) if isinstance(frame, wire.Done) else [frame.index]
    assert reported == [*range(500)]


async def test_quick_failures_do_not_wait_for_a_task_that_never_ends(tasks: Tasks) -> None:
    await tasks.define(lambda index: 1 / 0 if index < 5 else threading.Event().wait())
    await tasks.start(range(6))
    await tasks.until(lambda message, body: len(tasks.failures) == 5)
    assert [*tasks.failures] == [0, 1, 2, 3, 4]
