"""Periodic tasks share their wake-ups."""

import trio

from dht.ticks import next_tick


async def test_tasks_that_start_at_any_time_wake_together(autojump_clock):
    woken = set()

    async def check(start_s, interval_s):
        await trio.sleep(start_s)
        while True:
            await next_tick(interval_s)
            woken.add(trio.current_time())

    with trio.move_on_at(2.1):
        async with trio.open_nursery() as nursery:
            for start_s, interval_s in [(0.1, 0.5), (0.37, 1.0), (0.9, 2.0)]:
                nursery.start_soon(check, start_s, interval_s)
    assert woken == {0.5, 1.0, 1.5, 2.0}
