"""An executor with `max_workers` sends quick calls ahead, if its peer keeps to the limit."""

from __future__ import annotations

from concurrent.futures import Future
from pathlib import Path

import pytest

import grid
from grid.api import executor
from tests.api.fake_peer import PATIENCE_S, driving

pytestmark = pytest.mark.slow


futures: list[Future[int]] = []


def count_sent() -> int:
    """Count the unfinished calls that have left the backlog. The fake peer shares our process."""
    return sum(future.running() for future in futures)


@pytest.mark.parametrize(
    ("limit", "limits_calls", "ahead"), [(2, True, executor.AHEAD_MAX), (2, False, 0), (1, True, 0)]
)
def test_quick_calls_are_sent_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, limit: int, limits_calls: bool, ahead: int
) -> None:
    monkeypatch.setattr(executor, "QUICK_S", PATIENCE_S)
    with driving(tmp_path, limits_calls=limits_calls) as peer, grid.Executor(limit) as pool:
        peer.release.clear()
        futures[:] = [pool.submit(count_sent) for _ in range(200)]
        peer.release.set()
        counts = [future.result(PATIENCE_S) for future in futures]
    futures.clear()
    assert max(counts[: executor.STREAK_MIN - limit]) <= limit
    assert max(counts) <= limit + ahead
    assert (max(counts) > limit) == bool(ahead)
