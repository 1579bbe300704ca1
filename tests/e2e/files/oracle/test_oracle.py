"""Runs a short seeded part of the oracle in each set-up. See `__init__.py` for longer runs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.files.oracle import runs, setups, thresholds
from tests.e2e.files.oracle.generator import BLOCK_SEEDS
from tests.e2e.files.oracle.search import Search
from tests.e2e.files.oracle.setups import SETUPS

pytestmark = pytest.mark.real

BLOCKS = {
    "sandbox": (4, 3, 0),
    "no-sandbox": (2, 1, 0),
    "listener": (6, 3, 5),
    "no-xattrs": (9, 1, 7),
    "fallbacks": (8, 0),
}
"""The blocks of seeds for each set-up. Together they have all of `generator.STYLES`."""
SEEDS_PER_BLOCK = 12


@pytest.fixture(scope="module")
def product(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A copy of the product with low size limits. The umask is the oracle's while it is in use."""
    umask = os.umask(runs.UMASK)
    yield thresholds.install(tmp_path_factory.mktemp("product"))
    os.umask(umask)


@pytest.mark.parametrize("name", SETUPS)
def test_random_programs_use_files_as_in_a_serial_run(
    name: str, product: Path, tmp_path: Path
) -> None:
    setup = SETUPS[name]
    if why := setup.why_unavailable():
        pytest.skip(why)
    seeds = [
        block * BLOCK_SEEDS + number + 1
        for block in BLOCKS[name]
        for number in range(SEEDS_PER_BLOCK)
    ]
    with setups.started(setup, product, tmp_path / "peers") as peer:
        search = Search(setup, peer, tmp_path)
        for result in search.check(seeds):
            if result.judgement.verdict == "wrong":
                pytest.fail(search.report(result), pytrace=False)
