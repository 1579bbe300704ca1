"""A process that a task forks behaves as it would in plain Python, and can't harm its worker."""

from __future__ import annotations

import pytest

from tests.e2e.grids import Peer, runs

pytestmark = pytest.mark.slow

FORKED = """
import logging, os, subprocess, sys, threading
import grid

def forked(work):
    "Run `work` in a fork, and return the fork's exit status."
    if not (pid := os.fork()):
        try:
            os._exit(work() or 0)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
"""


def test_fork_does_not_wait_for_the_workers_background_thread(one: Peer) -> None:
    """That thread takes a lock ten times a second. A fork that inherits the lock while it is held
    has no thread that could release it, so this test lets a thread take the lock and end.
    """
    text = """
def task():
    stream = sys.stderr

    def child():
        thread = threading.Thread(target=stream.buffer._prints._lock.acquire)
        thread.start()
        thread.join()
        print("warns", file=stream)
        return forked(int) + os.system("true") + subprocess.call("true")

    return forked(child)

print(grid.submit(task).result())
"""
    runs(one.job(FORKED + text), "0\n")


def test_output_of_a_fork_that_starts_programs_is_complete(one: Peer) -> None:
    text = """
def task():
    logging.basicConfig(format="%(message)s")

    def child():
        print("child")
        logging.warning("logged in the fork")
        subprocess.run(["echo", "program"])
        print("child again")
        forked(lambda: print("grandchild"))

    print("task")
    forked(child)

grid.submit(task).result()
"""
    done = one.job(FORKED + text)
    runs(done, "task\nchild\nprogram\nchild again\ngrandchild\n")
    assert "logged in the fork" in done.err


def test_fork_of_a_fork_keeps_all_files_open(one: Peer) -> None:
    text = """
def child():
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(50)]
    return forked(lambda: not all(map(os.fstat, files)))

print(grid.submit(forked, child).result())
"""
    runs(one.job(FORKED + text), "0\n")


def test_fork_that_leaves_the_task_exits_as_a_program_does(one: Peer) -> None:
    text = """
def task(end):
    if not (pid := os.fork()):
        print(end)
        return eval(end)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

print(list(grid.map(task, ["7", "sys.exit()", "sys.exit(3)", "1 / 0"])))
"""
    done = one.job(FORKED + text)
    runs(done, "7\nsys.exit()\nsys.exit(3)\n1 / 0\n[0, 0, 3, 1]\n")
    assert "ZeroDivisionError" in done.err
