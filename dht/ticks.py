"""Lets the periodic tasks of one process share their wake-ups.

Waking a sleeping process costs far more than most routine checks, and takes a core from a task. A
peer has dozens of such checks. Each therefore sleeps until a multiple of its interval on trio's
clock, so that all which are due run in one turn of the event loop. That clock has a random offset
in each process, so the peers of a grid don't act in step.

An interval should be a power of two or a whole number of seconds. Such intervals have many common
multiples, and floats hold those multiples exactly.
"""

from __future__ import annotations

import trio


def next_tick_s(interval_s: float) -> float:
    """Return the next time on trio's clock that is a multiple of `interval_s`."""
    return (trio.current_time() // interval_s + 1) * interval_s


async def next_tick(interval_s: float) -> None:
    """Sleep until the next multiple of `interval_s`, which may be much sooner than `interval_s`."""
    await trio.sleep_until(next_tick_s(interval_s))
