"""A write that is certainly lost fails a job with --as-is, even if its script goes on."""

import contextlib
from types import SimpleNamespace

import pytest

from grid.api.errors import GridError
from grid.api.folders import changes, folder, outside_writes
from grid.api.folders.effects import TaskEffects
from grid.api.folders.merging.arrivals import Arrivals
from grid.ipc import wire

CONFLICT = TaskEffects([changes.FileChange("db", changes.EDIT, 0o600, b"new", digest=b"other")])


@pytest.mark.parametrize("env", [{}, {wire.AS_IS: "1"}])
@pytest.mark.parametrize("effects", [CONFLICT, TaskEffects(notices=[outside_writes.DROPPED])])
def test_script_ignores_a_lost_write(monkeypatch, tmp_path, effects, env):
    outside = outside_writes.Outside()
    outside.begin(SimpleNamespace(env=env, role="driver"), None, None)
    monkeypatch.setattr(outside_writes, "current", outside)
    monkeypatch.setattr(folder, "_user_folder", Arrivals(str(tmp_path)))
    with contextlib.suppress(GridError):
        folder.arrive(effects, (0, 0))
    with pytest.raises(GridError, match="lost") if env else contextlib.nullcontext():
        outside.deliver_leftovers()
