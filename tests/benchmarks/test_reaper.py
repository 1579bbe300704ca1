"""Tests the reaper, the process that ends everything that a benchmarked engine leaves running.

The reaper must also end daemons, and must act even if the benchmark runner dies without warning.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from benchmarks.rivals import reaper
from tests import PATIENCE_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not sys.platform.startswith("linux"), reason="subreapers are Linux's"),
]

DAEMON = """
import os, sys, time
if os.fork() == 0:
    os.setsid()
    if daemon := os.fork():
        # The command waits for this process. The daemon might be ended before it could print.
        print(daemon, flush=True)
    else:
        time.sleep(600)
    os._exit(0)
os.wait()
time.sleep({stay_s})
sys.exit(7)
"""


def kept(stay_s: float) -> tuple[subprocess.Popen[str], int, int]:
    """Start a command that spawns a daemon, under a reaper.

    Return the reaper, our end of the pipe whose closing alerts the reaper, and the daemon's pid.
    """
    theirs, ours = os.pipe()
    command = [
        sys.executable,
        reaper.__file__,
        str(theirs),
        sys.executable,
        "-c",
        DAEMON.format(stay_s=stay_s),
    ]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, pass_fds=[theirs])
    os.close(theirs)
    assert process.stdout is not None
    daemon = int(process.stdout.readline())
    process.stdout.close()
    return process, ours, daemon


def gone(pid: int) -> bool:
    """Return whether the process has ended and has been reaped by its reaper."""
    deadline = time.monotonic() + PATIENCE_S
    while Path(f"/proc/{pid}").exists():
        if time.monotonic() > deadline:
            return False
        time.sleep(0.02)
    return True


def test_the_daemon_of_a_command_that_ends_is_ended() -> None:
    process, lifeline, daemon = kept(0)
    assert process.wait(PATIENCE_S) == 7
    assert gone(daemon)
    os.close(lifeline)


@pytest.mark.parametrize("how", ["terminated", "forgotten"])
def test_the_daemon_of_a_command_that_runs_is_ended(how: str) -> None:
    process, lifeline, daemon = kept(600)
    if how == "terminated":
        process.send_signal(signal.SIGTERM)
    else:
        os.close(lifeline)
    assert process.wait(PATIENCE_S) == 1
    assert gone(daemon)
    if how == "terminated":
        os.close(lifeline)
