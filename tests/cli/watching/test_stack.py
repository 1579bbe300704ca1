"""Tests how `grid stack` prints the peer's answers."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from cli import options
from cli.commands.watching import stack as command
from grid.protocol import codec
from grid.protocol.messages import MachineStacks
from grid.protocol.reports.stacks import MAIN, Frame, Stack, Thread
from grid.protocol.reports.trace import RUNNING, Task
from tests.cli import run_command


class Client(nullcontext):
    def __init__(self, answers, result):
        super().__init__()
        self._answers, self.result = answers, result

    def stream(self, method, job):
        return self

    def __iter__(self):
        for name, answer in self._answers.items():
            yield "stacks", {"peer": "ab" * 20, "machine": name}, codec.encode(answer)


@pytest.fixture
def printed(monkeypatch, capsys):
    def printed(state="running", missing=(), **answers):
        client = Client(answers, {"name": "job.py", "state": state, "missing": missing})
        monkeypatch.setattr(options, "open_client", lambda: (None, client))
        monkeypatch.setattr(options, "resolve_job", lambda *_: "cd" * 32)
        run_command(command.stack)
        return capsys.readouterr()

    return printed


def task(index, line, arguments=""):
    threads = [Thread(MAIN, (Frame("job.py", line, "fit", "rest()"),))] if line else []
    seconds = 60 - index
    return Stack(Task(0, index, "fit", RUNNING, 0, seconds * 10**6, arguments=arguments), threads)


def test_tasks_at_the_same_place_share_an_entry_and_text_stays_text(printed, monkeypatch):
    monkeypatch.setattr(command, "TASKS_NAMED_MAX", 2)
    shown = printed(
        desk=MachineStacks(
            [task(3, 0), task(2, 7), task(0, 7, "('\x1b[2J\a')")], 0, [], is_attached=True
        ),
        spot=MachineStacks([task(1, 7), task(4, 7)], 0, [], is_attached=False),
    )
    assert shown.out.splitlines() == [
        "Task 0:0 fit('�') on desk, running for 1m 00s",
        "Task 0:1 fit on spot, running for 59s",
        "and 2 more tasks on desk and spot",
        '  File "job.py", line 7, in fit',
        "    rest()",
        "",
        "Task 0:3 fit on desk, running for 57s",
        "  The process did not answer. It may be suspended, or stuck in the kernel.",
    ]
    assert "a process of your own on desk, which has called grid.connect()" in shown.err


def test_a_sentence_explains_what_is_not_shown(printed):
    assert "has not started yet" in printed("pending").err
    assert "the script is not running at the moment" in printed().err
    missing = [
        {"peer": "01", "machine": "desk", "reason": "silent", "leads": True},
    ]
    assert printed(missing=missing).err.splitlines() == [
        "the script and the tasks on desk are not shown: there was no answer",
    ]
