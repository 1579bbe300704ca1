"""`grid tasks` on made-up traces. tests/e2e/watching has it on real peers."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable

import pytest

from cli import options
from cli.commands.watching import tasks as command
from cli.main import main
from cli.trace.reading import JobTrace, TraceReader
from grid.protocol.reports import trace
from tests.cli.watching.made_traces import MIB, MadeJob, id_of
from tests.e2e.grids import Done

Tasks = Callable[..., Done]
TRACEBACK = """Traceback (most recent call last):
  File "job.py", line 3, in work
    raise ValueError("no\\nrow")
ValueError: no
row
grid: in task 0:2, work(2)
"""


@pytest.fixture
def tasks(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Tasks:
    def run(found: JobTrace, *words: str) -> Done:
        monkeypatch.setattr(options, "open_client", lambda: (None, contextlib.nullcontext()))
        monkeypatch.setattr(options, "resolve_job", lambda *_: found.job.id)
        monkeypatch.setattr(TraceReader, "read", lambda *_: found)
        return Done(main(["tasks", *words]), *capfd.readouterr())

    return run


def listed(done: Done) -> list[tuple[int, str, str]]:
    return [(row["index"], row["state"], row["machine"]) for row in json.loads(done.out)["tasks"]]


def mixed(has_new_leader: bool = True) -> MadeJob:
    """Return a job in which task 1 succeeds on its retry, and task 2 fails on its retry too."""
    job, b, c = MadeJob(), bytes.fromhex(id_of("b")), bytes.fromhex(id_of("c"))
    job.task("b", (0, 0), 0, 3, peak_bytes=40 * MIB)
    job.task("b", (0, 1), 3, 0.5, trace.RAISED, error="OSError: later")
    job.task("b", (0, 1), 4, 0.001)
    job.task("b", (0, 2), 5, 1, trace.RAISED, error="ValueError: no")
    job.task("c", (0, 2), 6, 2, trace.RAISED, error="ValueError: no", peak_bytes=20 * MIB)
    job.task("c", (0, 3), 8, 9, trace.RUNNING)
    if has_new_leader:
        job.task("a", (0, 1), 3, 0.5, trace.RETRIED, peer=b, error="OSError: later")
        job.task("a", (0, 2), 5, 1, trace.RETRIED, peer=b, error="ValueError: no")
        job.task("a", (0, 2), 6, 2, trace.FAILED, peer=c, error=TRACEBACK)
    return job


def test_options_select_and_order_the_tasks(tasks):
    found = mixed().trace()
    assert listed(tasks(found, "--json", "--running")) == [(3, "running", "c")]
    assert listed(tasks(found, "--json", "--failed")) == [(2, "failed", "c")]
    assert [row[0] for row in listed(tasks(found, "--json"))] == [0, 1, 2, 2, 3]
    assert [row[0] for row in listed(tasks(found, "--json", "--slowest"))] == [3, 0, 2, 2, 1]


def test_options_exclude_each_other(tasks):
    done = tasks(mixed().trace(), "--failed", "--running")
    assert done.status == 2
    assert "can't be combined" in done.error


def test_failed_task_has_its_error_and_a_hint(tasks):
    done = tasks(mixed().trace(), "--failed")
    assert done.out.splitlines() == [
        "TASK  STATE   MACHINE  TIME  MEMORY    CALL",
        "0:2   failed  c        2.0s  20.0 MiB  work(2)",
        "      ValueError: no row",
    ]
    assert done.err.endswith("grid logs abababab --task 0:2\n")


def test_failures_in_the_log_are_listed_even_if_no_machine_has_traced_them(tasks):
    errors = {"0:2": TRACEBACK, "0:7": "KeyError: 7", "nonsense": ""}
    found = mixed(has_new_leader=False).trace(without="a", state="failed", errors=errors)
    assert listed(tasks(found, "--json", "--failed")) == [(2, "failed", "c"), (7, "failed", "")]


@pytest.mark.parametrize(
    ("option", "state", "text"),
    [
        ("--failed", "running", "no task has failed in job.py"),
        ("--running", "running", "no task is running. To see why: grid explain abababab"),
        ("--running", "finished", "no task is running, since the job has ended"),
        ("--slowest", "finished", "not listed: 50 tasks. Short tasks are only counted"),
    ],
)
def test_empty_list_has_a_sentence(tasks, option, state, text):
    job = MadeJob()
    job.map([0.001] * 50)
    done = tasks(job.trace(state=state), option)
    assert (done.status, done.out) == (0, "")
    assert done.err.startswith(text)


def test_failures_beyond_the_limit_are_counted(tasks):
    job = MadeJob()
    for index in range(130):
        job.task("a", (0, index), 0, 0, trace.FAILED)
    assert "not listed: 30 of 130 failed tasks: only the" in tasks(job.trace(), "--failed").err


def test_table_fits_a_terminal_and_has_no_control_characters(tasks, monkeypatch):
    monkeypatch.setattr(command, "stdout_width", lambda: 60)
    monkeypatch.setenv("COLUMNS", "60")
    job, text = MadeJob(), "\x1b]0;title\x07\r\x08" + "long " * 30
    for index in range(50):
        job.task("a", (0, index), index, 1, trace.RAISED, arguments=text, error=text)
    done = tasks(job.trace())
    lines = done.out.removesuffix("\n").split("\n")
    assert len(lines) == 1 + 2 * command.TERMINAL_TASKS_MAX
    assert all(line.isprintable() and len(line) <= 60 for line in lines)
    assert "and 10 more" in done.err
