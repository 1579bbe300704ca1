"""Tests the threads of a driver, the process that runs a job's script.

The thread that reads messages must run none of the user's code. If it fails, all waits must end.
"""

import concurrent.futures
import os
import signal
import threading

import pytest

import grid
from grid.api.session.current import current
from grid.api.stages import outcomes
from grid.api.stages.submit_stage import SubmitStage
from grid.ipc import wire
from tests import PATIENCE_S
from tests.program import until

pytestmark = pytest.mark.slow


def increment(x):
    return x + 1


def held(peer, function, *values):
    """Submit calls that stay pending until the test sets `peer.release`."""
    peer.release.clear()
    return [grid.submit(function, value) for value in values]


def test_result_that_is_not_there_in_time(peer):
    (late,) = held(peer, increment, 1)
    for timeout_s in (0.02, 0.0, -1.0):
        with pytest.raises(TimeoutError):
            late.result(timeout_s)
    with pytest.raises(TimeoutError):
        late.exception(0.02)
    peer.release.set()
    assert late.result(PATIENCE_S) == 2


def test_interrupt_ends_a_wait_and_the_result_still_comes(peer):
    (late,) = held(peer, increment, 1)

    def interrupt():
        until(lambda: late._condition.sleepers, "the script waits")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    threading.Thread(target=interrupt).start()
    # A process that a shell starts in the background ignores SIGINT, so install the handler.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            late.result(PATIENCE_S)
    finally:
        signal.signal(signal.SIGINT, before)
    peer.release.set()
    assert late.result(PATIENCE_S) == 2


def test_callbacks_of_earlier_futures_have_run_when_a_later_one_is_done(peer):
    first, second = held(peer, increment, 1, 2)
    entered, leave = threading.Event(), threading.Event()
    first.add_done_callback(lambda _: (entered.set(), leave.wait(PATIENCE_S)))
    peer.release.set()
    assert entered.wait(PATIENCE_S)
    until(lambda: second.stage.idle, "both results have arrived")
    assert grid.slots() == 3, "the reader goes on"
    assert not second.done()
    leave.set()
    assert second.result(PATIENCE_S) == 3


@pytest.mark.parametrize("how", ["result", "wait", "as_completed", "done", "shutdown"])
def test_callback_may_wait_for_a_call_of_its_own(peer, how):
    found = concurrent.futures.Future()

    def callback(_):
        pool = grid.Executor(1)
        futures = [pool.submit(increment, x) for x in range(3)]
        {
            "result": lambda: futures[-1].result(),
            "wait": lambda: concurrent.futures.wait(futures),
            "as_completed": lambda: list(concurrent.futures.as_completed(futures)),
            "done": lambda: until(futures[-1].done, "the last call is done"),
            "shutdown": pool.shutdown,
        }[how]()
        found.set_result([future.result(0) for future in futures])

    held(peer, increment, 1)[0].add_done_callback(callback)
    peer.release.set()
    assert found.result(PATIENCE_S) == [1, 2, 3]


def test_callback_that_exits_does_not_stop_the_others(peer, caplog):
    first, second = held(peer, increment, 1, 2)
    called = threading.Event()
    first.add_done_callback(lambda _: exec("raise SystemExit"))
    second.add_done_callback(lambda _: called.set())
    peer.release.set()
    assert called.wait(PATIENCE_S)
    assert "exception calling callback" in caplog.text


class AsksWhenUnpickled:
    def __reduce__(self):
        return grid.slots, ()


class AsksWhenPickled:
    def __reduce__(self):
        return int, (grid.submit(increment, 1).result(PATIENCE_S),)


def make_asking(_):
    return AsksWhenUnpickled()


def test_unpickling_a_result_may_call_the_grid(peer):
    assert grid.submit(make_asking, 0).result(PATIENCE_S) == 3
    assert list(grid.map(make_asking, range(2))) == [3, 3]


def test_pickling_an_item_may_call_the_grid_while_results_of_its_map_arrive(peer):
    assert list(grid.map(increment, (AsksWhenPickled() for _ in range(50)))) == [3] * 50


def test_threads_that_ask_for_one_result_get_the_same_object(peer):
    future = grid.submit(list, range(3))
    with concurrent.futures.ThreadPoolExecutor(4) as threads:
        values = list(threads.map(future.result, [PATIENCE_S] * 4))
    assert values[0] == [0, 1, 2]
    assert all(value is values[0] for value in values)


def test_unread_large_results_do_not_use_up_the_file_descriptors(peer):
    peer.results_as_files, peer.results_each = True, 1
    before = len(os.listdir("/dev/fd"))
    futures = [grid.submit(increment, x) for x in range(3 * outcomes.MAPPED_FILES_MAX)]
    concurrent.futures.wait(futures, PATIENCE_S)
    assert len(os.listdir("/dev/fd")) - before < 2 * outcomes.MAPPED_FILES_MAX
    assert [future.result(0) for future in futures] == [x + 1 for x in range(len(futures))]


def broken(*_):
    raise RecursionError("planted")


def test_internal_error_in_the_reader_fails_everything_that_waits(peer, monkeypatch, capsys):
    monkeypatch.setattr(SubmitStage, "_arrive_files", broken)
    (plain,) = held(peer, increment, 1)
    pool = grid.Executor(1)
    limited = [pool.submit(increment, x) for x in range(3)]
    results, called = grid.map(increment, [1]), threading.Event()
    plain.add_done_callback(lambda _: called.set())
    peer.release.set()
    pool.shutdown()
    assert called.wait(PATIENCE_S)
    for ask in (
        *(future.result for future in (plain, *limited)),
        lambda: next(results),
        grid.slots,
    ):
        with pytest.raises(grid.GridError, match=r"internal error: RecursionError\('planted'\)"):
            ask()
    assert "in broken" in capsys.readouterr().err


def test_internal_error_in_the_flusher_fails_the_end_of_the_script(peer, monkeypatch):
    (future,) = held(peer, increment, 1)
    with monkeypatch.context() as patch:
        patch.setattr(SubmitStage, "flush", broken)
        current().flusher.soon(future.stage)
        session = future.stage.session
        assert not concurrent.futures.wait([future], PATIENCE_S).not_done
    with pytest.raises(grid.GridError, match="internal error"):
        session.finish()


def test_calls_of_a_page_that_cannot_be_written_fail_and_later_ones_run(peer, monkeypatch):
    def full(_parts):
        raise grid.GridError("the disk is full")

    (earlier,) = held(peer, len, b"")
    with monkeypatch.context() as patch:
        patch.setattr(current().requests, "spool", full)
        with pytest.raises(grid.GridError, match="disk is full"):
            grid.submit(len, bytes(2 * wire.INLINE_BYTES_MAX))
    with pytest.raises(grid.GridError, match="disk is full"):
        earlier.result(PATIENCE_S)
    peer.release.set()
    assert grid.submit(len, b"abc").result(PATIENCE_S) == 3
    current().finish()


def test_grid_goes_away_while_the_script_waits(peer):
    (late,) = held(peer, increment, 1)
    peer.wait_for(lambda: peer.of(wire.Page))
    threading.Thread(target=peer._channel.close).start()
    with pytest.raises(grid.GridError, match="went away"):
        late.result(PATIENCE_S)
