"""Tests how long `grid.connect()` waits for the package index."""

from __future__ import annotations

import socket
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from grid.ipc.errors import PackError
from grid.packing import notebook
from grid.packing.packages.resolver import Request, Resolver
from grid.worker.processes.environment import REFUSED
from tests import PATIENCE_S


@pytest.mark.parametrize(("answers", "works"), [(False, True), (True, True), (False, False)])
def test_session_waits_only_for_an_index_that_answers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: bool, works: bool
) -> None:
    released = threading.Event()
    machine = SimpleNamespace(default="http://me:secret@127.0.0.1:1/simple")
    resolver: Any = SimpleNamespace(machine=machine, python="3.15")
    monkeypatch.setattr(notebook, "_lock", lambda *_: (not works or released.wait()) and "locked")
    monkeypatch.setattr(notebook, "_ask", lambda _: released.set() if answers else released.wait())
    monkeypatch.setattr(notebook, "CACHED_S", 0)
    monkeypatch.setattr(notebook, "ANSWER_S_MAX", None if answers else 0)
    monkeypatch.setattr(notebook, "LOCK_S_MAX", None)
    monkeypatch.setattr(notebook, "NEEDED_LOCK_S_MAX", None)
    try:
        lock, notes = notebook.pack([], resolver, tmp_path / "code.tar", alone=False, works=works)
    finally:
        released.set()
    if answers or not works:
        assert (lock, notes) == ("locked", [])
    else:
        assert lock.startswith(REFUSED)
        assert "the package index http://127.0.0.1:1/simple is slow" in notes[0]


def test_closing_the_resolver_ends_its_uv(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as index:
        index.settimeout(PATIENCE_S)
        monkeypatch.setenv("UV_DEFAULT_INDEX", f"http://127.0.0.1:{index.getsockname()[1]}/simple")
        resolver = Resolver(cache=tmp_path)
        lock = notebook._begin(lambda: resolver.resolve(Request(["shades==1.5"], complete=True)))
        with index.accept()[0]:
            resolver.close()
            assert isinstance(lock.exception(PATIENCE_S), PackError)
