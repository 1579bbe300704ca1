"""The part of a peer that runs the commands of `--notify`, with a made-up job and a real shell."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from grid.ipc.answers.following import Ending, Problem
from grid.ipc.answers.jobs import Description, Stage
from grid.ipc.control_client import ControlError
from grid.peer.commands import notifications
from grid.peer.commands.notifications import Notifications
from grid.peer.notification import FAILED, FOLDER, WAITING, Notification, load, store
from grid.peer.wiring import Wiring
from tests import PATIENCE_S

JOB = "ab" * 32
FINISHED = Ending("finished", 0, None, None)
REPORT = 'echo "$GRID_JOB_STATE $GRID_JOB_EXIT_STATUS $GRID_JOB_SUMMARY" >> told'


class Machine:
    """A home whose peer gets `answers` about the job, one after the other."""

    def __init__(self, home: Path, command: str, *answers: Ending | ControlError) -> None:
        self.home, self.path, self.answers = home, home / FOLDER / JOB, [*answers]
        self.news: list[str] = []
        self.local = SimpleNamespace(jobs=SimpleNamespace(announced=lambda job: None))
        store(self.path, Notification("job.py", WAITING, "", command, str(home), {"OWN": "\udcff"}))

    async def ask(self, *_: object) -> tuple[Any, bytes]:
        answer = self.answers.pop(0) if self.answers[1:] else self.answers[0]
        if isinstance(answer, ControlError):
            raise answer
        return SimpleNamespace(final=True, outcome=answer), b""

    async def show(self, job: bytes) -> Description:
        stages = [Stage(index=0, name="work", total=3, done=2, failed=1)]
        return Description(name="job.py", stages=stages, submitted_s=100, ended_s=130)

    async def run_peer(self) -> None:
        """Start the part, name the job to it too, and return when it has nothing left to do."""
        async with trio.open_nursery() as nursery:
            wiring = Wiring()
            Notifications(self.home, self, nursery, self.news.append).declare(wiring)
            wiring.start(nursery)
            await wiring.commands["notify"](SimpleNamespace(params={"job": JOB}))

    @property
    def told(self) -> str:
        return (self.home / "told").read_text(errors="surrogateescape")


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (FINISHED, "finished 0 job.py finished after 30s: 2 of 3 tasks done, 1 failed"),
        (Ending("failed", 3, None, None), "failed 3 job.py failed with exit status 3 after 30s"),
        (Ending("cancelled", None, None, None), "cancelled 130 job.py was cancelled after 30s"),
        (
            Ending("failed", 124, None, Problem("timeout", "too\n~!long\x1b", "")),
            "failed 124 job.py failed with exit status 124 after 30s: too ~!long\n",
        ),
        (ControlError("removed", "it was removed"), "unknown 125 job.py is gone: it was removed"),
    ],
)
async def test_command_runs_once_and_leaves_nothing(tmp_path: Path, answer: Any, told: str):
    machine = Machine(tmp_path, REPORT, answer)
    await machine.run_peer()
    await machine.run_peer()
    assert machine.told.startswith(told)
    assert machine.told.count("\n") == 1
    assert (machine.news, machine.path.exists()) == ([], False)


async def test_command_gets_its_variables_and_a_text(tmp_path: Path):
    machine = Machine(tmp_path, '{ echo "$OWN $GRID_HOME $GRID_JOB_ID"; cat; } >told', FINISHED)
    await machine.run_peer()
    assert machine.told.startswith(f"\udcff {tmp_path} {JOB}\nJob job.py finished after 30s")


async def test_failure_is_kept_without_the_command_and_not_retried(tmp_path: Path):
    machine = Machine(tmp_path, f"{REPORT}; echo no route >&2; exit 7", FINISHED)
    await machine.run_peer()
    await machine.run_peer()
    assert machine.told.count("\n") == 1
    assert load(machine.path) == Notification(
        "job.py", FAILED, "failed with exit status 7: no route"
    )
    assert machine.news == ["--notify of job.py failed; see: grid status abababab"]
    os.utime(machine.path, (0, 0))
    await machine.run_peer()
    assert not machine.path.exists()


async def test_command_is_killed_at_its_time_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(notifications, "COMMAND_S_MAX", 0.05)
    machine = Machine(tmp_path, "sleep 100000", FINISHED)
    await machine.run_peer()
    assert load(machine.path).failure.startswith("was killed after")


async def test_interrupted_command_is_reported_and_not_repeated(tmp_path: Path):
    machine = Machine(tmp_path, f"{REPORT}; mv told begun; sleep 100000", FINISHED)
    with trio.fail_after(PATIENCE_S):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(machine.run_peer)
            while not (tmp_path / "begun").exists():  # noqa: ASYNC110
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        await machine.run_peer()
    assert load(machine.path).failure == notifications.INTERRUPTED
    assert len(machine.news) == 1


def test_waits_for_unreachable_machines_but_not_forever_for_an_unknown_job(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(notifications, "RETRY_S", 3600)
    away, unknown = ControlError("leader-unreachable", "away"), ControlError("unknown-job", "none")

    def state(*answers: Ending | ControlError) -> str:
        part = Notifications(tmp_path, Machine(tmp_path, "", *answers), None, print)
        return trio.run(part._ending, b"", clock=MockClock(autojump_threshold=0))[0].state

    assert state(*[away] * 100, unknown, FINISHED) == "finished"
    assert state(unknown) == "unknown"


async def test_command_waits_for_the_submit_that_saves_the_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    machine, flock = Machine(tmp_path, "cp output told", FINISHED), fcntl.flock

    def save_and_lock(*arguments: int) -> None:
        with pytest.raises(BlockingIOError):
            flock(arguments[0], arguments[1] | fcntl.LOCK_NB)
        (tmp_path / "output").write_text("saved")
        held.close()
        flock(*arguments)

    with machine.path.open("r+") as held:
        flock(held, fcntl.LOCK_EX)
        monkeypatch.setattr(fcntl, "flock", save_and_lock)
        await machine.run_peer()
    assert machine.told == "saved"


async def test_command_runs_once_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    machine = Machine(tmp_path, REPORT, FINISHED)
    monkeypatch.setattr(notifications, "store", refuse)
    await machine.run_peer()
    await machine.run_peer()
    assert machine.told.count("\n") == 1


async def test_damaged_file_is_a_failure(tmp_path: Path):
    machine = Machine(tmp_path, REPORT, FINISHED)
    machine.path.write_text('{"na')
    await machine.run_peer()
    assert "can't be read" in load(machine.path).failure
