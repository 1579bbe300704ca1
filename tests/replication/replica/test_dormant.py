"""A group that falls asleep notices the peers that come or go while its journals are closing."""

import pytest
import trio

from grid.protocol import features
from tests.replication.replica.world import world_of


@pytest.mark.parametrize(
    ("absent", "is_stale", "replicas"),
    [((4,), False, 3), ((), True, 4), ((3, 4), True, 3), ((3,), True, 4)],
    ids=["no change", "one arrives", "one leaves", "one replaces another"],
)
async def test_change_while_closing(tmp_path, autojump_clock, absent, is_stale, replicas):
    async with world_of(tmp_path, 4) as world:
        world.features = (features.DORMANT,)
        world.isolate(4)
        job = await world.found(replicas=5)
        leader, replica = await world.led(job)
        await trio.sleep(5)
        leader.replicas.put_to_sleep(replica)
        assert replica.fate == "dormant"
        assert not leader.dormant

        world.cut.clear()
        world.isolate(*absent)
        await world.until(lambda: job in leader.dormant)
        assert leader.dormant[job].is_stale == is_stale

        await leader.replicas.wake(job)
        _, woken = await world.led(job)
        await world.until(lambda: len(woken.members) == replicas)
