"""Tests, in virtual time, that a job's leader gives each task to a peer that has its data."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from grid.ipc import wire
from grid.ipc.ranges import TaskRange
from grid.protocol.messages import Give, Have, Nothing, Poke
from grid.storage.copy_plan import COPY_BYTES_PER_S
from tests.doubles.fakes import JOB, segment_bytes
from tests.doubles.team import Team

MOVE_S = 0.2


@pytest.fixture
async def team(tmp_path: Path, nursery: trio.Nursery, autojump_clock: MockClock) -> Team:
    """A leader and two idle helpers. Each helper stores a blob (a file) named after the helper."""
    made = Team(nursery, tmp_path, thieves=2, slots=1)
    nursery.start_soon(made.helpers.run)
    for helper in made.thieves:
        await made.steal(helper)
        made.helpers.handle(helper.id, Have(JOB, (helper.id,)))
    made.open()
    return made


def declare(team: Team, *holders: int) -> None:
    size = int(MOVE_S * COPY_BYTES_PER_S)
    reads = tuple(
        (task, team.thieves[at].id.hex(), size, False, ()) for task, at in enumerate(holders)
    )
    data = segment_bytes(0, len(holders))
    team.producer.handle(wire.Page(0, 0, (len(holders),), (len(data),), reads=reads), data)
    team.helpers.wake_idle_peers()


async def test_task_goes_to_its_data_and_stays_there_as_long_as_a_move_takes(
    team: Team, autojump_clock: MockClock
) -> None:
    other, holder = team.thieves
    declare(team, 1)
    assert (holder.id, Poke(JOB)) in team.outgoing.sent
    await trio.sleep(MOVE_S / 2)
    assert isinstance(await team.steal(other), Nothing)
    await team.steal(holder)
    assert holder.runner.queue.ranges() == [TaskRange(0, 0, 1)]
    assert isinstance(await team.steal(other, holder), Nothing)
    await trio.sleep(1.1 * MOVE_S)
    assert isinstance(await team.steal(other, holder), Give)


async def test_leader_runs_a_task_whose_holder_does_not_come(
    team: Team, autojump_clock: MockClock
) -> None:
    declare(team, 1)
    await trio.sleep(0.9 * MOVE_S)
    assert team.runner.assigned_tasks == 0
    await trio.sleep(0.2 * MOVE_S)
    assert team.runner.assigned_tasks == 1


async def test_lost_holder_is_not_waited_for_nor_named_while_there_is_another(
    team: Team, autojump_clock: MockClock
) -> None:
    other, holder = team.thieves
    declare(team, 1)
    team.helpers.lost(holder.id)
    assert isinstance(await team.steal(other), Give)
    assert team.helpers.holders(holder.id) == [holder.id]
    team.helpers.handle(other.id, Have(JOB, (holder.id,)))
    assert team.helpers.holders(holder.id) == [other.id]
