"""The signal to stop must not fail a call that the seccomp filter has paused."""

import subprocess
import sys

import pytest

from grid.platform import open_filter
from tests import PATIENCE_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not open_filter.is_supported(), reason="the kernel can't pause calls"),
]

PROGRAM = """
import os, signal, sys
stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(1))
open("scratch", "w").close()
os.remove("scratch")
while not stops:
    pass
print("saved")
"""
LATE_SERVER = """
import os, select, subprocess, sys, time
from pathlib import Path
from grid.platform import open_filter
from grid.platform.features import libc
from grid.platform.open_monitor import OpenMonitor
from grid.platform.termination import Termination

poll = select.poll()
monitor = OpenMonitor(poll, (), print, refuses=lambda *_: False)

if (worker := monitor.fork()) == 0:
    os.setsid()
    libc().prctl(open_filter._SET_NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    open_filter.connect(monitor.connection)
    assert open_filter.start(open_filter.Watched(os.getpid(), os.getcwd()))
    # The server receives nothing further until the program's removal has been withdrawn.
    Path("busy").write_text("")
    while not Path("is busy").exists():
        time.sleep(0.01)
    program = subprocess.Popen([sys.executable, "-B", "-c", sys.argv[1]], process_group=0)
    waits = Path(f"/proc/{program.pid}/syscall")
    while not (Path("scratch").exists() and waits.read_text().startswith(("87 ", "35 "))):
        time.sleep(0.01)
    ask = open_filter.has_interruptions
    kill, answers = os.kill, [False]

    def kill_and_wake_server(pid, number):
        kill(pid, number)
        while "State:\\tT" not in (status := Path(f"/proc/{program.pid}/status").read_text()):
            if "State:\\tZ" in status or not Path("busy").exists():
                break
        if Path("busy").exists():
            os.rename("busy", "free")

    os.kill = kill_and_wake_server
    # The first question is asked while the server is still busy.
    open_filter.has_interruptions = lambda *flags: answers.pop() if answers else ask(*flags)
    Termination([program.pid], 30)
    print(program.wait(), ask(), flush=True)
    os._exit(0)

while not os.waitpid(worker, os.WNOHANG)[0]:
    if Path("busy").exists():
        Path("is busy").touch()
        time.sleep(0.01)
    else:
        for event in poll.poll(10):
            monitor.handle(*event)
"""


def test_program_that_is_signalled_during_a_removal_gets_to_save(tmp_path):
    command = [sys.executable, "-c", LATE_SERVER, PROGRAM]
    out = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=PATIENCE_S)
    assert out == "saved\n0 False\n"
