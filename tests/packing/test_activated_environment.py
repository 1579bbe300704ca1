"""An activated environment may have a `grid` of its own, and still be the user's."""

from __future__ import annotations

import venv

from grid.packing.project import environments


def test_the_activated_environment_counts_although_another_grid_is_used(tmp_path, monkeypatch):
    prefix = tmp_path / "env"
    venv.create(prefix)
    (prefix / "bin/grid").touch()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("VIRTUAL_ENV", str(prefix))
    assert environments(None)[0].prefix == prefix
