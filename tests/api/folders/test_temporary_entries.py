"""Tests which new temporary files a worker reports to the script."""

from types import SimpleNamespace

from grid.api.folders.merging.temporary import Entries


def test_new_files_in_the_machines_folder_are_reported_too(tmp_path, monkeypatch):
    (own := tmp_path / "grid-job").mkdir()
    monkeypatch.setenv("TMPDIR", str(own))
    monkeypatch.setattr("grid.api.folders.observer.subscribe", lambda *_: None)
    setup = SimpleNamespace(env={}, spool=str(tmp_path / "absent"), machine_tmpdir=str(tmp_path))
    entries = Entries(setup, since_ns=0)
    entries.new()
    (tmp_path / "tmpab12cd34").mkdir()
    assert (len(entries.new()), entries.has_seen_any) == (1, False)
    (own / "tmpef56gh78").mkdir()
    assert (len(entries.new()), entries.has_seen_any) == (1, True)
