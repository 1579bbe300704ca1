"""A write that is certainly lost fails a job, even if its script goes on."""

import contextlib
from types import SimpleNamespace

import pytest

from grid.api.errors import GridError
from grid.api.folders import changes, folder, outside_writes
from grid.api.folders.effects import TaskEffects
from grid.api.folders.merging.arrivals import Arrivals

CONFLICT = TaskEffects([changes.FileChange("db", changes.EDIT, 0o600, b"new", digest=b"other")])


@pytest.mark.parametrize("effects", [CONFLICT, TaskEffects(notices=[outside_writes.DROPPED])])
def test_script_ignores_a_lost_write(monkeypatch, tmp_path, effects):
    outside = outside_writes.Outside()
    outside.begin(SimpleNamespace(env={}, role="driver"), None, None)
    monkeypatch.setattr(outside_writes, "current", outside)
    monkeypatch.setattr(folder, "_user_folder", Arrivals(str(tmp_path)))
    with contextlib.suppress(GridError):
        folder.arrive(effects, (0, 0))
    assert "lost" in " ".join(outside.failures)
