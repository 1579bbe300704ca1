"""The fixture that provides a lab."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.networks.lab import Lab, obstacle


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """An empty lab. The test fails if one of its peers logs an exception."""
    if why := obstacle():
        pytest.skip(why)
    with Lab(tmp_path) as made:
        yield made
        for peer in made.grid.peers:
            log = peer.log.read_text() if peer.log.exists() else ""
            assert "Traceback" not in log, log
