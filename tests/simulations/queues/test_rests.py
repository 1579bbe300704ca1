"""The queue copes with a rest, a change of leader and a wrong clock."""

import pytest
import trio
from msgspec.structs import replace

from grid.peer.takeover.leader_log import LeaderLog
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, SCRIPT, tell

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("delay_s", [0.0, 0.1, 0.3, 1.0, 3.0])
def test_script_moves_from_a_paused_machine_to_one_that_has_just_joined(delay_s):
    async def plot(world, laptop, first, second):
        await second.kill()
        await world.submit()
        await world.reach(lambda: world.order)
        second.start(world.nursery)
        await world.reach(lambda: len(world.held(first, 0).replica.voters) == 3)
        await trio.sleep(delay_s)
        await first.ask("pause", {})
        await world.reach(lambda: len(world.watch.runs[0, -1]) > 1, 20)
        assert [run.host for run in world.watch.runs[0, -1]] == [first, second]

    tell(plot, [Size(0), Size(1), Size(1)], [SCRIPT])


def test_start_that_loses_its_leadership_while_it_awaits_copies_frees_its_reservation(monkeypatch):
    await_copies = LeaderLog.await_copies

    async def lose_leadership(log):
        if log.epoch == 1:
            log.replica.resign()
            await trio.sleep_forever()
        await await_copies(log)

    monkeypatch.setattr(LeaderLog, "await_copies", lose_leadership)

    async def plot(world, *hosts):
        for number in range(2):
            world.nursery.start_soon(world.enqueue, number)
        world.watch.gate.set()
        await world.reach(lambda: len(world.watch.ended) == 2)
        await world.reach(lambda: not any(host.peer.services.slots.busy for host in hosts))

    tell(plot, [Size(0), Size(1), Size(0)], [SCRIPT, SCRIPT])


def test_time_limit_ends_a_waiting_job_whose_submitter_had_a_clock_far_ahead():
    async def plot(world, laptop, desk):
        laptop.wall_offset_s = 5000.0
        await world.submit()
        await trio.sleep(1)
        await laptop.kill()
        laptop.wall_offset_s = 0.0
        laptop.start(world.nursery)
        await world.reach(lambda: world.watch.ended)

    tell(plot, [Size(0), Size(1)], [replace(COMMAND, tags=("none",), timeout_s=9.0)])
