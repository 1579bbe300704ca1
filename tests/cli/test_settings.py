"""Tests `grid set` without a real peer: what it prints, and changes that could get lost."""

from __future__ import annotations

import fcntl
import json
import os
import re
from unittest import mock

import pytest

from cli.commands.sharing import settings
from grid.ipc.control_client import plain
from grid.peer.home import JoinOptions
from grid.peer.offered import Change, describe

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("typed", ["30d", "36h", "90m", "100s", "1.5s", "3650d"])
def test_keep_is_shown_as_it_is_typed(grid, typed):
    assert re.search(rf"(?m)^keep +{typed}$", grid("set", "--keep", typed).stdout)


def test_changes_are_named(grid):
    done = grid("set", "--keep", "9d", "--no-work", "--relay", "--memory", "all")
    assert "Changed: slots, keep\n" in done.stderr
    assert "Changed" not in grid("set", "--keep", "9d").stderr


def test_thirty_days_differ_from_the_default_time_to_keep(grid):
    assert "Changed: keep\n" in grid("set", "--keep", "30d").stderr
    assert "until the files are downloaded" in grid("set", "--reset", "keep").stdout


def test_settings_that_change_at_once_are_also_reset_at_once(grid, monkeypatch):
    assert grid("set", "--memory", "1G", "--tag", "a").returncode == 0
    ask = mock.Mock(return_value=plain(describe(JoinOptions(), ())))
    monkeypatch.setattr(settings, "Client", mock.Mock())
    monkeypatch.setattr(settings, "call_peer", ask)
    done = grid("set", "--json", "--reset", "memory", "--reset", "tags", "--add-tag", "b")
    assert json.loads(done.stdout)["restarted"] is False
    change = Change(memory_bytes=0, tags=(), added_tags=("b",))
    ask.assert_called_once_with("set", change=plain(change))


def test_commands_take_turns(grid, monkeypatch):
    assert grid("set", "--slots", "1").returncode == 0
    folder = os.open(grid.home, os.O_RDONLY)
    save = settings._without_peer

    def save_while_another_command_tries(home, given):
        with pytest.raises(BlockingIOError):
            fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return save(home, given)

    monkeypatch.setattr(settings, "_without_peer", save_while_another_command_tries)
    assert grid("set", "--slots", "2").returncode == 0
    fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(folder)


def test_peer_that_comes_back_without_the_change_fails_the_command(grid, monkeypatch):
    for name in ("Client", "until_of", "restart"):
        monkeypatch.setattr(settings, name, mock.Mock())
    done = grid("set", "--name", "ws1")
    assert (done.returncode, done.stdout) == (1, "")
    assert "runs with its earlier settings" in done.stderr
