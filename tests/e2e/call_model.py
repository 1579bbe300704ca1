"""Programs that use futures in many ways at once, and an interpreter that runs them on any
executor.

A program is a list of threads, and a thread is a list of steps. The interpreter returns what each
step has seen, so the grid can be compared with the standard library, which is the model. Where the
standard library itself allows two answers, as after `cancel`, the interpreter checks that the
answer is consistent and leaves it out of the comparison.

Tests run this text as a script, with a few lines added, so it imports nothing of the tests.
"""

import asyncio
import concurrent.futures
import contextlib
import sys
import threading
from dataclasses import dataclass

import grid

HANG_S = 500
"""Only a hang takes this long."""
LIMIT = 4
WAYS = ("submit", "executor", "limited")
CALLBACKS = ("none", "records", "submits", "waits", "maps", "raises")
COLLECTORS = ("result", "wait", "as_completed", "first_completed", "polling", "asyncio")


def work(number, fail_every):
    if fail_every and number % fail_every == fail_every - 1:
        raise ValueError(number)
    return 3 * number + 1


class Standard:
    """The standard library's executor, which serves as the model.

    Callbacks submit to a separate pool, because they must not wait for the pool that runs them.
    """

    def __init__(self):
        self.executor = concurrent.futures.ThreadPoolExecutor(2)
        self.limited = concurrent.futures.ThreadPoolExecutor(LIMIT)
        self.plain = concurrent.futures.ThreadPoolExecutor(2)
        self.inner = concurrent.futures.ThreadPoolExecutor(2)

    def of(self, way):
        return self.plain if way == "submit" else getattr(self, way)

    def in_callback(self, way):
        return self.inner

    def close(self):
        for pool in (self.executor, self.limited, self.plain, self.inner):
            pool.shutdown()


class Grid:
    """The grid's executor. A callback submits to the same executor that its future came from."""

    def __init__(self):
        self.executor = grid.Executor()
        self.limited = grid.Executor(LIMIT)

    def of(self, way):
        return grid if way == "submit" else getattr(self, way)

    in_callback = of

    def close(self):
        self.executor.shutdown()
        self.limited.shutdown()


@dataclass(frozen=True)
class Map:
    """Read a map up to its first error, or close it after `read` results."""

    way: str
    count: int
    fail_every: int = 0
    read: int | None = None

    def run(self, side):
        seen = []
        with contextlib.closing(
            side.of(self.way).map(work, range(self.count), [self.fail_every] * self.count)
        ) as results:
            try:
                for value in results:
                    seen.append(value)
                    if len(seen) == self.read:
                        break
            except ValueError as error:
                seen.append(repr(error))
        return seen


@dataclass(frozen=True)
class Burst:
    """Submit calls one by one, perhaps with callbacks, cancel some of them, and collect the
    rest.
    """

    way: str
    count: int
    collector: str = "result"
    callback: str = "none"
    fail_every: int = 0
    cancel_every: int = 0

    def run(self, side):
        calls = Callbacks(side.in_callback(self.way), self.callback)
        futures = []
        for number in range(self.count):
            futures.append(side.of(self.way).submit(work, number, self.fail_every))
            calls.add(futures[-1], number)
        unsure = range(0, self.count, self.cancel_every) if self.cancel_every else range(0)
        cancelled = {number for number in unsure if futures[number].cancel()}
        self._collect(futures)
        assert {number for number, future in enumerate(futures) if future.cancelled()} == cancelled
        for number in set(unsure) - cancelled:
            assert _seen(futures[number]) in (3 * number + 1, repr(ValueError(number)))
        return [
            _seen(future) for number, future in enumerate(futures) if number not in unsure
        ], calls.finish()

    def _collect(self, futures):
        left = [future for future in futures if not future.cancelled()]
        if self.collector == "result":
            for future in left:
                future.exception(HANG_S)
        elif self.collector == "wait":
            assert not concurrent.futures.wait(left, HANG_S).not_done
        elif self.collector == "as_completed":
            assert sorted(map(id, concurrent.futures.as_completed(left, HANG_S))) == sorted(
                map(id, left)
            )
        elif self.collector == "first_completed":
            for at in range(0, len(left), 20):
                window = left[at : at + 20]
                while window:
                    done, window = concurrent.futures.wait(
                        window, HANG_S, concurrent.futures.FIRST_COMPLETED
                    )
                    assert done
        elif self.collector == "polling":
            while left:
                left = [future for future in left if not future.done()]
                threading.Event().wait(0.001)
        else:
            asyncio.run(_gather(left))
        assert all(future.done() for future in futures)


async def _gather(futures):
    await asyncio.wait_for(
        asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True), HANG_S
    )


def _seen(future):
    error = future.exception(0)
    return future.result(0) if error is None else repr(error)


def _inside():
    """Return whether a callback is running further up this thread's stack."""
    frame = sys._getframe(2)
    while frame is not None and frame.f_code.co_name != "_run_callback":
        frame = frame.f_back
    return frame is not None


class Callbacks:
    """The callbacks of one burst. Each must run once, and never nested in another callback."""

    def __init__(self, executor, kind):
        self._executor = executor
        self._kind = kind
        self._added = 0
        self._ended = threading.Semaphore(0)
        self._seen = []

    def add(self, future, number):
        if self._kind != "none":
            self._added += 1
            future.add_done_callback(lambda future: self._run_callback(future, number))

    def _run_callback(self, future, number):
        try:
            self._seen.append((number, future.done(), _inside(), self._act(number)))
        finally:
            self._ended.release()
        if self._kind == "raises" and number < 2:
            raise RuntimeError("a callback fails")

    def _act(self, number):
        if self._kind == "submits":
            return self._executor.submit(work, number, 0)
        if self._kind == "waits" and number % 16 == 0:
            return self._executor.submit(work, number, 0).result(HANG_S)
        if self._kind == "maps" and number % 16 == 0:
            return list(self._executor.map(work, [number, 0], [0, 0]))
        return None

    def finish(self):
        for _ in range(self._added):
            assert self._ended.acquire(timeout=HANG_S), "a callback never ran"
        seen = sorted(self._seen, key=lambda row: row[0])
        return [
            (*row[:3], row[3].result(HANG_S) if self._kind == "submits" else row[3]) for row in seen
        ]


def run(program, make_side):
    """Run each list of steps in its own thread, and return what the steps observed.

    The first list runs in the calling thread.
    """
    side = make_side()
    seen = [None] * len(program)

    def run_thread(number):
        try:
            seen[number] = [step.run(side) for step in program[number]]
        except Exception as error:
            seen[number] = error

    threads = [
        threading.Thread(target=run_thread, args=(number,), daemon=True)
        for number in range(1, len(program))
    ]
    for thread in threads:
        thread.start()
    run_thread(0)
    for thread in threads:
        thread.join(HANG_S)
        assert not thread.is_alive(), "a thread hangs"
    for found in seen:
        if isinstance(found, Exception):
            raise found
    side.close()
    return seen


def compare(program, in_task=False):
    """Raise AssertionError unless the program observes the same on the grid as in the model."""
    seen = grid.submit(run, program, Grid).result(HANG_S) if in_task else run(program, Grid)
    assert seen == run(program, Standard)
