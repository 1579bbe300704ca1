"""A task that runs again goes to a better machine, and each restart of a command is told."""

import pytest
import trio
from msgspec.structs import replace

from grid.ipc.attempts import Cause
from grid.protocol import restarts
from grid.scheduler.helpers import command_runs
from grid.scheduler.helpers.machines import MachineFacts
from grid.scheduler.helpers.retries import MachinePreferences
from simulations.doubles import children
from simulations.doubles.session import TaskFailedError
from simulations.doubles.sources import here
from simulations.queues import watch
from simulations.scenario import Size
from tests.simulations.queues.story import COMMAND, tell

pytestmark = pytest.mark.slow
LAPTOP, NEW, OLD = Size(0), Size(1), Size(1, is_too_old=True)
SWEEP = replace(COMMAND, tasks=12, mean_s=3.0)


@pytest.fixture
def told(monkeypatch):
    """Return a list that receives each restart that gets a line."""
    found, sentence = [], restarts.sentence
    monkeypatch.setattr(restarts, "sentence", lambda each: found.append(each) or sentence(each))
    monkeypatch.setattr(watch.Watch, "_may_repeat", lambda *_: True)
    return found


def hosts_of(world, job=0, task=0):
    return [run.host for run in world.watch.runs[job, task]]


async def finish(world, state="finished", job=0):
    """Let a job run to its end, and check its state."""
    world.watch.gate.set()
    host = next(host for host in world.hosts if host.up)
    params = {"job": world.by_number[job].id}
    with trio.fail_after(200):
        assert (await host.ask("result", params))["state"] == state


@pytest.mark.parametrize("is_command", [True, False], ids=["commands", "calls"])
@pytest.mark.parametrize("machines", [(OLD, NEW), (NEW, OLD), (LAPTOP, OLD, NEW)])
def test_machine_where_everything_dies_of_sigill_is_banned(monkeypatch, machines, is_command):
    banned, ban = [], MachinePreferences._ban
    monkeypatch.setattr(
        MachinePreferences,
        "_ban",
        lambda *args: banned.append((args[1], trio.current_time())) or ban(*args),
    )

    async def plot(world, *hosts):
        old = hosts[machines.index(OLD)]
        await world.submit()
        await finish(world)
        assert {peer for peer, _ in banned} == {old.identity.id}
        runs = [run for task in range(SWEEP.tasks) for run in world.watch.runs[0, task]]
        assert max(run.began_s for run in runs if run.host is old) < banned[0][1]

    tell(plot, machines, [replace(SWEEP, is_command=is_command)])


@pytest.mark.parametrize("is_command", [True, False], ids=["commands", "calls"])
@pytest.mark.parametrize(
    ("machines", "runs"),
    [([replace(OLD, tags=("ssd",)), NEW], 1), ([replace(OLD, tags=("ssd",))] * 2, 2)],
    ids=["no other fits", "both crash"],
)
def test_sigill_that_no_machine_avoids_fails_the_task(machines, runs, is_command):
    async def plot(world, *hosts):
        await world.submit()
        await finish(world, "failed")
        # The death of a worker has three retries of its own.
        assert len(hosts_of(world)) == runs + (0 if is_command else 3)
        assert len({*hosts_of(world)}) == runs

    tell(plot, machines, [replace(COMMAND, tags=("ssd",), is_command=is_command)], drains=False)


@pytest.mark.parametrize("obstacle", ["busy", "paused"])
def test_trial_waits_for_the_only_other_machine(obstacle):
    async def plot(world, old, new):
        world.watch.gate.set()
        if obstacle == "busy":
            await world.submit(1)
            await world.reach(lambda: hosts_of(world, 1))
        else:
            await new.ask("pause", {})
        await world.submit(0)
        await trio.sleep(15)
        assert hosts_of(world) == [old]
        await new.ask("resume", {})
        await finish(world)
        assert hosts_of(world) == [old, new]

    other = replace(COMMAND, tags=("ssd",), mean_s=30.0)
    tell(plot, [OLD, replace(NEW, tags=("ssd",))], [COMMAND, other], drains=False)


def test_trial_waits_for_a_member_that_is_off():
    async def plot(world, old, new, laptop):
        await trio.sleep(3)
        await new.kill()
        world.watch.gate.set()
        await world.submit()
        await trio.sleep(400)
        assert hosts_of(world) == [old]
        new.start(world.nursery)
        await finish(world)
        assert hosts_of(world) == [old, new]

    tell(plot, [OLD, NEW, LAPTOP], [COMMAND], drains=False)


def test_check_finds_a_job_that_the_old_machine_has_eaten(monkeypatch):
    monkeypatch.setattr(MachinePreferences, "_moves", lambda *_: False)

    async def plot(world, *hosts):
        await world.submit()

    with pytest.raises(AssertionError, match="job 0 ended as"):
        tell(plot, [OLD, NEW], [replace(SWEEP, tasks=4)])


@pytest.fixture
def fails(monkeypatch):
    """Return a list of tests. A task fails at once if one is true for its host and its attempt."""
    tests, task = [], children._Worker._task

    async def failing(worker, function, argument):
        if any(test(here.get(), worker.child.task[2]) for test in tests):
            raise TaskFailedError("exit status 1")
        return await task(worker, function, argument)

    monkeypatch.setattr(children._Worker, "_task", failing)
    monkeypatch.setattr(watch.Watch, "_may_repeat", lambda *_: True)
    return tests


@pytest.mark.parametrize("bad", [0, 1])
def test_retries_leave_a_machine_where_everything_fails(fails, bad):
    async def plot(world, *hosts):
        fails.append(lambda host, attempt: host is hosts[bad])
        world.watch.gate.set()
        await world.submit()
        await finish(world)

    tell(plot, [NEW, NEW], [replace(SWEEP, tasks=6, mean_s=8.0, retries=1)])


def test_retry_does_not_wait_long_for_a_machine_with_other_work(fails):
    async def plot(world, first, second):
        fails.append(lambda host, attempt: host is first and not attempt)
        world.watch.gate.set()
        await world.submit(1)
        await world.reach(lambda: hosts_of(world, 1))
        await world.submit(0)
        await finish(world)
        assert hosts_of(world) == [first, first]

    other = replace(COMMAND, tags=("ssd",), mean_s=10_000.0)
    jobs = [replace(COMMAND, retries=1), other]
    tell(plot, [NEW, replace(NEW, tags=("ssd",))], jobs, drains=False)


def test_hundreds_of_tiny_retries_get_few_lines(fails, told):
    async def plot(world, *hosts):
        fails.append(lambda host, attempt: not attempt)
        world.watch.gate.set()
        await world.submit()
        await finish(world)

    tell(plot, [NEW, NEW], [replace(COMMAND, tasks=200, mean_s=0.01, retries=1)])
    assert [each.why for each in told] == [
        "reported its failure (exit status 1)"
    ] * command_runs.SHORT_LINES_MAX


@pytest.mark.parametrize("script_on", ["here", ""], ids=["on a helper", "on the leader"])
@pytest.mark.parametrize(
    ("event", "why"),
    [("pause", Cause.RESTED), ("leave", Cause.LEFT), ("kill", Cause.LOST)],
)
def test_only_the_command_that_had_begun_is_told(told, event, why, script_on):
    async def plot(world, *hosts):
        await world.submit()
        await world.reach(lambda: sum(task >= 0 for _, task in world.watch.runs) == 2)
        await trio.sleep(10)
        leader = hosts_of(world, task=watch.SCRIPT)[-1]
        host = next(each for each in hosts[:2] if (each is leader) != bool(script_on))
        world.watch.troubled_s[host] = trio.current_time()
        await (host.ask("pause", {}) if event == "pause" else getattr(host, event)())
        await finish(world)
        assert [(each.machine, each.why) for each in told] == [(host.name, why)]
        assert 9 < told[0].lost_s < 25

    job = replace(SWEEP, tasks=6, script_on=script_on)
    tell(plot, [NEW, NEW, LAPTOP], [job], drains=False)


def test_command_that_outlives_its_leader_is_not_told(told):
    async def plot(world, laptop, *hosts):
        await world.submit()
        await world.reach(lambda: hosts_of(world))
        await trio.sleep(8)
        assert hosts_of(world, task=watch.SCRIPT) == [laptop]
        await laptop.kill()
        await trio.sleep(8)
        await finish(world)
        assert (len(hosts_of(world)), told) == (1, [])

    tell(plot, [LAPTOP, NEW, NEW], [replace(COMMAND, script_on="here")], drains=False)


def test_command_that_rests_have_stopped_twice_waits_for_a_steady_machine(monkeypatch, told):
    async def plot(world, desk, server):
        is_steady = property(lambda _: lambda peer: peer == server.identity.id, lambda *_: None)
        monkeypatch.setattr(MachineFacts, "is_steady", is_steady)
        world.watch.gate.set()
        await world.submit(1)
        await world.reach(lambda: hosts_of(world, 1))
        await world.submit(0)
        for _ in range(2):
            await trio.sleep(5)
            await desk.ask("pause", {})
            await trio.sleep(5)
            await desk.ask("resume", {})
        await finish(world)
        assert hosts_of(world) == [desk, desk, server]
        assert [each.why for each in told] == [Cause.RESTED] * 2

    jobs = [replace(COMMAND, mean_s=10.0), replace(COMMAND, tags=("ssd",), mean_s=40.0)]
    tell(plot, [NEW, replace(NEW, tags=("ssd",))], jobs, drains=False)
