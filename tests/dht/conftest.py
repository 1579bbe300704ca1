"""Fixtures for the DHT's tests, in virtual time and on loopback."""

import pytest

from tests.dht.steady_clock import SteadyClock
from tests.simulations.virtual_time import shortcuts  # noqa: F401


@pytest.fixture
def steady_clock() -> SteadyClock:
    return SteadyClock()
