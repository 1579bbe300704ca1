"""Tests `map`, `submit`, `options` and `Executor` against a fake peer (the grid's daemon)."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import gc
import itertools
import operator
import threading
import time
import weakref
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import grid
from grid.api.calls import FRESH_CALLABLES_MAX, OpenFunctions
from grid.api.pickling import serialize
from grid.api.session.current import current
from grid.api.session.function_table import FUNCTIONS_MAX
from grid.ipc import wire
from tests import PATIENCE_S
from tests.api.fake_peer import FakePeer
from tests.program import until


def square(x: int) -> int:
    return x * x


def fail_at_3(x: int) -> int:
    if x == 3:
        raise KeyError("three")
    return x


class OddError(Exception):
    """An exception that can't be reconstructed from its `args`."""

    def __init__(self, first: str, second: object) -> None:
        super().__init__(first)
        self.second = second


def raise_odd(x: int) -> None:
    raise OddError("a", threading.Event() if x else "b")


def exit_3(x: int) -> None:
    raise SystemExit(3)


def endless() -> Iterator[int]:
    yield from itertools.count()


# ---- map ----


@pytest.mark.slow
def test_loop_that_makes_new_functions_reuses_their_numbers(peer: FakePeer) -> None:
    early = grid.map(functools.partial(operator.sub, 0), [1])
    for i in range(3 * FUNCTIONS_MAX):
        assert list(grid.map(functools.partial(operator.add, i), [1])) == [i + 1]
        gc.collect(1)
    first, *numbers = (message.fn for message in peer.of(wire.Define))
    assert len(set(numbers)) < 2 * FUNCTIONS_MAX
    assert first not in numbers
    assert list(early) == [-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "items",
    [
        range(0),
        [],
        range(50_000),
        list(range(30_000)),
        tuple(range(10)),
        {1, 2, 3},
        (x for x in range(40_000)),
        [1, 2.5, 3, True],
        (x if x % 7 else float(x) for x in range(1000)),
    ],
)
def test_map_gives_what_map_gives(peer: FakePeer, items: Any) -> None:
    items, twin = itertools.tee(items) if hasattr(items, "__next__") else (items, items)
    assert list(grid.map(square, items)) == list(map(square, twin))


def test_map_of_several_iterables_stops_at_the_shortest(peer: FakePeer) -> None:
    assert list(grid.map(operator.add, [1, 2, 3], itertools.count(10))) == [11, 13, 15]
    assert list(grid.map(operator.add, (1, 2, 3), range(2))) == [1, 3]


def test_map_of_large_strings_and_mixed_items(peer: FakePeer) -> None:
    items = ["x" * size for size in (1, 10, 200_000, 3_000_000, 5)] + [b"y" * 70_000, 3, None]
    assert list(grid.map(repr, items)) == [repr(item) for item in items]
    assert any(page.path for page in peer.pages)


def test_map_items_are_frozen_before_the_generator_goes_on(peer: FakePeer) -> None:
    def reusing() -> Iterator[list[int]]:
        box = [0]
        for box[0] in range(500):
            yield box

    assert list(grid.map(sum, reusing())) == list(range(500))


def test_map_needs_an_iterable(peer: FakePeer) -> None:
    with pytest.raises(TypeError, match="at least one iterable"):
        grid.map(square)
    with pytest.raises(TypeError, match="not iterable"):
        grid.map(square, 3)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="needs a callable"):
        grid.map(3, [1])  # type: ignore[arg-type]


def test_map_starts_at_the_call_and_takes_inputs_lazily(peer: FakePeer) -> None:
    taken = []

    def source() -> Iterator[int]:
        for x in range(3):
            taken.append(x)
            yield x
        asked.wait(PATIENCE_S)
        yield 99

    asked = threading.Event()
    results = grid.map(square, source())
    peer.wait_for(lambda: sum(sum(page.counts) for page in peer.pages) == 3)
    assert taken == [0, 1, 2]
    asked.set()
    assert list(results) == [0, 1, 4, 99 * 99]


def test_map_feeds_a_generator_that_waits_for_its_own_results(peer: FakePeer) -> None:
    seen: list[int] = []
    more = threading.Semaphore(5)

    def source() -> Iterator[int]:
        for x in range(50):
            more.acquire()
            yield x

    for value in grid.map(square, source()):
        seen.append(value)
        more.release()
    assert seen == [x * x for x in range(50)]


@pytest.mark.slow
def test_map_never_iterated_still_completes(peer: FakePeer) -> None:
    peer.window_bytes = 256 << 10
    grid.map(repr, (x + 10**50 for x in range(20_000)))
    current().finish()
    assert sum(sum(page.counts) for page in peer.pages) == 20_000
    assert current().stages.all() == []
    assert not peer.of(wire.Cancel)


def test_map_closed_after_iteration_began_cancels_the_rest(peer: FakePeer) -> None:
    results = grid.map(square, endless())
    assert next(results) == 0
    results.close()  # type: ignore[attr-defined]
    peer.wait_for(lambda: peer.of(wire.Cancel))
    assert peer.of(wire.Cancel)[0].hi == -1


def test_map_closed_before_iteration_is_not_cancelled(peer: FakePeer) -> None:
    results = grid.map(square, range(10))
    results.close()  # type: ignore[attr-defined]
    current().finish()
    assert not peer.of(wire.Cancel)


def test_map_endless_input_is_held_back_while_nobody_reads(
    peer: FakePeer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("grid.api.stages.feed.AHEAD_TASKS_MAX", 1000)
    results = grid.map(square, endless())
    assert next(results) == 0
    (stage,) = current().stages.all()
    early, step = stage.sent, 16_384
    assert list(itertools.islice(results, 5000)) == [x * x for x in range(1, 5001)]
    assert stage.sent <= max(early, 5001 + 1000) + step


def test_small_map_is_sent_with_one_write(peer, monkeypatch):
    assert list(grid.map(abs, [-1, -2])) == [1, 2]
    connection = Mock(wraps=peer.child._socket)
    monkeypatch.setattr(peer.child, "_socket", connection)
    assert list(grid.map(abs, [-3, -4])) == [3, 4]
    assert connection.sendall.call_count == 1


def test_map_throttle_holds_the_feeder(peer: FakePeer) -> None:
    peer.release.clear()
    first = threading.Event()

    def gated() -> Iterator[str]:
        yield "first"
        first.wait(PATIENCE_S)
        yield from ("x" * 1000 for _ in range(2000))

    results = grid.map(len, gated())
    peer.wait_for(lambda: peer.pages)
    peer.post(wire.Throttle(0, hold=True))
    (stage,) = current().stages.all()
    until(lambda: stage.held, "the throttle has arrived")
    first.set()
    until(lambda: stage.sent > 1 and stage.changed.sleepers, "the feeder waits")
    assert stage.sent < 2000
    assert len(peer.pages) == 1
    peer.post(wire.Throttle(0, hold=False))
    peer.release.set()
    assert list(results) == [5] + [1000] * 2000


def test_map_error_is_raised_in_its_place_and_cancels_the_rest(peer: FakePeer) -> None:
    seen = []
    with pytest.raises(KeyError, match="three") as caught:
        seen.extend(grid.map(fail_at_3, endless()))
    assert seen == [0, 1, 2]
    assert isinstance(caught.value.__cause__, grid.RemoteTraceback)
    assert "fail_at_3" in str(caught.value.__cause__)
    assert 'raise KeyError("three")' in str(caught.value.__cause__)
    peer.wait_for(lambda: peer.of(wire.Cancel))


def test_map_return_exceptions_yields_them(peer: FakePeer) -> None:
    values = list(grid.map(fail_at_3, range(6), return_exceptions=True))
    assert [value for value in values if not isinstance(value, KeyError)] == [0, 1, 2, 4, 5]
    assert isinstance(values[3], KeyError)


def test_map_input_error_comes_after_the_results_before_it(peer: FakePeer) -> None:
    def source() -> Iterator[int]:
        yield 1
        yield 2
        raise OSError("the disk")

    seen = []
    with pytest.raises(OSError, match="the disk"):
        seen.extend(grid.map(square, source(), return_exceptions=True))
    assert seen == [1, 4]


def test_map_unpicklable_item_is_raised_in_its_place(peer: FakePeer) -> None:
    results = grid.map(str, [[1], threading.Event(), 3])
    assert next(results) == "[1]"
    with pytest.raises(TypeError, match="pickle"):
        next(results)


def test_map_unread_failures_are_told_at_the_end(
    peer: FakePeer, capsys: pytest.CaptureFixture[str]
) -> None:
    grid.map(fail_at_3, range(6))
    current().finish()
    assert (
        "1 tasks of fail_at_3 failed and nobody read the results; the first error: KeyError"
        in capsys.readouterr().err
    )


def test_map_unordered_gives_each_once(peer: FakePeer) -> None:
    assert sorted(grid.map_unordered(square, range(1000))) == [x * x for x in range(1000)]


@pytest.mark.parametrize("batch", [True, False])
def test_map_result_segments_of_which_only_a_part_counts(peer: FakePeer, batch: bool) -> None:
    """If two batches of results overlap, because tasks ran twice, each result is used once."""
    peer.release.clear()
    results = grid.map(square, range(6))
    peer.wait_for(lambda: peer.pages)
    writer = serialize.ResultWriter()
    for x in range(5):
        writer.add_batch([x * x]) if batch else writer.add(x * x)
    middle = writer.finish()[0]
    peer.post(wire.Result(0, 0, 1), *serialize.dump_results([0]))
    peer.post(wire.Result(0, 1, 3, "", 1), *middle)
    peer.post(wire.Result(0, 3, 6, "", 2), *serialize.dump_results([1, 4, 9, 16, 25]))
    assert list(results) == [0, 1, 4, 9, 16, 25]


def test_submit_result_segments_of_which_only_a_part_counts(peer: FakePeer) -> None:
    """If batches of results overlap, a future gets its own value and not the batch's first."""
    peer.release.clear()
    futures = [grid.submit(square, x) for x in range(4)]
    peer.wait_for(lambda: sum(sum(page.counts) for page in peer.pages) >= 4)
    peer.post(wire.Result(0, 0, 2, "", 0), *serialize.dump_results([0, 1, 4, 9]))
    peer.post(wire.Result(0, 2, 4, "", 1), *serialize.dump_results([1, 4, 9]))
    assert [future.result(PATIENCE_S) for future in futures] == [0, 1, 4, 9]


@pytest.mark.slow
@settings(
    max_examples=30, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    sizes=st.lists(st.integers(0, 3000), max_size=40),
    failing=st.sets(st.integers(0, 39)),
    lazily=st.booleans(),
    files=st.booleans(),
    each=st.integers(1, 50),
    take=st.integers(0, 60),
)
def test_map_order_errors_and_early_close_match_the_builtin(
    peer: FakePeer,
    sizes: list[int],
    failing: set[int],
    lazily: bool,
    files: bool,
    each: int,
    take: int,
) -> None:
    peer.results_as_files, peer.results_each = files, each

    def work(pair: tuple[int, str]) -> int:
        if pair[0] in failing:
            raise ValueError(pair[0])
        return len(pair[1])

    items = [(position, "x" * size) for position, size in enumerate(sizes)]
    expected: list[Any] = [ValueError(p) if p in failing else len(text) for p, text in items][:take]
    results = grid.map(work, iter(items) if lazily else items, return_exceptions=True)
    got = list(itertools.islice(results, take))
    assert [str(value) for value in got] == [str(value) for value in expected]
    assert [type(value) for value in got] == [type(value) for value in expected]
    del results


# ---- submit ----


def test_submit_returns_a_future(peer: FakePeer) -> None:
    future = grid.submit(pow, 2, 5, mod=7)
    assert isinstance(future, concurrent.futures.Future)
    assert future.result(PATIENCE_S) == 4
    assert future.done()
    assert not future.cancelled()


def test_submit_lambda_and_closure(peer: FakePeer) -> None:
    base = 10

    def add(x: int) -> int:
        return x + base

    assert grid.submit(add, 1).result(PATIENCE_S) == 11
    assert grid.submit(lambda: base).result(PATIENCE_S) == 10


def test_submit_sees_what_the_function_captures_now(peer: FakePeer) -> None:
    box = [1]
    number = 1

    def look() -> tuple[int, int]:
        return box[0], number

    assert grid.submit(look).result(PATIENCE_S) == (1, 1)
    number = 2
    assert grid.submit(look).result(PATIENCE_S) == (1, 2)
    box[0] = 3
    assert grid.submit(look).result(PATIENCE_S) == (3, 2)


def test_submit_sees_what_the_function_captures_also_while_calls_are_under_way(
    peer: FakePeer,
) -> None:
    """What a call computes depends on the script alone, not on which results have come back."""
    state = {"n": 0}

    def look(x: int) -> int:
        return state["n"] + x

    peer.release.clear()
    futures = []
    for n in range(30):
        state["n"] = n * 100
        futures += [grid.submit(look, 1), grid.submit(look, 2)]
    peer.release.set()
    assert [future.result(PATIENCE_S) for future in futures] == [
        n * 100 + x for n in range(30) for x in (1, 2)
    ]
    assert len(peer.of(wire.Stage)) < 8, "then the function travels as an argument"


def test_submit_same_function_is_one_stage(peer: FakePeer) -> None:
    assert [grid.submit(square, x).result(PATIENCE_S) for x in range(20)] == [
        x * x for x in range(20)
    ]
    assert len(peer.of(wire.Stage)) == 1
    assert len(peer.of(wire.Define)) == 1


def test_least_recently_used_stage_is_closed(peer: FakePeer, monkeypatch) -> None:
    monkeypatch.setattr("grid.api.calls.OPEN_STAGES_MAX", 2)
    futures = [grid.submit(function, 2) for function in (abs, square, abs, hex, abs, square)]
    assert [future.result(PATIENCE_S) for future in futures] == [2, 4, 2, "0x2", 2, 4]
    assert [stage.name for stage in peer.of(wire.Stage)] == ["abs", "square", "hex", "square"]


def test_submit_fresh_callables_share_a_stage(peer: FakePeer) -> None:
    futures = [grid.submit(lambda x=x: x * 2) for x in range(100)]  # type: ignore[misc]
    assert [future.result(PATIENCE_S) for future in futures] == [x * 2 for x in range(100)]
    assert len(peer.of(wire.Stage)) < 8


def test_submit_freezes_arguments_at_the_call(peer: FakePeer) -> None:
    peer.release.clear()
    box = [1]
    data = bytearray(b"a" * 100_000)
    future, other = grid.submit(sum, box), grid.submit(bytes.count, bytes(data), b"a")
    third = grid.submit(len, data)
    box.append(2)
    data.clear()
    peer.release.set()
    assert (future.result(PATIENCE_S), other.result(PATIENCE_S), third.result(PATIENCE_S)) == (
        1,
        100_000,
        100_000,
    )


def test_submit_error_is_the_users_own(peer: FakePeer) -> None:
    future = grid.submit(fail_at_3, 3)
    assert isinstance(future.exception(20), KeyError)
    with pytest.raises(KeyError) as caught:
        future.result()
    assert isinstance(caught.value.__cause__, grid.RemoteTraceback)


def test_submit_error_with_arguments_of_its_own_is_itself(peer: FakePeer) -> None:
    with pytest.raises(OddError, match=r"^a$") as caught:
        grid.submit(raise_odd, 0).result(PATIENCE_S)
    assert caught.value.second == "b"


def test_submit_error_that_holds_what_cannot_be_sent_arrives_all_the_same(peer: FakePeer) -> None:
    with pytest.raises(OddError, match=r"^a$") as caught:
        grid.submit(raise_odd, 1).result(PATIENCE_S)
    assert "threading.Event" in repr(caught.value.second)


def test_system_exit_in_a_task_ends_the_script_as_in_a_plain_call(peer: FakePeer) -> None:
    with pytest.raises(SystemExit, match="3"):
        grid.submit(exit_3, 1).result(PATIENCE_S)
    with pytest.raises(SystemExit, match="3"):
        list(grid.map(exit_3, [1], return_exceptions=True))


def test_submit_generator_result_is_a_type_error(peer: FakePeer) -> None:
    with pytest.raises(TypeError, match=r"returned a generator.*list"):
        grid.submit(endless).result(PATIENCE_S)


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("died", grid.WorkerDied),
        ("timeout", grid.TaskTimeout),
        ("memory", grid.MemoryExceeded),
        ("unpicklable", grid.UnpicklableResult),
        ("failed", grid.TaskError),
    ],
)
def test_submit_failure_kinds(peer: FakePeer, kind: str, error: type[Exception]) -> None:
    peer.release.clear()
    future = grid.submit(square, 1)
    peer.wait_for(lambda: peer.pages)
    peer.post(wire.Failure(0, 0, kind, "", "what happened", ""))
    with pytest.raises(error, match="what happened"):
        future.result(PATIENCE_S)


@pytest.mark.slow
def test_submit_200_mb_goes_through_a_file_once(peer: FakePeer) -> None:
    data = bytes(200 << 20)
    assert grid.submit(len, data).result(PATIENCE_S) == len(data)
    assert [bool(page.path) for page in peer.pages] == [True]


def test_submit_cancel_tells_the_grid(peer: FakePeer) -> None:
    peer.release.clear()
    futures = [grid.submit(square, x) for x in range(5)]
    assert futures[3].cancel()
    assert futures[3].cancel()
    assert futures[3].cancelled()
    with pytest.raises(concurrent.futures.CancelledError):
        futures[3].result(PATIENCE_S)
    peer.wait_for(lambda: peer.of(wire.Cancel))
    peer.release.set()
    done, pending = concurrent.futures.wait(futures, 20)
    assert not pending
    assert len(done) == 5
    assert [futures[x].result() for x in (0, 1, 2, 4)] == [0, 1, 4, 16]
    assert not futures[0].cancel()


@pytest.mark.slow
@settings(
    max_examples=20, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(count=st.integers(1, 60), cancelled=st.sets(st.integers(0, 59)))
def test_submit_any_mix_of_cancels_settles_every_future(
    peer: FakePeer, count: int, cancelled: set[int]
) -> None:
    futures = [grid.submit(square, x) for x in range(count)]
    took = {x for x in cancelled if x < count and futures[x].cancel()}
    concurrent.futures.wait(futures, 20)
    for x, future in enumerate(futures):
        assert future.cancelled() if x in took else future.result() == x * x


def test_submit_works_with_wait_and_as_completed(peer: FakePeer) -> None:
    futures = {grid.submit(square, x): x for x in range(100)}
    assert {futures[f]: f.result() for f in concurrent.futures.as_completed(futures, 20)} == {
        x: x * x for x in range(100)
    }


def test_submit_in_asyncio(peer: FakePeer) -> None:
    async def main() -> list[int]:
        return list(
            await asyncio.gather(*(asyncio.wrap_future(grid.submit(square, x)) for x in range(50)))
        )

    assert asyncio.run(main()) == [x * x for x in range(50)]


@pytest.mark.slow
def test_submit_from_many_threads(peer: FakePeer) -> None:
    def work(base: int) -> list[int]:
        return [grid.submit(square, base + x).result(PATIENCE_S) for x in range(50)]

    with concurrent.futures.ThreadPoolExecutor(8) as threads:
        assert list(threads.map(work, range(0, 800, 100))) == [
            [(base + x) ** 2 for x in range(50)] for base in range(0, 800, 100)
        ]


@pytest.mark.parametrize("count", [1_000, pytest.param(10_000, marks=pytest.mark.slow)])
def test_submit_many_one_by_one(peer: FakePeer, count: int) -> None:
    futures = [grid.submit(square, x) for x in range(count)]
    assert sum(future.result() for future in futures) == sum(x * x for x in range(count))


@pytest.mark.slow
@pytest.mark.parametrize("count", [100_000, pytest.param(1_000_000, marks=pytest.mark.slow)])
def test_map_over_many(peer: FakePeer, count: int) -> None:
    for items in ((x for x in range(count)), range(count)):
        assert sum(grid.map(square, items)) == sum(x * x for x in range(count))


# ---- the peer's end ----


def test_peer_gone_fails_everything_once_with_one_line(peer: FakePeer) -> None:
    peer.release.clear()
    future = grid.submit(square, 1)
    results = grid.map(square, endless())
    peer.wait_for(lambda: len(peer.pages) > 1)
    peer._closed = True
    peer._channel.close()
    with pytest.raises(grid.GridError, match="went away"):
        future.result(PATIENCE_S)
    with pytest.raises(grid.GridError, match="went away"):
        list(results)
    with pytest.raises(grid.GridError, match="went away"):
        grid.submit(square, 2)


def test_job_cancelled_from_outside(peer: FakePeer) -> None:
    peer.release.clear()
    future = grid.submit(square, 1)
    results = grid.map(square, range(5))
    peer.wait_for(lambda: len(peer.pages) == 2)
    peer.post(wire.Cancelled(0, 0, 1))
    peer.post(wire.Cancelled(1, 0, 5))
    with pytest.raises(concurrent.futures.CancelledError):
        future.result(PATIENCE_S)
    with pytest.raises(concurrent.futures.CancelledError):
        list(results)


# ---- options, Executor ----


def test_options_travel_with_the_stage(peer: FakePeer) -> None:
    calls = grid.options(
        retries=2, task_timeout=1.5, cpus=2, memory="2GiB", tags=["gpu"], pure=False
    )
    assert calls.submit(square, 3).result(PATIENCE_S) == 9
    assert list(calls.map(square, [1, 2])) == [1, 4]
    for stage in peer.of(wire.Stage):
        assert stage.options == wire.Options(2, 1.5, 2, 2 << 30, ("gpu",), pure=False)
    grid.submit(square, 1).result(PATIENCE_S)
    assert peer.of(wire.Stage)[-1].options == wire.Options()


@pytest.mark.parametrize(
    "wrong", [{"retries": -1}, {"task_timeout": 0}, {"cpus": 0}, {"memory": "much"}, {"memory": 0}]
)
def test_options_wrong(wrong: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(wrong)) + "|size"):
        grid.options(**wrong)


def test_executor_standard_meanings(peer: FakePeer) -> None:
    with grid.Executor() as executor:
        assert isinstance(executor, concurrent.futures.Executor)
        assert executor.submit(square, 4).result(PATIENCE_S) == 16
        mapped = executor.map(square, range(1000), chunksize=7)
        added = executor.map(operator.add, [1, 2], itertools.count())
        late = executor.submit(square, 9)
    assert late.done()
    assert list(mapped) == [x * x for x in range(1000)]
    assert list(added) == [1, 3]
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(square, 1)
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.map(square, [1])


def test_executor_map_timeout(peer: FakePeer) -> None:
    peer.release.clear()
    executor = grid.Executor()
    results = executor.map(square, [1], timeout=0.02)
    with pytest.raises(TimeoutError):
        next(results)
    executor.shutdown(wait=False)


def test_executor_shutdown_cancel_futures(peer: FakePeer) -> None:
    """The calls that are already running, one per slot of the grid, are not cancelled."""
    peer.release.clear()
    executor = grid.Executor(options=grid.options(retries=1))
    futures = [executor.submit(square, x) for x in range(10)]
    executor.shutdown(wait=False, cancel_futures=True)
    assert [future.cancelled() for future in futures] == [False] * grid.slots() + [True] * 7
    peer.release.set()
    executor.shutdown()
    assert [future.result() for future in futures[:3]] == [0, 1, 4]


def test_executor_with_a_limit(peer: FakePeer) -> None:
    """At most `max_workers` calls are on the grid at a time. Waiting calls can be cancelled."""
    peer.release.clear()
    with grid.Executor(max_workers=2) as executor:
        futures = [executor.submit(square, x) for x in range(6)]
        peer.wait_for(lambda: sum(sum(page.counts) for page in peer.of(wire.Page)) == 2)
        assert [future.running() for future in futures] == [True, True, False, False, False, False]
        assert [future.cancel() for future in futures[1:4]] == [False, True, True]
        peer.release.set()
        assert [future.result(PATIENCE_S) for future in (futures[0], futures[1], *futures[4:])] == [
            0,
            1,
            16,
            25,
        ]
        assert list(executor.map(square, range(100), chunksize=7)) == [x * x for x in range(100)]
        counted = executor.map(square, itertools.count(), buffersize=3)
        assert list(itertools.islice(counted, 5)) == [0, 1, 4, 9, 16]


def test_executor_refuses_what_it_has_no_use_for() -> None:
    with pytest.raises(TypeError, match="mp_context"):
        grid.Executor(mp_context=None)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="greater than 0"):
        grid.Executor(0)


def test_executor_says_how_much_it_can_take(peer: FakePeer) -> None:
    """joblib and dask read `_max_workers`."""
    assert (grid.Executor()._max_workers, grid.Executor(5)._max_workers, grid.slots()) == (3, 5, 3)


def test_slots_warns_at_the_callers_line_if_a_machine_is_missing(peer: FakePeer) -> None:
    peer.slots_warning = "grid.slots() may be too low: lap did not answer"
    with pytest.warns(UserWarning, match="lap did not answer") as caught:
        assert grid.slots() == 3
    assert caught[0].filename == __file__


class Thing:
    """An object whose lifetime a test can observe."""

    def method(self) -> int:
        """Return a number."""
        return 1


def test_what_calls_were_given_is_released(peer: FakePeer) -> None:
    def capture() -> weakref.ref[Thing]:
        held = Thing()
        assert isinstance(grid.submit(lambda: held).result(PATIENCE_S), Thing)
        return weakref.ref(held)

    thing, other = Thing(), Thing()
    gone = [weakref.ref(thing), weakref.ref(other), capture()]
    assert grid.submit(thing.method).result(PATIENCE_S) == 1
    assert [type(each) for each in grid.map(type, [other])] == [type]
    del thing, other
    assert [each() for each in gone] == [None] * 3


def test_results_are_released_once_the_caller_drops_them(peer: FakePeer) -> None:
    for thing in grid.map(lambda _: Thing(), range(5)):
        gone = weakref.ref(thing)
        del thing
        assert gone() is None


def test_executor_in_asyncio(peer: FakePeer) -> None:
    async def main() -> int:
        return await asyncio.get_running_loop().run_in_executor(grid.Executor(), square, 12)

    assert asyncio.run(main()) == 144


def test_finish_waits_for_futures(peer: FakePeer) -> None:
    future = grid.submit(time.sleep, 0.05)
    current().finish()
    assert future.done()
    assert current().stages.all() == []
    peer.wait_for(lambda: any(page.final for page in peer.of(wire.Page)))


def test_callback_needs_what_a_caller_holds_who_waits_for_an_answer(peer: FakePeer) -> None:
    lock, called, through = threading.Lock(), threading.Event(), threading.Event()

    def call(_: object) -> None:
        called.set()
        with lock:
            through.set()

    with lock:
        peer.release.clear()
        grid.submit(abs, -1).add_done_callback(call)
        peer.release.set()
        assert called.wait(PATIENCE_S)
        assert grid.put("answered").get() == "answered"
    assert through.wait(PATIENCE_S)


def test_dead_function_with_the_same_address_does_not_affect_the_stages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("grid.api.session.process_state.changed", lambda states: True)
    dead: Any = SimpleNamespace(captures=None, states={})
    functions = OpenFunctions()
    verdicts = [
        functions._exceeds_stage_limit(lambda: 0, None, dead)
        for _ in range(FRESH_CALLABLES_MAX + 1)
    ]
    assert verdicts == [False] * FRESH_CALLABLES_MAX + [True]
