"""Tests how long `grid.connect()` waits for the package index."""

from __future__ import annotations

import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from grid.packing import notebook
from grid.worker.processes.environment import REFUSED


@pytest.mark.parametrize("answers", [False, True])
def test_session_waits_only_for_an_index_that_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: bool
) -> None:
    released = threading.Event()
    machine = SimpleNamespace(default="http://me:secret@127.0.0.1:1/simple")
    monkeypatch.setattr(notebook, "Resolver", lambda _: SimpleNamespace(machine=machine))
    monkeypatch.setattr(notebook, "_lock", lambda *_: released.wait() and "locked")
    monkeypatch.setattr(notebook, "_ask", lambda _: released.set() if answers else released.wait())
    monkeypatch.setattr(notebook, "CACHED_S", 0)
    monkeypatch.setattr(notebook, "ANSWER_S_MAX", None if answers else 0)
    monkeypatch.setattr(notebook, "LOCK_S_MAX", None)
    try:
        lock, notes = notebook.pack([], "3.11", tmp_path / "code.tar", alone=False)
    finally:
        released.set()
    if answers:
        assert (lock, notes) == ("locked", [])
    else:
        assert lock.startswith(REFUSED)
        assert "the package index http://127.0.0.1:1/simple is slow" in notes[0]
