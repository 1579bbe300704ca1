"""Calls that are submitted behind many unfinished ones share pages, but are always sent."""

import math
from concurrent.futures import CancelledError

import pytest

import grid
from grid.api.stages import submit_stage
from grid.ipc import wire
from tests.api.fake_peer import FakePeer


def calls_received(peer: FakePeer) -> int:
    return sum(count for _, count, _ in peer.segments)


@pytest.fixture
def long_queue(peer: FakePeer) -> int:
    """Leave enough calls unfinished that further ones may wait, and return their number."""
    peer.release.clear()
    count = 2 * submit_stage.LONG_QUEUE_CALLS
    futures = [grid.submit(abs, n) for n in range(count)]
    peer.wait_for(lambda: calls_received(peer) == count)
    # The second answer shows that the stage has taken note of the first.
    for future in futures[:2]:
        peer.post(wire.Cancelled(0, future.index, future.index + 1))
        with pytest.raises(CancelledError):
            future.result()
    return count


def test_buffered_call_is_sent_although_no_other_follows(peer: FakePeer, long_queue: int) -> None:
    grid.submit(abs, -1)
    peer.wait_for(lambda: calls_received(peer) == long_queue + 1)
    peer.release.set()


def test_burst_of_calls_does_not_wait(peer: FakePeer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(submit_stage, "LONG_FLUSH_S", math.inf)
    peer.release.clear()
    futures = [grid.submit(abs, n) for n in range(2 * submit_stage.LONG_QUEUE_CALLS)]
    peer.wait_for(lambda: calls_received(peer) == len(futures))
    peer.release.set()


def test_calls_share_a_page_until_one_is_awaited(
    peer: FakePeer, long_queue: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(submit_stage, "LONG_FLUSH_S", math.inf)
    monkeypatch.setattr(submit_stage, "FLUSH_S", 0)
    futures = [grid.submit(abs, -n) for n in range(10)]
    with pytest.raises(TimeoutError):
        futures[0].result(timeout=0)
    peer.release.set()
    assert [future.result() for future in futures] == list(range(10))
    assert peer.segments[-1][1] == 10
