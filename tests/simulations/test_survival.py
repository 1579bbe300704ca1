"""Tests that a change of leader restarts no call, and no queued script without calls."""

from __future__ import annotations

import pytest
import trio

from grid.ipc import wire
from grid.peer.takeover import kept_scripts
from grid.protocol.job import JobId
from grid.replication.raft.effects import Resign
from simulations import programs
from simulations.doubles import children
from simulations.doubles.session import Session
from simulations.doubles.sources import here
from simulations.programs import Function
from simulations.scenario import Job
from tests.simulations import test_takeover
from tests.simulations.test_takeover import play

slow = pytest.mark.slow


@pytest.fixture
def starts(monkeypatch):
    """Return the list of the hosts on which tasks have begun. No task gets a second copy."""
    hosts, run, open_stage = [], children._Worker._task, Session.open

    async def counted(*arguments):
        hosts.append(here.get())
        return await run(*arguments)

    def impure(self, function, name, ordered, *more):
        return open_stage(self, function, name, ordered, wire.Options(pure=False))

    monkeypatch.setattr(children._Worker, "_task", counted)
    monkeypatch.setattr(Session, "open", impure)
    return hosts


async def until(condition):
    with trio.fail_after(200):
        while not condition():  # noqa: ASYNC110  # virtual time
            await trio.sleep(0.01)


def run_on(story, host):
    run = host.peer.jobs.run_of(JobId(bytes.fromhex(story.job.id))) if host.up else None
    return run if run and not run.abandoned else None


def leader_of(story):
    return next((host for host in story.hosts if run_on(story, host)), None)


async def elect(story, host):
    """Depose the leader against its will, and have `host` win the election."""
    run = run_on(story, leader_of(story))
    run.replica.loop.push(Resign((host.identity.id,)))
    await until(lambda: run.abandoned and leader_of(story))


async def lose_majority(story, host):
    for other in story.hosts:
        if other is not host:
            await other.kill(silent=True)


async def elect_another(story, host):
    await elect(story, next(other for other in story.hosts[::-1] if other is not host))


async def elect_each(story, host):
    for other in story.hosts * 2:
        if leader_of(story):
            await elect(story, other)
        await trio.sleep(2)


async def stall(story, host):
    await host.stall(5)


FAULTS = [
    elect_another,
    *(pytest.param(each, marks=slow) for each in (lose_majority, elect_each, stall)),
]


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("task_s", [1.0, pytest.param(20.0, marks=slow)])
def test_a_leader_is_deposed_just_after_its_task_has_begun(monkeypatch, starts, fault, task_s):
    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: starts)
        await fault(story, starts[0])
        await story.finishes(starts[0])
        assert len(starts) == 1

    async def late(script):
        await script.think(1)
        await programs.naps(script)

    monkeypatch.setitem(programs.PROGRAMS, "late", late)
    monkeypatch.setattr(test_takeover, "JOB", Job("late", 1, task_s))
    play(plot, 3)


@slow
def test_a_result_that_the_deposed_leader_could_not_commit_counts(monkeypatch, starts):
    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: starts)
        await trio.sleep(2)
        story.network.isolate(starts[0].name, is_isolated=True)
        await until(lambda: leader_of(story) not in (None, starts[0]))
        story.network.isolate(starts[0].name, is_isolated=False)
        await story.finishes(starts[0])
        assert len(starts) == 1

    monkeypatch.setattr(test_takeover, "JOB", Job("naps", 1, 3.0))
    play(plot, 3)


@slow
@pytest.mark.parametrize("options", [{}, {"strict": True}])
def test_busy_machines_take_turns_to_lead(monkeypatch, starts, options):
    async def plot(story, *hosts):
        await story.detach("any", **options)
        await until(lambda: len(set(starts)) == 3)
        await elect_each(story, None)
        await story.finishes(hosts[0])
        assert len(starts) == 24

    monkeypatch.setattr(test_takeover, "JOB", Job("sums", 24, 4.0))
    play(plot, 3)


@slow
def test_submitted_calls_count_although_the_replay_groups_them_otherwise(monkeypatch, starts):
    async def program(script):
        monkeypatch.setattr(children, "BURST_MAX", 1 if starts else 10**6)
        script.say(str(await script.submit_all(Function("nap", 10.0), [[1, 2]])))

    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: len(starts) == 2)
        await trio.sleep(1)
        await elect_another(story, leader_of(story))
        await story.finishes(hosts[0])
        assert len(starts) == 2

    monkeypatch.setitem(programs.PROGRAMS, "regroups", program)
    monkeypatch.setattr(test_takeover, "JOB", Job("regroups", 2, 10.0))
    play(plot, 3)


@slow
def test_a_grant_of_regrouped_calls_kills_no_running_one(monkeypatch, starts):
    async def program(script):
        monkeypatch.setattr(children, "BURST_MAX", 10**6 if starts else 1)
        script.say(str(await script.submit_all(Function("sum", 10.0), [list(range(40))])))

    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: len(set(starts)) == 3)
        await trio.sleep(1)
        await elect_another(story, leader_of(story))
        await story.finishes(hosts[0])
        assert len(starts) == 40

    monkeypatch.setitem(programs.PROGRAMS, "regroups", program)
    monkeypatch.setattr(test_takeover, "JOB", Job("regroups", 40, 10.0))
    play(plot, 3)


@slow
def test_a_new_leader_with_free_slots_waits_for_late_claims(monkeypatch, starts):
    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: len(starts) == 5)
        await trio.sleep(1)
        heir, late = sorted((h for h in hosts if h is not leader_of(story)), key=starts.count)
        with monkeypatch.context() as silence:
            silence.setattr(late.peer._work.helper, "_wanted", lambda job: 0)
            silence.setattr(late.peer._work.helper.loopback, "post", lambda peer, item: None)
            await elect(story, heir)
            await trio.sleep(2)
        late.peer._work.helper.up(heir.identity.id)
        await story.finishes(hosts[0])
        assert len(starts) == 5

    monkeypatch.setattr(test_takeover, "JOB", Job("naps", 5, 15.0))
    play(plot, 3)


# ---- scripts without calls ----


@pytest.fixture
def drivers(monkeypatch):
    """Add a program without calls. Return the host and process of each start."""
    found = []

    async def program(script):
        if isinstance(script, children._Driver):
            found.append((here.get(), script._child))
        for number in range(script.tasks):
            script.say(f"step {number}")
            await script.think(script.mean_s)
        script.leave("model", b"weights")

    monkeypatch.setitem(programs.PROGRAMS, "trains", program)
    return found


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.parametrize("steps", [2, pytest.param(16, marks=slow)])
def test_a_script_without_calls_starts_once(monkeypatch, drivers, fault, steps):
    async def plot(story, *hosts):
        await story.detach("any")
        await until(lambda: drivers)
        await trio.sleep(0.9)
        host, _ = drivers[0]
        await fault(story, host)
        assert await story.finishes(host) == host.name
        assert await story.checks._file(story.job, host, "model") == b"weights"
        assert len(drivers) == 1

    monkeypatch.setattr(test_takeover, "JOB", Job("trains", steps, 1.0))
    play(plot, 3)


@slow
@pytest.mark.parametrize("why", ["strict", "resigned", "no leader", "elsewhere", "cancelled"])
def test_a_script_without_calls_is_killed(monkeypatch, drivers, why):
    async def plot(story, *hosts):
        await story.detach("any", **{"strict": True} if why == "strict" else {"alone-after": 100.0})
        await until(lambda: drivers)
        host, driver = drivers[0]
        await trio.sleep(1)
        run = run_on(story, host)
        if why == "resigned":
            run.replica.resign()
        elif why == "cancelled":
            await elect_another(story, host)
            await story.ask(hosts[0], "cancel")
        else:
            story.network.isolate(host.name, is_isolated=True)
        if why == "elsewhere":
            await until(lambda: len(drivers) == 2)
            story.network.isolate(host.name, is_isolated=False)
        with trio.fail_after(30):
            await driver.exited.wait()
        assert driver.status == -9

    if why == "no leader":
        monkeypatch.setattr(kept_scripts, "LEADERLESS_S", 1.0)
    monkeypatch.setattr(test_takeover, "JOB", Job("trains", 10, 100.0))
    play(plot, 3)
