"""The fork server's side of the seccomp filters, with real filters."""

import subprocess
import sys

import pytest

from grid.platform import open_filter
from tests import PATIENCE_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not open_filter.is_supported(), reason="the kernel can't pause calls"),
]

LATE_SIBLING = """
import os, select, sys
from pathlib import Path
from grid.platform import open_filter
from grid.platform.features import libc
from grid.platform.open_monitor import OpenMonitor

poll, server = select.poll(), os.getpid()
monitor = OpenMonitor(poll, (), print, refuses=lambda *_: False)
answers, answer = os.pipe()
orders, order = os.pipe()

def serve_until_answer():
    while not select.select([answers], [], [], 0)[0]:
        for event in poll.poll(0):
            monitor.handle(*event)
    return os.read(answers, 10).decode()

def stall():
    # The loop above never sleeps, so the sibling stands still unless the server waits for it.
    while Path(f"/proc/{server}/stat").read_text().rpartition(") ")[2][0] != "S":
        pass

if monitor.fork() == 0:
    libc().prctl(open_filter._SET_NO_NEW_PRIVILEGES, 1, 0, 0, 0)
    open_filter.connect(monitor.connection)
    watched = open_filter.Watched(os.getpid(), sys.argv[1], stubs=sys.argv[1])
    os.write(answer, b"%r" % open_filter.start(watched))
    os.read(orders, 1)
    os.write(answer, b"%r" % open_filter.widen(open_filter.AT_START))
    os._exit(0)
narrow = serve_until_answer()
os.register_at_fork(after_in_child=stall)
if monitor.fork() == 0:
    os._exit(0)
os.write(order, b"1")
print(narrow, serve_until_answer())
os.wait(), os.wait()
"""


def test_worker_gets_the_wide_filter_while_a_new_sibling_waits_for_a_core(tmp_path):
    command = [sys.executable, "-c", LATE_SIBLING, tmp_path]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE_S) == "True True\n"
