"""The map of a job's commands orders, counts, limits and stops them. The test plays the leader."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from grid.api.commands import stage as stage_module
from grid.api.commands.plan import Call, Pace, Settings
from grid.api.commands.process import Ended
from grid.api.commands.stage import CommandStage
from grid.api.commands.task import Result
from grid.api.pickling import serialize
from grid.ipc import wire
from tests.api.fake_peer import FakePeer, driving


@pytest.fixture
def peer(tmp_path: Path) -> Iterator[FakePeer]:
    with driving(tmp_path / "peer") as fake:
        fake.release.clear()
        yield fake


def begin(peer: FakePeer, pace: Pace) -> CommandStage:
    settings = Settings(has_items=True, has_stdin=False, retries=0, timeout_s=0.0)
    lines = [json.dumps(Call(item, ["true"], {}, [])) for item in "abcde"]
    stage = CommandStage(settings, pace, lines)
    peer.wait_for(lambda: sent(peer) == (pace.limit or 5))
    return stage


def sent(peer: FakePeer) -> int:
    return sum(sum(page.counts) for page in peer.pages)


def end(peer: FakePeer, first: int, *statuses: int) -> None:
    """Report that the commands from position `first` on have ended with these statuses."""
    writer = serialize.ResultWriter()
    for status in statuses:
        writer.add(Result(Ended(status)))
    peer.post(wire.Result(0, first, first + len(statuses)), *writer.finish()[0])


def statuses(stage: CommandStage) -> list[tuple[int, int]]:
    return [(position, result.ended.status) for position, result in stage.outcomes()]


@pytest.mark.parametrize("held_bytes_max", [0, stage_module.HELD_BYTES_MAX])
def test_failures_count_before_their_turn(peer, monkeypatch, held_bytes_max):
    monkeypatch.setattr(stage_module, "HELD_BYTES_MAX", held_bytes_max)
    stage = begin(peer, Pace())
    end(peer, 3, 7, 8)
    end(peer, 2, 0)
    end(peer, 0, 0)
    assert next(outcomes := stage.outcomes())[0] == 0
    peer.wait_for(lambda: peer.of(wire.CommandCounts)[-1] == wire.CommandCounts(5, 2, 3))
    end(peer, 1, 0)
    assert [(at, each.ended.status) for at, each in outcomes] == [(1, 0), (2, 0), (3, 7), (4, 8)]


def test_first_failure_keeps_what_has_ended_before_it(peer):
    stage = begin(peer, Pace(fails_fast=True))
    end(peer, 3, 0)
    end(peer, 1, 9)
    end(peer, 0, 0)
    assert statuses(stage) == [(1, 9), (3, 0)]
    peer.wait_for(lambda: peer.of(wire.CommandCounts)[-1] == wire.CommandCounts(5, 1, 1))
    assert (peer.cancelled, peer.of(wire.Stage)[0].ordered) == ({0: None}, False)


def test_replay_reaches_the_failure_that_stopped_the_earlier_run(peer):
    stage = begin(peer, Pace(fails_fast=True))
    peer.post(wire.Cancelled(0, 2, 5))
    end(peer, 0, 0, 9)
    assert statuses(stage) == [(0, 0), (1, 9)]


def test_each_success_lets_one_more_command_start(peer):
    stage = begin(peer, Pace(limit=2, fails_fast=True))
    end(peer, 0, 0)
    assert next(outcomes := stage.outcomes())[0] == 0
    peer.wait_for(lambda: sent(peer) == 3)
    peer.post(wire.Failure(0, 2, "died", "", "the worker died", ""))
    assert [(at, isinstance(each, Exception)) for at, each in outcomes] == [(2, True)]
    peer.wait_for(lambda: peer.cancelled)
    assert sent(peer) == 3
