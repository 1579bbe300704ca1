"""A fixture for simulated peers. Tests must also use `autojump_clock`, so that time is virtual."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path

import pytest

from tests.replication.replica.world import World, world_of

Peers = Callable[..., AbstractAsyncContextManager[World]]


@pytest.fixture
def peers(tmp_path: Path) -> Peers:
    """Provide `peers(count, seed=0)`, which returns an async context manager for a World."""
    return partial(world_of, tmp_path)
