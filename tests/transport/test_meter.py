"""Tests the estimate of download speed, which is based on earlier downloads."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from grid.transport.meter import WINDOW_S, Meter


async def carry(meter: Meter, size: int, seconds: float) -> None:
    meter.begin()
    await trio.sleep(seconds)
    meter.end(size)


async def test_transfers_side_by_side_count_together_and_pauses_do_not(
    autojump_clock: MockClock,
) -> None:
    meter = Meter()
    assert meter.bytes_per_s is None
    async with trio.open_nursery() as nursery:
        for _ in range(4):
            nursery.start_soon(carry, meter, 500_000, 2.0)
    assert meter.bytes_per_s == pytest.approx(1e6)
    await trio.sleep(60.0)
    await carry(meter, 1_000_000, 1.0)
    assert meter.bytes_per_s == pytest.approx(1e6)


async def test_what_was_long_ago_counts_less_and_less(autojump_clock: MockClock) -> None:
    meter = Meter()
    for _ in range(10):
        await carry(meter, 10_000_000, 1.0)
    for _ in range(int(6 * WINDOW_S)):
        await carry(meter, 100_000, 1.0)
    assert meter.bytes_per_s is not None
    assert 1e5 <= meter.bytes_per_s < 3e5
