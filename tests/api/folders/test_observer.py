"""Tests which child processes count as programs that may have used the job's files."""

import subprocess
import sys

import pytest

from grid.platform.features import HAS_PROC

pytestmark = pytest.mark.slow

PROGRAM = """
import multiprocessing, subprocess, threading
from grid.api.folders import observer

def start():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE):
        print(observer.has_run_programs())

observer.forget()
lock = multiprocessing.get_context("spawn").Lock()
print(observer.has_run_programs())
threading.Thread(target=start).start()
"""


@pytest.mark.skipif(not HAS_PROC, reason="needs /proc")
def test_resource_tracker_is_no_program_but_the_child_of_a_thread_is():
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    assert printed.split() == ["False", "True"]
