"""Tests which jobs continue, fail, are forgotten or are kept when a peer restarts."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest
import trio

from dht.core.identity import PeerId
from grid.ipc.answers.jobs import Description, Tally
from grid.ipc.control_client import ControlError
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.jobs.output_gaps import OutputGaps
from grid.protocol import codec
from grid.protocol.branches import Branch
from grid.protocol.job import FAILED, FINISHED, Outcome, job_id
from grid.protocol.transcript import digest
from grid.replication.state.job_state import JobState
from tests.doubles.answers import answers_of
from tests.doubles.material import signed_spec, spec
from tests.doubles.registry import Registry

ME, OTHER = PeerId(b"m" * 20), PeerId(b"o" * 20)
SPEC, SIGNED = spec(), signed_spec()
JOB = job_id(SIGNED.payload)
SHOWN = Description(leader=OTHER.hex(), epoch=4, replicas=[OTHER.hex(), ME.hex()])


class Home:
    """A folder of jobs. Each call of `start` simulates a restart and returns a new registry."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def start(self) -> Registry:
        jobs = Registry(self.folder, ME)
        jobs.load()
        return jobs

    @property
    def job(self) -> Path:
        return self.folder / JOB.hex()

    def follow(self, jobs: Registry) -> Any:
        self.job.mkdir(exist_ok=True)
        return jobs.host(JOB, SIGNED, SPEC)


async def answer_of(jobs: Registry, method: str, params: dict[str, Any]) -> Any:
    return await answers_of(jobs).answer(JOB, method, params, ME)


@pytest.fixture
async def home(tmp_path: Path) -> Home:
    return Home(tmp_path)


async def test_job_with_a_journal_goes_on(home: Home) -> None:
    home.follow(home.start())
    (home.job / "raft-root").mkdir()
    jobs = home.start()
    assert (home.job / "raft-root").exists()
    assert jobs.archived == {}
    assert home.follow(jobs).spec == SPEC


async def test_job_that_lived_here_alone_is_failed(home: Home) -> None:
    jobs = home.start()
    home.job.mkdir()
    jobs.begin(JOB, cast(Any, SimpleNamespace(folder=home.job)), SIGNED)
    again = home.start()
    outcome = again.archived[JOB].life.outcome
    assert outcome is not None
    assert (outcome.state, outcome.code) == (FAILED, "leader-stopped")
    assert home.start().archived[JOB].life.outcome == outcome


async def test_job_that_others_hold_is_not_failed(home: Home) -> None:
    jobs = home.start()
    home.follow(jobs)
    jobs.release(JOB)
    assert not home.job.exists()
    home.job.mkdir()
    # This is the state that a peer leaves if it is killed before it has accepted the job.
    (home.job / "spec").write_bytes(codec.encode(SIGNED))
    again = home.start()
    assert again.archived == {}
    assert not home.job.exists()


async def test_outcome_is_kept_with_what_its_leader_said(home: Home) -> None:
    jobs = home.start()
    followed = home.follow(jobs)
    followed.output.write_at(1, followed.output.log(1).length, b"output")
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), msgspec.structs.replace(SHOWN, branch="ab"))
    jobs.release(JOB)
    assert not jobs.hosted_jobs()
    for life in (jobs, home.start()):
        shown = life.describe(JOB)
        assert (shown.state, shown.leader, shown.epoch, shown.branch) == (
            FINISHED,
            OTHER.hex(),
            4,
            "ab",
        )
        assert shown.replicas == [OTHER.hex(), ME.hex()]
        answer, body = await answer_of(life, "poll", {"stdout": 0, "stderr": 0, "print": -1})
        assert (body, answer.final) == (b"output", True)
        row = life.rows.known()[JOB]
        assert (row.leader, row.epoch, row.replicas, row.conflict) == (
            OTHER.hex(),
            4,
            2,
            False,
        )


async def test_who_led_the_job_knows_more_than_its_log(home: Home) -> None:
    jobs = home.start()
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), SHOWN)
    mine = msgspec.structs.replace(
        SHOWN, leader=ME.hex(), epoch=5, peers={ME.hex(): Tally(1, 2, 3)}
    )
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), mine)
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), SHOWN)
    shown = jobs.describe(JOB)
    assert shown.peers == mine.peers


async def test_prints_of_tasks_are_not_at_a_replica(home: Home) -> None:
    jobs = home.start()
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), SHOWN)
    with pytest.raises(ControlError) as caught:
        await answer_of(jobs, "task_log", {"stage": 0, "index": 0})
    assert caught.value.code == "not-here"


async def test_a_follower_that_was_shown_more_than_is_here_gets_the_rest_at_the_end(
    home: Home, autojump_clock: object
) -> None:
    jobs = home.start()
    followed = home.follow(jobs)
    followed.output.write_at(1, 0, b"one ")
    asked = {
        "replica": True,
        "stdout": 8,
        "history": "?",
        "shown": [(1, 0, 8, digest(b"one two "))],
        "wait_s": 5.0,
    }

    async def end() -> None:
        await trio.sleep(0.1)
        followed.output.write_at(1, 4, b"two three")
        followed.life.finish(Outcome(FINISHED, 0, stdout_bytes=13))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(end)
        answer, body = await answer_of(jobs, "poll", asked)
    assert (answer.final, answer.history, body) == (False, "?", b"")
    answer, body = await answer_of(jobs, "poll", asked)
    assert (answer.final, answer.history, body) == (True, "", b"three")


async def test_missing_output_that_comes_after_a_change_of_branch_is_dropped(home: Home) -> None:
    jobs = home.start()
    followed = home.follow(jobs)
    followed.output.log(1).expect(3)

    async def request(*question: object) -> tuple[dict[str, str], bytes]:
        followed.enter(b"new", (0, 0))
        return {"history": ""}, b"old"

    queries = SimpleNamespace(holders=lambda job: [OTHER], request=request)
    async with trio.open_nursery() as nursery:
        none = cast("Any", None)
        OutputGaps(jobs, queries, {}, none, nursery).begin_filling(JOB, followed.output, b"")
    assert followed.output.log(1).length == 0


async def test_output_of_a_job_that_is_over_stays_when_another_branch_comes(home: Home) -> None:
    jobs = home.start()
    followed = home.follow(jobs)
    followed.output.write_at(1, 0, b"all")
    followed.life.finish(Outcome(FINISHED, 0, stdout_bytes=3))
    none = cast("Any", None)
    replica = SimpleNamespace(job=JOB, branch=Branch(b"new", (b"",)), job_state=JobState())
    HostedJobs(jobs, Mock(), none, none, none, none, none, lambda _: none).restored(
        cast("Any", replica)
    )
    assert followed.output.log(1).read(0, 10) == b"all"


async def test_damaged_folder_costs_only_itself(home: Home) -> None:
    jobs = home.start()
    jobs.archive(JOB, SPEC, Outcome(FINISHED, 0), SHOWN)
    (home.job / "spec").write_bytes(codec.encode(SIGNED))
    (home.folder / "broken").mkdir()
    (home.folder / "broken" / "spec").write_bytes(b"\xff\xff")
    assert list(home.start().archived) == [JOB]


async def test_jobs_that_nobody_can_take_over(home: Home) -> None:
    jobs = home.start()

    def led(voters: tuple[PeerId, ...] | None) -> Any:
        replica = SimpleNamespace(voters=voters, branch=Branch()) if voters is not None else None
        return SimpleNamespace(replica=replica, life=SimpleNamespace(outcome=None), abandoned=False)

    names = [job_id(b"%d" % number) for number in range(3)]
    jobs._led.update(zip(names, (led((ME, OTHER)), led((ME,)), led(None)), strict=True))
    assert jobs.stranded() == ([jobs._led[names[1]]], [jobs._led[names[2]]])
