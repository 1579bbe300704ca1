"""A task resumes from its own newest checkpoint, whatever happens to its machine and its leader."""

from __future__ import annotations

import pytest
import trio

from grid.protocol.job import JobId
from grid.scheduler import task_checkpoints as checkpoints
from grid.scheduler.verify.gate import _VerifyingGate
from simulations import programs, world
from simulations.doubles import long_tasks
from simulations.doubles.session import TaskFailedError
from simulations.doubles.sources import here
from simulations.programs import Function
from simulations.scenario import Job, Scenario
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


STEPS = 30


class Story(test_takeover.Story):
    """A job of `tasks` long tasks. Their steps take a second, unless `pace` says otherwise."""

    def prepare(self, monkeypatch, tasks):
        self.steps, self.pace = [], lambda step: 1.0

        async def work(session, step, seconds):
            self.steps.append(step)
            await session.child.work(self.pace(step))

        monkeypatch.setattr(long_tasks, "work", work)
        monkeypatch.setattr(long_tasks, "STEPS", STEPS)
        monkeypatch.setattr(test_takeover, "JOB", Job("long", tasks, 1.0))

    def last(self, host):
        return next((step for step in reversed(self.steps) if step.host == host.name), None)

    async def reach(self, host, number):
        """Wait until a task on the host begins this step or a later one, and return the step."""
        assert await self.until(lambda: self.last(host) and self.last(host).number >= number, 90)
        return self.last(host)

    def starts(self, index):
        return [step for step in self.steps if step.task == index and step.number == step.first]

    def saved(self, host):
        """Return the checkpoints in the host's copy of the log."""
        notes = host.peer.replicas.get(JobId(bytes.fromhex(self.job.id))).job_state.notes
        return [
            checkpoints.codec.decode(note, checkpoints.Saved)
            for name, note in notes.items()
            if name.startswith(checkpoints.NOTE) and note
        ]


@pytest.fixture
def play(monkeypatch):
    def play(plot, tasks=3, violations=False):
        def make(*arguments):
            story = Story(*arguments)
            story.plot = plot
            story.prepare(monkeypatch, tasks)
            return story

        found = world.run(Scenario("long", "", peers=3, slots=1), 1, make=make).violations
        assert violations or not found, "\n".join(reversed(found))
        return found

    return play


@pytest.mark.parametrize("victim", [0, 1], ids=["the leader", "a helper"])
def test_task_of_a_killed_machine_loses_at_most_one_step(play, monkeypatch, victim):
    async def plot(story, *hosts):
        monkeypatch.setattr(long_tasks, "STEPS", 12)
        await story.detach()
        lost = await story.reach(hosts[victim], 8)
        await trio.sleep(0.7)
        await hosts[victim].kill()
        await story.finishes(hosts[2], 200)
        assert [(step.attempt, step.first) for step in story.starts(lost.task)[:2]] == [
            (0, 0),
            (1, lost.number),
        ]

    play(plot)


def test_task_keeps_running_and_saving_when_only_the_leader_dies(play):
    async def plot(story, first, *others):
        await story.detach()
        await story.reach(first, 5)
        running = {host.name: story.last(host).task for host in others}
        await first.kill()
        await trio.sleep(20)
        leader = (await story.ask(others[0], "show"))["leader"]
        (helper,) = (host for host in others if host.identity.id.hex() != leader)
        index = running[helper.name]
        assert len(story.starts(index)) == 1
        (saved,) = (each for each in story.saved(helper) if each.key.task == index)
        assert saved.count >= story.last(helper).number - 1 > 15
        await story.finishes(helper, 200)

    play(plot)


def test_tasks_resume_after_a_power_cut(play):
    async def plot(story, *hosts):
        await story.detach()
        for host in hosts:
            await story.reach(host, 8)
        for host in hosts:
            host.crash(power=True)
        for host in hosts:
            await host.buried()
            host.start(story.nursery)
        await trio.sleep(5)
        await story.finishes(hosts[0], 200)
        for index in range(3):
            again = story.starts(index)[1]
            assert again.first >= 7
            assert again.attempt == 1

    play(plot)


def test_task_of_a_machine_that_leaves_resumes_elsewhere(play):
    async def plot(story, first, second, third):
        await story.detach()
        lost = await story.reach(second, 8)
        await second.leave()
        last = story.last(second)
        await story.finishes(first, 200)
        again = story.starts(lost.task)[1]
        assert again.attempt == 1
        assert again.first >= last.number - 1

    play(plot)


async def plain(session, setup, function, argument):
    """Run a task of one step, without checkpoints."""
    _, index, attempt = session.child.task
    await long_tasks.work(session, long_tasks.Step(here.get().name, index, attempt, 0, 0), 0)


@pytest.mark.parametrize("victim", [0, 1], ids=["the leader", "a helper"])
def test_only_tasks_that_had_begun_count_a_lost_run(play, monkeypatch, victim):
    async def plot(story, *hosts):
        story.pace = lambda step: 2.0
        await story.detach()
        first = await story.reach(hosts[victim], 0)
        assert await story.until(lambda: story.last(hosts[victim]) is not first, 90)
        lost = story.last(hosts[victim])
        await trio.sleep(0.05)
        await hosts[victim].kill()
        await story.finishes(hosts[2])
        assert [step.attempt for step in story.starts(lost.task)][:2] == [0, 1]
        assert {story.starts(task)[0].attempt for task in range(15)} == {0}

    monkeypatch.setattr(long_tasks, "run", plain)
    play(plot, tasks=15)


def test_run_that_outlives_its_leader_counts_once(play, monkeypatch):
    async def fails_late(session, setup, function, argument):
        await plain(session, setup, function, argument)
        if not session.child.task[2]:
            raise TaskFailedError("once")

    async def plot(story, first, *others):
        story.pace = lambda step: 1.0 if step.attempt else 15.0
        await story.detach(retries=1)
        for host in others:
            await story.reach(host, 0)
        await trio.sleep(1)
        await first.kill()
        await story.finishes(others[0])
        assert {story.starts(task)[-1].attempt for task in range(3)} == {1}

    monkeypatch.setattr(long_tasks, "run", fails_late)
    play(plot)


def test_twin_reads_the_checkpoint_but_writes_only_once_the_first_run_is_lost(play):
    async def plot(story, first, slow, third):
        story.pace = lambda step: 5.0 if step.host == slow.name else 0.1 if not step.first else 1.0
        await story.detach()
        index = (await story.reach(slow, 1)).task
        assert await story.until(lambda: len(story.starts(index)) > 1, 60)
        twin = story.starts(index)[1]
        assert twin.first >= 1
        await trio.sleep(10)
        (saved,) = story.saved(first)
        assert saved.peer == slow.identity.id
        assert saved.count < max(step.number for step in story.steps if step.task == index)
        await slow.kill()
        await trio.sleep(8)
        (later,) = story.saved(first)
        assert later.peer != slow.identity.id
        assert later.count > saved.count + 10
        await story.finishes(first)

    play(plot)


def test_tight_loop_keeps_one_checkpoint_and_logs_few(play, monkeypatch):
    async def plot(story, *hosts):
        monkeypatch.setattr(long_tasks, "STEPS", 3000)
        story.pace = lambda step: 0.005
        await story.detach()
        await story.reach(hosts[0], 100)
        stores = [host.peer.services.store for host in hosts]
        before, seen = [len(store._entries) for store in stores], set()
        while story.last(hosts[0]).number < 2900:
            await trio.sleep(0.05)
            seen |= {each.blob for each in story.saved(hosts[0])}
            assert all(len(s._entries) <= n + 2 for s, n in zip(stores, before, strict=True))
        assert 20 < len(seen) < 15 / 0.25
        await story.finishes(hosts[0])

    play(plot, tasks=1)


def test_retry_after_an_exception_begins_at_the_very_last_checkpoint(play, monkeypatch):
    async def plot(story, *hosts):
        def pace(step):
            if step.number == 7 and not step.attempt:
                raise TaskFailedError("once")
            return 0.5 if step.number < 4 else 0.0

        story.pace = pace
        await story.detach(retries=1)
        await story.finishes(hosts[0])
        assert {step.host for step in story.steps} == {host.name for host in hosts}
        assert {step.first for step in story.steps if step.attempt} == {7}

    play(plot)


def test_replayed_call_with_another_argument_starts_from_nothing(play, monkeypatch):
    async def plot(story, first, second, third):
        async def fickle(script):
            argument = 0 if isinstance(script, programs.Serial) or first.up else 1
            async for _ in script.map(Function("long", 1.0), [argument]):
                script.say("done")

        monkeypatch.setitem(programs.PROGRAMS, "long", fickle)
        await story.detach()
        await story.reach(first, 8)
        await first.kill()
        await story.finishes(second)
        assert [step.first for step in story.starts(0)] == [0, 0]

    play(plot, tasks=1)


@pytest.mark.parametrize("is_planted", [False, True])
def test_checker_never_resumes_from_another_owner(play, monkeypatch, is_planted):
    async def plot(story, *hosts):
        story.pace = lambda step: 0.1
        monkeypatch.setattr(test_takeover, "JOB", Job("long", 3, 1.0, verify="quorum:2"))
        await story.detach(verify="quorum:2")
        await story.finishes(hosts[0])
        assert is_planted or len([step for step in story.steps if step.number == 0]) > 3

    if is_planted:
        monkeypatch.setattr(_VerifyingGate, "owner_of", lambda self, peer: b"")
    found = play(plot, violations=is_planted)
    assert is_planted == any("checks a task from the state of" in each for each in found)
