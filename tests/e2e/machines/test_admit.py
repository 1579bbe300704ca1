"""Tests `grid join --via`, `grid join --wait` and `grid admit` as users type them."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from dht.core.invite import Invite
from tests.e2e.grids import Grid, Peer
from tests.e2e.machines.test_service import SYSTEMCTL
from tests.program import PATIENCE_S, PROGRAM, until

pytestmark = pytest.mark.slow

JOIN = ("join", "--listen", "127.0.0.1:0", "--slots", "1", "--name", "laptop")


def leading_nowhere(inviter: Peer) -> str:
    """Return an invite with which no machine can reach `inviter`."""
    return replace(Invite.decode(inviter.invite), addresses=()).encode()


@contextmanager
def stopped_afterwards(peer: Peer) -> Iterator[None]:
    """Stop the background peer that the block starts."""
    try:
        yield
    finally:
        peer("leave")


@pytest.mark.clocks("failures")
def test_failed_join_offers_both_ways_out(grid: Grid) -> None:
    inviter, new = grid.found(), grid.home()
    invite = leading_nowhere(inviter)
    failed = new(*JOIN, "-d", "-", stdin=invite)
    assert failed.status == 1
    assert all(each in failed.error for each in ("--via", "grid join -d --wait", "grid admit"))
    for option in (["--wait"], ["--via", "127.0.0.1"]):
        refused = new(*JOIN, *option)
        assert (refused.status, "needs an invite" in refused.error) == (2, True)
    with stopped_afterwards(new):
        done = new(*JOIN, "-d", "--via", inviter.ready["address"], "-", stdin=invite)
        assert done.status == 0, done.err


@pytest.mark.clocks("failures")
def test_detached_join_returns_when_admitted_and_connected(grid: Grid) -> None:
    inviter, new = grid.found(), grid.home()
    with stopped_afterwards(new):
        joining = new.begin(*JOIN, "-d", "--wait", leading_nowhere(inviter))
        admitted = inviter(*joining.lines_until("stderr", "grid admit").split()[1:])
        assert admitted.status == 0, admitted.err
        assert re.search(r"laptop \(\w+\) has joined", admitted.err)
        done = joining.finish()
        assert done.status == 0, done.err
        assert "keeps trying" not in done.err
        until(lambda: len(new.status()["peers"]) == 2, "the inviter is listed")


def test_service_is_installed_once_admitted(grid: Grid, tmp_path: Path) -> None:
    for name, text in (("systemctl", SYSTEMCTL), ("loginctl", "#!/bin/sh\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    environment = {
        "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}",
        "XDG_CONFIG_HOME": str(tmp_path / "config"),
        "JOURNAL": str(tmp_path / "journal"),
    }
    inviter, new = grid.found(), grid.home()
    command = [*PROGRAM, *JOIN, "--service", "--wait", "--json", leading_nowhere(inviter)]
    with stopped_afterwards(new):
        joining = new._command(command, **environment)
        (address,) = json.loads(joining.lines_until("stdout", '"waiting"'))["addresses"]
        assert not (tmp_path / "config").exists()
        assert inviter("admit", "--json", address).json["name"] == "laptop"
        assert joining.finish().json["address"] == address
        until(lambda: len(new.status()["peers"]) == 2, "the inviter is listed")


@pytest.mark.clocks("failures")
def test_terminal_waits_by_itself_until_ctrl_c(grid: Grid) -> None:
    new = grid.home()
    screen, terminal = pty.openpty()
    command = [*PROGRAM, *JOIN, leading_nowhere(grid.found())]
    with subprocess.Popen(command, stderr=terminal, env=new.environment()) as joining:
        os.close(terminal)
        try:
            text = ""
            while "--via" not in text:
                assert select.select([screen], [], [], PATIENCE_S)[0], text
                text += os.read(screen, 4096).decode()
            joining.send_signal(signal.SIGINT)
            assert joining.wait(PATIENCE_S) == 130
        finally:
            joining.kill()
            os.close(screen)
    assert "ten minutes" in text
    assert re.search(r"grid admit 127\.0\.0\.1:\d+", text)
    assert not (new.home / "membership").exists()
