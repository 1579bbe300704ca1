"""Tests that a real worker tells where its task is, whatever the task is doing."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import threading
import time

import pytest
import trio

from grid.worker.processes import process
from grid.worker.processes.fork_server import ForkServer
from tests import PATIENCE_S
from tests.worker.conftest import Tasks, poll

pytestmark = pytest.mark.slow


def waiting_task():
    """Return a task that waits in some way, until it gets SIGUSR1."""

    def spin():
        while True:
            pass

    def wait(how):
        heard = []
        signal.signal(
            signal.SIGURG if how == "pause" else signal.SIGUSR2, lambda *_: heard.append(1)
        )
        signal.signal(signal.SIGUSR1, lambda *_: sys.exit())
        ways = {
            "sleep": lambda: time.sleep(3600),
            "lock": lambda: threading.Event().wait(),
            "subprocess": lambda: subprocess.run(["sleep", "3600"], check=True),
            "spin": lambda: spin(),
            "pause": lambda: signal.pause(),
            "regex": lambda: re.match("(a+)+$", "a" * 99 + "b"),
        }
        try:
            ways[how]()
        except SystemExit:
            return "released", heard

    return wait


async def begin(tasks, how):
    """Start a task that waits, and return its bundle when the stack shows it waiting."""
    await tasks.define(waiting_task())
    bundle = await tasks.start([how])
    await poll(lambda: tasks.child.progress()[0] == 0)
    inner = {"lock": ["wait"], "subprocess": ["run", "communicate"], "spin": ["spin"]}
    expected = ["wait", "<lambda>", *inner.get(how, [])]
    with trio.fail_after(PATIENCE_S):
        while functions(await tasks.child.stack())[: len(expected)] != expected:
            await trio.lowlevel.checkpoint()
    return bundle


def functions(threads):
    return [frame.function for thread in threads for frame in thread.frames]


@pytest.mark.parametrize("how", ["sleep", "lock", "subprocess", "spin", "pause", "regex"])
async def test_a_task_shows_its_stack_and_goes_on(tasks, monkeypatch, how):
    # Only the task that holds the GIL may get a signal, however slow this machine is.
    monkeypatch.setattr(process, "STACK_S", 0.2 if how == "regex" else PATIENCE_S)
    bundle = await begin(tasks, how)
    if how == "regex":
        with trio.fail_after(PATIENCE_S):
            while functions(await tasks.child.stack()) != ["wait", "<lambda>", re.match.__name__]:
                await trio.lowlevel.checkpoint()
    else:
        assert [thread.name for thread in await tasks.child.stack()] == ["MainThread"]
    os.kill(tasks.child.pid, signal.SIGUSR1)
    await tasks.finish(bundle)
    assert tasks.results == {0: ("released", [])}


async def test_an_aborted_task_leaves_its_stack_and_returns_nothing(tasks, monkeypatch):
    monkeypatch.setattr(process, "STACK_S", PATIENCE_S)
    await begin(tasks, "pause")
    tasks.child.abort()
    with trio.fail_after(PATIENCE_S):
        assert [
            message async for message, _ in tasks.child.frames if hasattr(message, "final")
        ] == []
    assert functions(tasks.child.last_stack()) == ["wait", "<lambda>"]


async def test_a_suspended_worker_gives_no_stack_and_survives(tasks, monkeypatch):
    monkeypatch.setattr(process, "STACK_S", 0.05)
    os.kill(tasks.child.pid, signal.SIGSTOP)
    assert await tasks.child.stack() == []
    os.kill(tasks.child.pid, signal.SIGCONT)
    assert await tasks.call(lambda: 7) == 7


async def test_a_worker_runs_for_a_daemon_of_an_earlier_release(job, monkeypatch):
    fork = ForkServer.fork

    def without_stack_file(server, role, fds, *more):
        return fork(server, role, {name: fds[name] for name in fds if name != "stack"}, *more)

    monkeypatch.setattr(ForkServer, "fork", without_stack_file)
    assert await Tasks(await job.start_worker()).call(lambda: 42) == 42
