"""A job runs on every machine that has the features it needs, and only there."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from grid.ipc import wire
from grid.ipc.control_client import ControlError
from grid.peer.members.profile import Profile
from grid.peer.router import MessageRouter
from grid.protocol import features, messages
from grid.protocol.job import JobId
from grid.replication.replica import Replica
from grid.transport.errors import RemoteError
from grid.worker.processes.environment import python_minor
from simulations import programs, world
from simulations.doubles import children
from simulations.doubles.sources import here
from simulations.programs import Function, serial
from simulations.scenario import Job, Scenario
from simulations.scene import SimJob
from tests.simulations import test_takeover

FEATURE = "teleport"
RELEASES = {"N": (*features.SUPPORTED, FEATURE), "t": features.SUPPORTED, "o": ()}
"""The features of each simulated release. "N" is the next release, which has the new feature. "t"
is this release, and "o" is an old release without any features.
"""
JOB = Job("uses", 24, 1.0)
ALONE = (
    b"grid: the job needs the feature 'teleport', and no other machine with it could take a copy of the job: "
    b"keep the machine that runs the job awake, and see: grid explain\n"
)
long = pytest.mark.long


class Story(test_takeover.Story):
    """A scenario in which the script starts a slow map and waits for `go`. The script then declares
    that it needs the new feature, and uses the feature in another map.
    """

    def prepare(self, monkeypatch, releases, in_task):
        self.releases = {f"h{number}": letter for number, letter in enumerate(releases)}
        self.go, self.asked, self.used = trio.Event(), trio.Event(), trio.Event()
        self.ran = {}
        hello, task, apply = Profile.hello, children._Worker._task, Replica._apply
        on_message = MessageRouter.on_message

        async def need(session):
            self.asked.set()
            await session.ask(lambda number: wire.Need(number, FEATURE))
            self.used.set()

        async def values(script, name, mean_s, count):
            return [value async for value in script.map(Function(name, mean_s), range(count))]

        async def uses(script):
            async def slowly():
                script.leave("slow", str(await values(script, "slow", 3.0, script.tasks)).encode())

            async def then():
                if in_task:
                    script.say(str(await values(script, "asks", 2.0, 12)))
                script.say(str(await values(script, "new", script.mean_s, script.tasks)))

            if isinstance(script, programs.Serial):
                await slowly()
                await then()
                return
            async with trio.open_nursery() as nursery:
                nursery.start_soon(slowly)
                await self.go.wait()
                if not in_task:
                    await need(script.session)
                await then()

        async def run_task(worker, function, argument):
            self.ran.setdefault(function.name, set()).add(here.get().name)
            # The request has to be relayed.
            if function.name == "asks" and here.get().name != "h0":
                await need(worker.session)
            return await task(worker, function, argument)

        async def checked_apply(replica, entries):
            await apply(replica, entries)
            if replica.leads() and replica.job_state.needs and not self.downgraded:
                assert self.names(replica.members) <= self.capable

        async def checked_message(router, peer, data):
            assert self.releases[here.get().name] != "o" or not isinstance(
                messages.decode(data), messages.Needs
            )
            await on_message(router, peer, data)

        self.downgraded = False
        monkeypatch.setitem(programs.PROGRAMS, JOB.program, uses)
        monkeypatch.setattr(children._Worker, "_task", run_task)
        monkeypatch.setattr(Replica, "_apply", checked_apply)
        monkeypatch.setattr(MessageRouter, "on_message", checked_message)
        monkeypatch.setattr(
            Profile,
            "hello",
            lambda it: replace(hello(it), features=RELEASES[self.releases[it.name]]),
        )

    @property
    def capable(self):
        return {name for name, letter in self.releases.items() if letter == "N"}

    def names(self, peers):
        return {host.name for host in self.hosts if host.identity.id in peers}

    def replica(self, host):
        return host.peer.replicas.get(JobId(bytes.fromhex(self.job.id)))

    def keepers(self):
        return {host.name for host in self.hosts if host.up and self.keeps(host)}

    async def submit(self, needs=(), **options):
        archive, told = self.folder / "job.tar", {}
        world._pack(archive, f'["{JOB.program}", {JOB.tasks}, {JOB.mean_s}]'.encode())
        submission = {
            "name": "job",
            "script": "job.py",
            "argv": [],
            "code": str(archive),
            "python": python_minor(),
        }
        submission |= {"needs": needs, "options": {"alone-after": 5.0, **options}}
        await self.hosts[0].ask(
            "submit",
            {"submission": submission, "detach": True},
            lambda _, data, body: told.update(data),
        )
        self.job = SimJob(
            0, JOB, serial(JOB.program, JOB.tasks, JOB.mean_s), self.hosts[0], told["job"]
        )
        self.jobs.append(self.job)
        self.checks.accepted(self.job)
        return told

    async def until(self, holds, within_s=60):
        with trio.fail_after(within_s):
            while not holds():  # noqa: ASYNC110  # the time is virtual
                await trio.sleep(0.02)

    async def use(self):
        self.go.set()
        await self.until(self.used.is_set)

    async def ends_well(self, host):
        assert await self.finishes(host) in self.capable
        assert self.ran["new"] <= self.capable
        assert (await self.ask(host, "show"))["needs"] == [FEATURE]


@pytest.fixture
def play(monkeypatch):
    def play(plot, releases, seed=1, in_task=False):
        with monkeypatch.context() as patch:
            story = Story.__new__(Story)
            story.prepare(patch, releases, in_task)

            def make(*arguments):
                story.__init__(*arguments)
                story.plot = plot
                return story

            violations = world.run(
                Scenario("needs", "", peers=len(releases)), seed, make=make
            ).violations
            assert not violations, "\n".join(violations)

    return play


def test_a_need_in_the_spec_keeps_other_machines_out_from_the_start(play):
    async def plot(story, laptop, old, this, new):
        told = await story.submit([FEATURE])
        assert told["copies"] == [new.name]
        assert (await story.ask(old, "show"))["needs"] == [FEATURE]
        (text,) = [
            each["text"]
            for each in (await story.ask(old, "explain"))["reasons"]
            if each["code"] == "no-feature"
        ]
        assert all(word in text for word in (old.name, this.name, FEATURE, "update"))
        assert new.name not in text
        assert text in told["notes"]
        replica = story.replica(laptop)
        enlist = messages.Enlist(replica.info.signed, replica.branch)
        with pytest.raises(RemoteError, match=r"may not run the job"):
            await laptop.peer.mesh.request(this.identity.id, messages.encode(enlist), 1.0)
        await story.use()
        assert story.keepers() == story.capable
        await story.ends_well(old)
        assert story.ran["slow"] | story.ran["new"] == story.capable

    play(plot, "NotN")


def test_first_use_replaces_replicas_and_takes_tasks_back(play):
    async def plot(story, laptop, old, this, *new):
        await story.submit(replicas=3)
        await trio.sleep(1)
        assert story.keepers() == {laptop.name, old.name, this.name}
        assert {old.name, this.name} <= story.ran["slow"]
        assert (await story.ask(laptop, "show"))["needs"] == []
        await story.use()
        assert story.names(story.replica(laptop).voters) == story.capable
        await trio.sleep(0.5)
        assert story.keepers() == story.capable
        assert not this.peer.helper.jobs
        assert not any(helped.remote.runner.queue for helped in old.peer.helper.jobs.values())
        await story.ends_well(laptop)
        assert story.ran["new"] == story.capable

    play(plot, "NotNN")


@long
def test_a_helper_passes_no_tasks_to_a_machine_without_the_feature(play):
    async def plot(story, laptop, old, new, late):
        await late.kill()
        await story.submit(replicas=1)
        await story.use()
        late.start(story.nursery)  # It has no replica and was not told when the need arose.
        await story.until(
            lambda: late.name in story.ran.get("slow", set()) | story.ran.get("new", set())
        )
        steal = messages.encode(messages.Steal(bytes.fromhex(story.job.id), 1, 4))
        for victim in (laptop, new, late):
            with pytest.raises(RemoteError, match="only a peer that runs the job"):
                await old.peer.mesh.request(victim.identity.id, steal, 1.0)
        await story.ends_well(laptop)

    play(plot, "NoNN")


@long
@pytest.mark.parametrize("strict", [False, True])
def test_without_replacements_replicas_are_dropped_and_an_updated_one_returns(play, strict):
    async def plot(story, laptop, old, dead):
        await story.submit(strict=strict)
        await dead.kill()
        story.job.expected = replace(story.job.expected, stderr=ALONE)
        await story.use()
        replica = story.replica(laptop)
        assert (replica.term, story.names(replica.members)) == (1, {laptop.name})
        await story.until(lambda: f"alone:{FEATURE}" in replica.job_state.told)
        await old.stop()
        story.releases[old.name] = "N"
        old.start(story.nursery)
        await story.until(lambda: len(replica.voters) == 2)
        await story.ends_well(old)

    play(plot, "Noo")


MOMENTS = [-1.0, 0.0, 0.1, 0.3, 0.6, 0.9, 1.2, 1.5, 1.8, 3.0]
"""The delays in seconds between the script's request for the feature and a machine's death. The
job's Raft group changes one member every quarter of a second.
"""


@pytest.mark.parametrize(
    "after_s",
    [pytest.param(s, marks=long if s in (-1.0, 0.9, 3.0) else pytest.mark.full) for s in MOMENTS],
)
def test_the_leader_dies_before_during_or_after_the_need(play, after_s):
    async def plot(story, laptop, *others):
        await story.submit(replicas=3)
        await trio.sleep(1)
        if after_s >= 0:
            story.go.set()
            await story.until(story.asked.is_set)
            await trio.sleep(after_s)
        assert story.used.is_set() or after_s < 3.0
        assert not story.used.is_set() or after_s > 1.0
        await laptop.kill()
        story.go.set()
        await story.ends_well(others[-1])

    play(plot, "NttNN", seed=MOMENTS.index(after_s))


@long
def test_a_branch_knows_the_need_and_enlists_only_machines_with_the_feature(play):
    async def plot(story, laptop, one, two, old, spare):
        await story.submit(replicas=3)
        await story.use()
        await trio.sleep(0.5)
        await laptop.kill()
        await one.kill()
        await story.until(lambda: story.replica(two).branch.name and story.replica(two).leads())
        assert story.replica(two).job_state.needs == (FEATURE,)
        assert story.keepers() == {two.name, spare.name}
        await story.ends_well(two)

    play(plot, "NNNoN")


@long
def test_a_task_may_be_the_first_to_use_a_feature(play):
    async def plot(story, laptop, *others):
        await story.submit()
        await story.use()
        await story.ends_well(laptop)

    play(plot, "NtN", in_task=True)


@long
def test_a_job_waits_for_a_machine_with_the_feature_if_its_leader_lacks_it(play):
    async def plot(story, laptop, other):
        await story.submit()
        story.go.set()
        await trio.sleep(20)
        assert not story.used.is_set()
        reasons = (await story.ask(laptop, "explain"))["reasons"]
        assert [each["code"] for each in reasons] == ["no-leader", "no-feature"]
        await other.stop()
        story.releases[other.name] = "N"
        other.start(story.nursery)
        story.job.expected = replace(story.job.expected, stderr=ALONE)
        await story.ends_well(laptop)

    play(plot, "tt")


@long
def test_a_replica_that_has_lost_the_feature_stops_at_the_need(play):
    async def plot(story, laptop, one, two):
        await story.submit()
        await story.use()
        await story.until(lambda: story.replica(one).job_state.needs)
        await one.kill()
        story.releases[one.name], story.downgraded = "t", True
        story.ran.pop("new", None)  # It had the feature until now.
        one.start(story.nursery)
        await story.until(
            lambda: (
                story.names(story.replica(laptop).members) == story.capable
                and one.name not in story.keepers()
            )
        )
        await story.ends_well(laptop)

    play(plot, "NNN")


def test_a_peer_accepts_no_job_that_needs_what_it_lacks(play):
    async def plot(story, laptop):
        with pytest.raises(ControlError, match=f"needs the feature '{FEATURE}'"):
            await story.submit([FEATURE])
        with pytest.raises(ControlError, match="malformed"):
            await story.submit([7])

    play(plot, "t")
