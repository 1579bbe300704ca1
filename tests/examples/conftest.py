"""Provides the peers that all tests of the examples share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.e2e.grids import Grid
from tests.examples.harness import ThreePeers


@pytest.fixture(scope="module")
def three_peers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ThreePeers]:
    with Grid(tmp_path_factory.mktemp("three")) as grid:
        yield ThreePeers(grid)
