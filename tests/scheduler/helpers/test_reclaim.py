"""Tests that an idle leader takes queued tasks back from the peers that stole them (thieves)."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from dht.core.identity import PeerId
from grid.protocol import limits
from grid.protocol.errors import RefusedError
from grid.protocol.messages import Give, Message, Nothing
from grid.scheduler.helpers.reclaim import Reclaimer
from tests.doubles.team import Team


async def thief_with(team: Team, *sizes: int) -> None:
    """Let the first helper steal and acknowledge about half of the tasks, and then all the rest."""
    helper = team.thieves[0]
    team.open()
    team.page(*sizes)
    while team.runner.queue:
        await team.steal(helper)
        await team.deliver()
    helper.remote._claim()
    await team.deliver()


def take_back(team: Team, asked: list[PeerId], empty: bool = False) -> Reclaimer:
    async def request(peer: PeerId, message: Message, timeout_s: float) -> Message:
        asked.append(peer)
        assert message.bare  # type: ignore[attr-defined]
        if empty:
            return Nothing()
        return await team.thieves[0].remote.steal(team.scheduler.me, cast(Any, message))

    return Reclaimer(team.scheduler, team.helpers.hints, 1, cast(Any, team.outgoing), request)


async def test_idle_leader_gets_about_half_of_a_thiefs_queue(tmp_path: Path, nursery: Any) -> None:
    team = Team(nursery, tmp_path, slots=2)
    team.place.slots.draining = True  # nothing runs while the thief takes it all
    await thief_with(team, 40, 40)
    team.place.slots.draining = False
    team.runner.closed = True
    asked: list[PeerId] = []
    assert await take_back(team, asked)._ask_one()
    assert asked == [team.thieves[0].id]
    back, left = team.runner.queue.total, team.thieves[0].runner.queue.total
    assert back + left == 80
    assert 20 <= back <= 60
    assert team.scheduler.tallies[team.scheduler.me].stolen == back
    await team.deliver()
    assert team.thieves[0].remote.granter.held() == []


async def test_tasks_settled_meanwhile_do_not_come_back(tmp_path: Path, nursery: Any) -> None:
    team = Team(nursery, tmp_path, slots=1)
    team.place.slots.draining = True
    await thief_with(team, 10)
    team.runner.closed = True
    team.scheduler.cancel(0, 0, 10)
    assert not await take_back(team, [])._ask_one()
    assert team.runner.queue.total == 0


async def test_helper_keeps_the_tasks_whose_proof_has_not_come(
    tmp_path: Path, nursery: Any
) -> None:
    team = Team(nursery, tmp_path, slots=1, thieves=2)
    team.place.slots.draining = True
    await thief_with(team, 40)
    first, second = team.thieves
    await team.steal(second, first)
    second.outgoing.sent.clear()
    stolen = second.runner.queue.total
    steal = replace(first.remote.ask(1), bare=True)
    give = await second.remote.steal(team.scheduler.me, steal)
    assert isinstance(give, Give)
    assert take_back(team, [])._take(second.id, give) == 0
    await team.deliver()
    assert second.runner.queue.total == stolen


async def test_forged_grant_is_refused(tmp_path: Path, nursery: Any) -> None:
    team = Team(nursery, tmp_path, slots=1, thieves=2)
    team.place.slots.draining = True
    await thief_with(team, 10)
    genuine = await team.thieves[0].remote.steal(team.scheduler.me, team.thieves[1].remote.ask(1))
    assert isinstance(genuine, Give)
    with pytest.raises(RefusedError):
        take_back(team, [])._take(team.thieves[1].id, genuine)


async def test_busy_leader_does_not_ask(tmp_path: Path, nursery: Any, autojump_clock: Any) -> None:
    team = Team(nursery, tmp_path, slots=0)
    await thief_with(team, 10)
    asked: list[PeerId] = []
    with trio.move_on_after(30):
        await take_back(team, asked).run()
    assert asked == []


async def test_thief_with_nothing_queued_is_asked_less_and_less_often(
    tmp_path: Path, nursery: Any, autojump_clock: Any
) -> None:
    team = Team(nursery, tmp_path, slots=1)
    team.place.slots.draining = True
    await thief_with(team, 10)
    team.place.slots.draining = False
    asked: list[PeerId] = []

    async def claim() -> None:
        while True:  # a thief that is silent is not asked at all
            team.thieves[0].remote._claim()
            await team.deliver()
            await trio.sleep(limits.HEARTBEAT_S)

    nursery.start_soon(claim)
    with trio.move_on_after(30):
        await take_back(team, asked, empty=True).run()
    assert 20 < len(asked) < 60


async def test_leader_whose_own_workers_have_all_that_is_left_wants_nothing(
    tmp_path: Path, nursery: Any
) -> None:
    team = Team(nursery, tmp_path, slots=2)
    mine = take_back(team, [])
    team.open()
    team.page(1)
    await trio.testing.wait_all_tasks_blocked()
    assert team.scheduler.unsettled == team.runner.assigned_tasks == 1
    assert team.place.slots.free == 1
    assert not mine._wanting()
    team.place.slots.draining = True
    team.page(40)
    while team.runner.queue:
        await team.steal(team.thieves[0])
        await team.deliver()
    team.place.slots.draining = False
    assert mine._wanting()


@pytest.mark.parametrize("tags", [(), ("gpu",)])
async def test_tasks_whose_arguments_are_on_their_way_come_back_if_the_leader_can_run_them(
    tmp_path: Path, nursery: Any, tags: tuple[str, ...]
) -> None:
    """Over a slow link, the leader becomes idle before the thief has received any arguments."""
    team = Team(nursery, tmp_path, slots=0)
    thief = team.thieves[0]
    arrive = trio.Event()

    async def fetch(held: Any) -> None:
        await arrive.wait()

    thief.runner.fetches._fetch = fetch
    thief.place.slots.tags = frozenset(tags)
    team.open(tags=tags)
    team.page(1, 1, filler=limits.SEGMENT_INLINE_BYTES)
    while team.runner.queue:
        await team.steal(thief)
        await team.deliver()
    thief.place.slots.total = 2
    thief.place.slots.fill()
    await trio.testing.wait_all_tasks_blocked()
    assert len(thief.runner.fetches) == 2
    assert not thief.runner.queue
    team.place.slots.total = 2
    nursery.start_soon(take_back(team, []).run)
    await trio.testing.wait_all_tasks_blocked()
    await team.deliver()
    if tags:
        assert len(thief.runner.fetches) == 2
        return
    assert team.runner.assigned_tasks == 2
    assert not thief.remote.held()
    assert not thief.runner.fetches, "nor does the link carry what nobody waits for"
