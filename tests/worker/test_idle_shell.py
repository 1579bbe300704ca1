"""Tests when a shell counts as forgotten."""

import pytest

from grid.ipc.terminal import END_IDLE, WARN_IDLE
from grid.worker.idle_shell import IdleClock, Use

HOUR_S = 3600


def orders(use_at, until_s=3 * HOUR_S):
    """Return the orders with their times, up to the shell's end."""
    clock = IdleClock(HOUR_S, 0)
    found = []
    for now_s in range(5, until_s, 5):
        if order := clock.look(use_at(now_s), now_s):
            found.append((now_s, *order))
            if order[0] == END_IDLE:
                break
    return found


@pytest.mark.parametrize(
    "use_at",
    [
        lambda s: Use(),
        lambda s: Use(forwarded_bytes=2000 * s),
        lambda s: Use(cpu_s=0.02 * s, utilization=0.01),
    ],
    ids=["nothing", "an open notebook", "top"],
)
def test_an_idle_shell_is_warned_ten_minutes_before_its_end(use_at):
    assert orders(use_at) == [(3000, WARN_IDLE, 600), (HOUR_S, END_IDLE, HOUR_S)]


@pytest.mark.parametrize(
    "use_at",
    [
        lambda s: Use(input_bytes=s // 2400),
        lambda s: Use(forwarded_bytes=(1 << 20) * (s // 2400)),
        lambda s: Use(cpu_s=0.2 * s),
        lambda s: Use(utilization=0.3),
    ],
    ids=["a key", "a plot", "the processor", "the GPU"],
)
def test_a_shell_in_use_goes_on(use_at):
    assert orders(use_at) == []


def test_a_key_after_the_warning_gives_another_hour():
    assert [each[:2] for each in orders(lambda s: Use(input_bytes=int(s >= 3500)))] == [
        (3000, WARN_IDLE),
        (6500, WARN_IDLE),
        (7100, END_IDLE),
    ]
