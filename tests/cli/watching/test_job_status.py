"""`grid status JOB` on made-up traces. tests/e2e/test_notify.py has it on real peers."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from cli.commands import status as command
from cli.main import main
from cli.trace.reading import JobTrace, TraceReader
from grid.ipc.answers.jobs import Explanation, JobRow, Reason
from grid.ipc.control_client import ControlError, plain
from grid.peer import notification
from grid.peer.home import Home
from grid.protocol.reports import trace
from grid.protocol.traits import Trait
from tests.cli.watching.made_traces import MadeJob
from tests.cli.watching.test_tasks import mixed

Status = Callable[..., str]


class Peer(contextlib.nullcontext):
    """A client that has these answers, and no output."""

    def __init__(self, **answers: object) -> None:
        super().__init__()
        self.answers = answers

    def call(self, method: str, **params: object) -> Any:
        return plain(self.answers[method])

    def ask(self, kind: type, method: str, job: str) -> Any:
        return self.answers[method]

    def stream(self, method: str, **params: object) -> list[Any]:
        return []


@pytest.fixture
def status(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> Status:
    def run(
        found: JobTrace,
        *words: str,
        reasons: Sequence[Reason] = (),
        traced: bool = True,
        rows: Sequence[JobRow] = (),
    ):
        def read(*_: object) -> JobTrace:
            if not traced:
                raise ControlError("unknown-job", "the job has just been removed")
            return found

        peer = Peer(show=found.job, explain=Explanation([*reasons]), jobs=[*rows])
        monkeypatch.setattr(command, "open_client", lambda: (Home(tmp_path), peer))
        monkeypatch.setattr(command, "resolve_job", lambda *_: found.job.id)
        monkeypatch.setattr(TraceReader, "read", read)
        assert main(["status", "job.py", *words]) == 0
        return capfd.readouterr().out

    return run


def with_running(*seconds: float, finished_s: float = 1.0) -> MadeJob:
    """Return a job whose tasks 0 to 3 have finished, and whose further tasks are running on "b"."""
    job = MadeJob()
    job.map([finished_s] * 4)
    for index, each in enumerate(seconds, 4):
        job.task("b", (0, index), 2, each, trace.RUNNING)
    return job


def test_hanging_command_leads_to_its_output_and_its_processes(status: Status):
    found = with_running(50).trace()
    found.job.needs = ["commands"]
    text = status(found)
    assert "grid logs abababab --task 0:4" in text
    assert "grid stack abababab" in text


@pytest.mark.parametrize("finished_s", [0.001, 1.0])
def test_hanging_tasks_are_named_with_the_next_commands(status: Status, finished_s: float):
    text = status(with_running(50, 60, 0.5, finished_s=finished_s).trace())
    assert "job.py (abababab) is running" in text
    assert "4 of 7 tasks done" in text
    assert "tasks 0:5 and 0:4 have run far longer than any finished task" in text
    assert "grid stack abababab" in text
    assert "grid logs abababab --task 0:5" in text
    assert "0:6" not in text


def test_task_of_the_usual_length_is_shown_without_a_warning(status: Status):
    text = status(with_running(20, 25, finished_s=10).trace())
    assert "far longer" not in text
    assert "grid logs abababab --task 0:5" in text


def test_first_task_has_nothing_to_be_compared_with(status: Status):
    job = MadeJob()
    job.task("a", (0, 0), 0, 600, trace.RUNNING)
    found = json.loads(status(job.trace(), "--json"))
    assert (found["slow_tasks"], [row["seconds"] for row in found["tasks"]]) == ([], [600])


def test_second_copy(status: Status):
    job = with_running(2)
    job.task("c", (0, 4), 3, 1, trace.RUNNING)
    made = job.trace()
    assert json.loads(status(made, "--json"))["copied_tasks"] == [[0, 4]]
    text = status(made)
    assert [line.split()[2] for line in text.splitlines() if line.startswith("0:4")] == ["b", "c"]


def test_many_reasons_and_tasks_fit_on_one_screen(status: Status):
    reasons = [Reason("running", "30 tasks are running on b", 30)]
    reasons += [Reason("peer", f"m{number} can't run the job: no bwa") for number in range(40)]
    text = status(with_running(*[60] * 30).trace(), reasons=reasons)
    assert len(text.splitlines()) < 24
    assert "m0 can't run the job: no bwa" in text
    assert "35 more reasons: grid explain abababab" in text


def test_ended_job_says_what_failed_and_how_to_get_its_files(status: Status):
    text = status(mixed().trace(state="failed", exit_code=3, files=2))
    assert text.startswith("job.py failed with exit status 3")
    assert "ValueError: no row" in text
    assert "grid logs abababab --task 0:2" in text
    assert "grid result abababab -o job.py-abababab" in text
    assert "grid stack" not in text


def test_failed_job_leads_to_its_traceback(status: Status):
    text = status(mixed().trace(state="failed", exit_code=1))
    assert text.endswith("grid logs abababab\n")
    assert "grid result" not in text


def test_job_whose_trace_cannot_be_had(status: Status):
    reasons = [Reason("no-tag", "1 task needs a machine with the tag big", 1)]
    text = status(with_running(60).trace(), reasons=reasons, traced=False)
    assert "4 of 5 tasks done\n1 task needs a machine with the tag big" in text


def test_failure_of_the_notification(status: Status, tmp_path: Path):
    made = mixed().trace(state="finished", exit_code=0)
    failed = notification.Notification("job.py", notification.FAILED, "was killed after 10m")
    notification.store(tmp_path / notification.FOLDER / made.job.id, failed)
    assert "the command of --notify was killed after 10m" in status(made)
    assert json.loads(status(made, "--json"))["notify"] == "failed"


@pytest.mark.parametrize(
    ("facts", "word"),
    [
        ({}, "running"),
        ({"wait_reason": "no machine runs the shell"}, "waiting"),
        ({"reachable": False}, "silent"),
    ],
)
def test_shell_is_running_only_while_a_machine_has_it(status: Status, facts: Any, word: str):
    found = with_running(50).trace()
    found.job.needs = [Trait.SHELLS]
    common: Any = {"name": "shell", "state": "running", "leader": "", "submitted_s": 0}
    row = JobRow(id=found.job.id, is_shell=True, **common, **facts)
    assert f"(abababab) is {word}" in status(found, rows=[row])
