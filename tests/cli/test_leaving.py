"""Tests that `grid leave` succeeds only once another peer can start in the same home."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from cli.peer_process import restart
from grid.ipc.control_client import ControlError
from grid.peer.home import Home


def wait_for_peer(monkeypatch, tmp_path, exits_after_s):
    home, sleeps = Home.open(tmp_path / "home", create=True), []

    def sleep(_):
        sleeps.append(5)
        if sum(sleeps) >= exits_after_s:
            peer.close()

    clock = SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleep)
    monkeypatch.setattr(restart, "time", clock)
    with ExitStack() as peer:
        peer.enter_context(home.lock())
        restart.wait_until_free(home)
    return sum(sleeps)


def test_peer_that_exits_slowly_is_waited_for(monkeypatch, tmp_path):
    assert wait_for_peer(monkeypatch, tmp_path, 60) == 60


def test_peer_that_never_exits_is_an_error(monkeypatch, tmp_path):
    with pytest.raises(ControlError, match="its process still runs"):
        wait_for_peer(monkeypatch, tmp_path, float("inf"))
