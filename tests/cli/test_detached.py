"""Tests the messages about a job that outlives the command that submitted it.

They say whether the job is durable, and what happens when this machine's peer stops for good.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from cli import follow
from cli.commands.submit import Job
from cli.commands.submit import detached as show_detached
from cli.display.console import console
from cli.errors import DETACHED, GRID_FAILED, Failure
from cli.follow import OutputStream
from grid.ipc.control_client import Client, ControlError
from grid.protocol.transcript import digest

JOB = "ab" * 32
Event = tuple[str, dict[str, Any], bytes]


@pytest.fixture
def home(tmp_path: Path) -> Any:
    remembered: list[str] = []
    return SimpleNamespace(path=tmp_path, remember_job=remembered.append, remembered=remembered)


@pytest.fixture
def job() -> Job:
    return Job(Path("job.py"), [], {}, None, detach=True, output=None)


@pytest.fixture(autouse=True)
def for_people(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(console, "json", False)


def detached(job: Job, home: Any, events: Iterator[Event]) -> int:
    return show_detached(job, home, cast(Any, events), on_accepted=lambda id_: None)


def test_id_alone_is_on_stdout_and_what_it_is_worth_on_stderr(
    capfd: pytest.CaptureFixture[str], job: Job, home: Any
) -> None:
    warning = "leave this machine on: no other machine has a copy of the job"
    events: list[Event] = [
        ("submitted", {"job": JOB}, b""),
        ("note", {"text": warning}, b""),
        ("accepted", {"job": JOB, "notes": ["a note"]}, b""),
    ]
    assert detached(job, home, iter(events)) == 0
    out, err = capfd.readouterr()
    advice = f"L{warning[1:]}. Once the job has ended, you can close this machine."
    assert (out, err) == (f"{JOB}\n", f"a note\njob.py ({JOB[:8]}) is running. {advice}\n")
    assert home.remembered[-1] == JOB


def test_job_that_has_ended_does_not_keep_this_machine_on(capfd, job, home):
    events: list[Event] = [
        ("note", {"text": "leave this machine on: no other machine has a copy of the job"}, b""),
        ("accepted", {"job": JOB, "state": "finished"}, b""),
    ]
    assert detached(job, home, iter(events)) == 0
    assert "this machine" not in capfd.readouterr().err


def test_a_job_that_has_failed_already_is_not_called_done(
    capfd: pytest.CaptureFixture[str], job: Job, home: Any
) -> None:
    assert detached(job, home, iter([("accepted", {"job": JOB, "failure": "no room"}, b"")])) == 0
    assert capfd.readouterr() == (f"{JOB}\n", f"job.py has failed ({JOB[:8]}): no room\n")


@pytest.mark.parametrize(
    ("state", "can_be_followed"), [("pending", True), ("running", True), ("finished", False)]
)
def test_only_a_job_that_has_not_ended_is_offered_for_following(
    capfd, monkeypatch, job, home, state, can_be_followed
):
    monkeypatch.setattr("cli.commands.submit.is_terminal", lambda stream: True)
    assert detached(job, home, iter([("accepted", {"job": JOB, "state": state}, b"")])) == 0
    said = capfd.readouterr().err
    assert ("grid logs -f" in said) == can_be_followed
    assert f"grid result {JOB[:8]}" in said


def test_interrupt_before_the_job_is_durable_says_that_it_was_accepted(
    capfd: pytest.CaptureFixture[str], job: Job, home: Any
) -> None:
    def events() -> Iterator[Event]:
        yield "submitted", {"job": JOB}, b""
        raise KeyboardInterrupt

    assert detached(job, home, events()) == DETACHED
    out, err = capfd.readouterr()
    assert out == ""
    assert "was accepted, but leave this machine on" in err
    assert f"grid cancel {JOB[:8]}" in err


def test_interrupt_before_there_is_a_job_is_passed_on(job: Job, home: Any) -> None:
    def events() -> Iterator[Event]:
        raise KeyboardInterrupt
        yield "", {}, b""

    with pytest.raises(KeyboardInterrupt):
        detached(job, home, events())


def test_stream_that_ends_without_a_job_is_an_error(job: Job, home: Any) -> None:
    with pytest.raises(ControlError, match="without accepting"):
        detached(job, home, iter([]))


def output_stream(tmp_path: Path) -> OutputStream:
    made = OutputStream(tmp_path, cast(Any, SimpleNamespace(close=lambda: None)))
    made.job = JOB
    return made


def test_peer_that_does_not_come_back_leaves_the_way_to_the_job(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(follow, "RECONNECT_S", -1.0)
    with pytest.raises(Failure) as caught:
        output_stream(tmp_path)._reconnect()
    assert caught.value.status == GRID_FAILED
    assert f"on another machine of the grid: grid logs -f {JOB[:8]}" in caught.value.hint


def test_peer_that_comes_back_is_asked_from_where_the_output_stopped(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    asked: list[dict[str, Any]] = []
    client = SimpleNamespace(
        stream=lambda method, **params: asked.append(params), close=lambda: None
    )
    monkeypatch.setattr(Client, "open", lambda home: client)
    made = output_stream(tmp_path)
    made._show("stdout", {"offset": 0}, b"five\n", lambda job: None)
    made._show("stderr", {"offset": 0}, b"seven!\n", lambda job: None)
    made._show(
        "prints",
        {
            "texts": [{"stage": 0, "index": 1, "fd": 2, "peer": "cc", "size": 5}],
            "next": 9,
            "by": "cc:2",
        },
        b"line\n",
        lambda job: None,
    )
    made._reconnect()
    shown = [(1, 0, 5, digest(b"five\n")), (2, 0, 7, digest(b"seven!\n"))]
    where = {"from_stdout": 5, "from_stderr": 7, "from_print": 9, "by": "cc:2", "shown": shown}
    assert asked == [{"job": JOB, "prints": True, **where}]
