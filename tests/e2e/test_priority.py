"""Tests that a peer's tasks and installers yield to the machine's user, and nothing else does."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
import trio

from grid.platform import priority
from grid.platform.features import HAS_PROC
from grid.worker.processes import low_priority, tools
from tests import PATIENCE_S

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.nice(0) > 0, reason="the tests themselves run at low priority"),
]

READ = """
import json, os, subprocess, sys, time

def read():
    "Return the nice values of this process and of its session, which is None without autogroups."
    path = "/proc/self/autogroup"
    words = open(path).read().split() if os.path.exists(path) else []
    return [os.nice(0), int(words[-1]) if words else None]
"""
UNTIL_LOW = f"""{READ}
while read()[0] == 0 or ({HAS_PROC} and read()[1] == 0):
    time.sleep(0.01)
print(read()[0])
"""


@pytest.mark.clocks("priority")
def test_tasks_of_a_peer_and_their_sessions_have_a_low_priority(grid):
    one = grid.found()
    script = f"""{READ}
import grid

def task():
    child = subprocess.check_output([sys.executable, "-c", {UNTIL_LOW!r}], start_new_session=True)
    return os.nice(0), int(child)

print(json.dumps([read()[0], read()[1] or 0, *grid.submit(task).result()]))
for more in (3, 12):
    os.nice(more)
    print(grid.submit(lambda: os.nice(0)).result())
"""
    done = one.job(script)
    assert done.out.splitlines() == ["[0, 0, 10, 10]", "10", "15"], done.err
    assert os.getpriority(os.PRIO_PROCESS, one.process.pid) == 0


def test_tasks_of_a_plain_script_keep_their_priority(one):
    name = one.script(f"{READ}\nimport grid\nprint(json.dumps(grid.submit(read).result()))")
    out = subprocess.check_output(
        [sys.executable, name], cwd=one.folder, env=one.environment(), timeout=PATIENCE_S
    )
    assert json.loads(out) in ([0, 0], [0, None])


async def test_only_the_installers_of_a_peer_have_a_low_priority(tmp_path):
    with trio.fail_after(PATIENCE_S):
        plain = await tools.run([sys.executable, "-c", f"{READ}\nprint(read()[0])"], tmp_path, {})
        token = low_priority.WANTED.set(True)
        lowered = await tools.run([sys.executable, "-c", UNTIL_LOW], tmp_path, {})
        low_priority.WANTED.reset(token)
    assert (plain, lowered) == ("0\n", "10\n")


@pytest.mark.skipif(not HAS_PROC, reason="only Linux has disk priorities")
def test_lowering_includes_the_disk_and_spares_the_callers_session():
    import psutil

    before = priority.read_kernel_file("/proc/self/autogroup")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert priority.lower(child.pid)
        assert tuple(psutil.Process(child.pid).ionice()) == (psutil.IOPRIO_CLASS_BE, 7)
    assert priority.read_kernel_file("/proc/self/autogroup") == before


ORDINARY_USER = """
import os, subprocess
from grid.platform import priority

if os.getuid() == 0:
    os.setuid(65534)
children = [subprocess.Popen("cat", stdin=subprocess.PIPE, start_new_session=True) for _ in range(2)]
for child in children:
    while not priority.lower(child.pid):
        pass
    print(open(f"/proc/{child.pid}/autogroup").read().split()[-1] != "0")
"""


@pytest.mark.skipif(
    not priority.read_kernel_file("/proc/self/autogroup"), reason="there are no autogroups"
)
def test_lowering_says_when_an_ordinary_user_must_try_again():
    out = subprocess.check_output([sys.executable, "-c", ORDINARY_USER], timeout=PATIENCE_S)
    assert out.split() == [b"True", b"True"]
