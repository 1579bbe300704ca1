"""Fixtures that run each scenario twice: in memory under virtual time, and on loopback sockets.

A test that uses `world` must also ask for `clock`, and one that uses `memory_world` must ask for
`autojump_clock`. The reason is that pytest-trio uses a clock only if it is one of the test's own
arguments.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator

import pytest
import trio.testing

from dht.network import Address
from tests.dht.steady_clock import SteadyClock
from tests.simulations.virtual_time import shortcuts  # noqa: F401
from tests.transport.support import Grid, World


@pytest.fixture(params=["memory", "real"])
def clock(request: pytest.FixtureRequest) -> trio.abc.Clock:
    if request.param == "memory":
        return trio.testing.MockClock(autojump_threshold=0)
    return SteadyClock()


@pytest.fixture
def steady_clock() -> SteadyClock:
    return SteadyClock()


@pytest.fixture
def world(clock: trio.abc.Clock) -> World:
    return World(memory=isinstance(clock, trio.testing.MockClock))


@pytest.fixture
def memory_world(autojump_clock: trio.testing.MockClock) -> World:
    return World(memory=True)


@pytest.fixture
def refusing() -> Iterator[Address]:
    """Hold a loopback port without listening, so that no other program can answer there."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield held.getsockname()


@pytest.fixture
def grid() -> Grid:
    return Grid()
