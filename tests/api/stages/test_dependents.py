"""Tests what a script with dependent calls sends to its peer."""

from __future__ import annotations

import operator

import grid
from grid.api.session.current import current
from grid.ipc import wire
from grid.scheduler.replay.items import split
from tests.api.fake_peer import FakePeer
from tests.program import until


def test_a_waiting_call_holds_up_no_later_call_of_its_stage(peer: FakePeer) -> None:
    peer.release.clear()
    waiting = grid.submit(abs, grid.submit(operator.neg, 1))
    ready = grid.submit(abs, -2)
    peer.wait_for(lambda: len(peer.pages) == 2)
    peer.release.set()
    assert (waiting.result(), ready.result()) == (1, 2)
    assert [(page.stage, page.first) for page in peer.pages] == [(0, 0), (1, 1), (1, 0)]


def test_ready_calls_wait_while_the_peer_asks_for_a_pause(peer: FakePeer) -> None:
    peer.release.clear()
    first = grid.submit(operator.neg, 1)
    calls = [grid.submit(abs, first) for _ in range(100)]
    stage = current().stages.by_number[1]
    peer.post(wire.Throttle(1, hold=True))
    until(lambda: stage.held, "the throttle has arrived")
    peer.release.set()
    until(lambda: len(stage._released) == 100, "all calls are ready")
    assert len(peer.pages) == 1
    calls[50].cancel()
    peer.post(wire.Throttle(1, hold=False))
    assert [call.result() for call in calls if not call.cancelled()] == [1] * 99
    assert [(page.first, page.counts) for page in peer.pages[1:]] == [(0, (50,)), (51, (49,))]


def test_a_replay_recognizes_a_call_whether_or_not_its_future_was_done(peer: FakePeer) -> None:
    peer.release.clear()
    values = [grid.submit(list, "ab") for _ in range(3)]
    early = [grid.submit(len, value) for value in values]
    peer.release.set()
    assert [call.result() for call in early] == [2] * 3
    values[1].result().clear()
    assert grid.submit(len, values[1]).result() == 2
    keys = [key for stage, _, data in peer.segments if stage == 1 for key in split(data)]
    assert keys == [keys[0]] * 4
