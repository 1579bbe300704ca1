"""Runs a short seeded part of the oracle in each set-up. See `__init__.py` for longer runs."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.files.oracle import runs, setups, thresholds
from tests.e2e.files.oracle.generator import BLOCK_SEEDS, STYLES
from tests.e2e.files.oracle.search import Search
from tests.e2e.files.oracle.setups import SETUPS

pytestmark = pytest.mark.slow

BLOCKS = {
    "sandbox": (8, 7, 4, 0, 1),
    "no-sandbox": (6, 5, 4, 3),
    "listener": (10, 7, 9),
    "no-xattrs": (13, 5, 11, 2),
    "no-instances": (7, 1),
    "few-watches": (8, 3),
    "links": (8, 6, 4, 0),
    "fallbacks": (12, 4),
}
"""The blocks of seeds for each set-up. Together they have all of `generator.STYLES`. Those
with signals run where a filter pauses calls.
"""
SLOTS = {"sandbox": 64}
"""The set-ups whose helping peer has more than two slots."""
FOUND_FAULTS = {"sandbox": [1446], "links": [744]}
"""Further seeds for a set-up. In 744, `find -samefile` opens a large input that has a hard link. In
1446, a task appends to a file, and truncates it to its old size.

744 also writes to an input that it has mapped into memory. A worker with a 64th of the room for
copies shares that input, and the grid then refuses the write. The seed therefore runs on two slots.
"""
SEEDS_PER_BLOCK = 12
SEEDS_PER_SIGNAL_BLOCK = 6
"""Programs with signals take longer, and a few of them are enough to interrupt a paused call."""


@pytest.fixture(scope="module")
def product(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A copy of the product with low size limits. The umask is the oracle's while it is in use."""
    umask = os.umask(runs.UMASK)
    yield thresholds.install(tmp_path_factory.mktemp("product"))
    os.umask(umask)


def test_short_run_has_every_style_and_signals_wherever_calls_are_paused() -> None:
    assert {STYLES[block] for blocks in BLOCKS.values() for block in blocks} == set(STYLES)
    for name, setup in SETUPS.items():
        assert any(STYLES[block].has_signals for block in BLOCKS[name]) == setup.has_filter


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
        for number in range(
            SEEDS_PER_SIGNAL_BLOCK if STYLES[block].has_signals else SEEDS_PER_BLOCK
        )
    ]
    with setups.started(setup, product, tmp_path / "peers", SLOTS.get(name, 2)) as peer:
        search = Search(setup, peer, tmp_path)
        for result in search.check([*seeds, *FOUND_FAULTS.get(name, ())]):
            if result.judgement.verdict == "wrong":
                pytest.fail(search.report(result), pytrace=False)
