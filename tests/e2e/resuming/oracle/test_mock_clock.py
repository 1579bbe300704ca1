"""Runs a seeded sample of the oracle on the mock clock. See `__init__.py` for longer runs."""

import pytest

from grid.api.commands.resumable import attempt
from grid.ipc.progress import Progress
from tests import seeds
from tests.e2e.resuming.oracle import mock_clock
from tests.e2e.resuming.oracle.draws import KINDS, LARGE_BYTES, draw
from tests.e2e.resuming.oracle.program import BAD_START, COMPANIONS, DISK_AWAY, WAYS

SAMPLE = 150
SLOW_ZIP = 1749
"""A stop comes 26 seconds into a compressed save, after a complete one was safe."""


@pytest.mark.parametrize("seed", [*seeds(4, SAMPLE), SLOW_ZIP])
def test_safe_save_is_never_lost(seed):
    outcome = mock_clock.check(draw(seed))
    if outcome.verdict == "wrong":
        pytest.fail(str(outcome), pytrace=False)


def test_sample_has_every_way_of_saving_and_every_fault():
    scenarios = [*map(draw, range(SAMPLE))]
    styles = [scenario.style for scenario in scenarios]
    faults = [fault for scenario in scenarios for fault in scenario.faults]
    assert {style.way for style in styles} == set(WAYS)
    assert {each for style in styles for each in style.companions} == set(COMPANIONS)
    assert any(style.size == LARGE_BYTES for style in styles)
    assert {fault.kind for fault in faults} == set(KINDS)
    assert {fault.obstacle for fault in faults} == {"", BAD_START, DISK_AWAY}


def test_seed_gives_the_same_run_each_time():
    assert mock_clock.check(draw(SLOW_ZIP)) == mock_clock.check(draw(SLOW_ZIP))


def test_oracle_notices_a_grid_that_never_falls_back(monkeypatch):
    monkeypatch.setattr(attempt, "BLAMELESS_STATUSES", range(256))
    monkeypatch.setattr(attempt.start.trial, "choices", lambda record: record.snapshots()[:1])
    assert mock_clock.check(draw(SLOW_ZIP)).kind == "failed for good after stop"


def test_oracle_notices_a_grid_that_deletes_its_older_snapshots(monkeypatch):
    def blobs(record):
        return record.output_blobs() | (record.newest.blobs if record.newest else {})

    monkeypatch.setattr(Progress, "blobs", blobs)
    assert mock_clock.check(draw(SLOW_ZIP)).verdict == "wrong"
