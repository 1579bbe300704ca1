"""Tests that a job stays off the machines below the minimum version, and those that lack what it
needs.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec
import pytest
import trio

from grid.ipc import wire
from grid.ipc.control_client import ControlError
from grid.peer.jobs.submission import Submissions
from grid.peer.members.profile import Profile
from grid.peer.queue.placement import Placer
from grid.peer.takeover import minimum_version
from grid.protocol import features, messages
from grid.protocol.job import JobId
from grid.protocol.traits import Trait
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

pytestmark = pytest.mark.slow


FEATURE = "teleport"
RELEASES = {
    "N": (*features.SUPPORTED, FEATURE),
    "t": features.SUPPORTED,
    "o": tuple(name for name in features.SUPPORTED if name != features.MINIMUM_VERSION),
    "f": (),
}
"""The features of each simulated release. "N" is the next release, which has a new feature, and "t"
is this one. "o" is the last release below the minimum version, and "f" is one without any features.
"""
JOB = Job("uses", 24, 1.0)


class Story(test_takeover.Story):
    """A scenario in which the script starts a slow map and waits for `go`. It then uses the feature
    `OUTPUTS`, of which the log takes note, and runs another map.
    """

    def prepare(self, monkeypatch, releases):
        self.releases = {f"h{number}": letter for number, letter in enumerate(releases)}
        self.go, self.used, self.raising = trio.Event(), trio.Event(), trio.Event()
        self.ran = {}
        hello, task, apply = Profile.hello, children._Worker._task, Replica._apply
        make, place, enforce = Submissions._make, Placer.place, minimum_version.enforce

        async def values(script, name, mean_s, count):
            return [value async for value in script.map(Function(name, mean_s), range(count))]

        async def uses(script):
            async def slowly():
                script.leave("slow", str(await values(script, "slow", 3.0, script.tasks)).encode())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(slowly)
                await self.go.wait()
                if not self.is_old():
                    await script.session.ask(lambda number: wire.Need(number, Trait.OUTPUTS))
                self.used.set()
                script.say(str(await values(script, "new", script.mean_s, script.tasks)))

        async def serially(script):
            script.leave("slow", str(await values(script, "slow", 3.0, script.tasks)).encode())
            script.say(str(await values(script, "new", script.mean_s, script.tasks)))

        async def program(script):
            await (serially if isinstance(script, programs.Serial) else uses)(script)

        async def run_task(worker, function, argument):
            self.ran.setdefault(function.name, set()).add(here.get().name)
            return await task(worker, function, argument)

        async def checked_apply(replica, entries):
            await apply(replica, entries)
            assert not (replica.has_minimum_version and self.is_old()), (
                "an old machine has read the minimum version"
            )

        async def make_spec(*arguments):
            spec, blobs = await make(*arguments)
            return msgspec.structs.replace(spec, needs=()) if self.is_old() else spec, blobs

        async def place_unless_old(placer, spec, script_on):
            return spec if self.is_old() else await place(placer, spec, script_on)

        async def enforce_unless_old(*arguments):
            if self.is_old():
                return []
            self.raising.set()
            await enforce(*arguments)
            # The simulation compares stderr with that of a serial run.
            return []

        monkeypatch.setitem(programs.PROGRAMS, JOB.program, program)
        monkeypatch.setattr(children._Worker, "_task", run_task)
        monkeypatch.setattr(Replica, "_apply", checked_apply)
        monkeypatch.setattr(Submissions, "_make", make_spec)
        monkeypatch.setattr(Placer, "place", place_unless_old)
        monkeypatch.setattr(minimum_version, "enforce", enforce_unless_old)
        monkeypatch.setattr(
            Profile,
            "hello",
            lambda it: replace(hello(it), features=RELEASES[self.releases[it.name]]),
        )

    def is_old(self):
        """Return True if the running code belongs to a machine below the minimum version."""
        return self.releases[here.get().name] in "of"

    def having(self, letters):
        return {name for name, letter in self.releases.items() if letter in letters}

    async def upgrade(self, host):
        await host.stop()
        self.releases[host.name] = "t"
        host.start(self.nursery)

    async def begin_old_job(self, **options):
        """Submit a job on an old machine, and end that machine once the others keep the job."""
        await self.submit(**options)
        await trio.sleep(1)
        assert self.keepers() == set(self.releases)
        await self.hosts[0].kill()

    async def lead_on_new_machine(self):
        """Restart each old leader until an upgraded machine is about to run the job."""
        while not self.raising.is_set():
            await trio.sleep(0.02)
            for host in self.hosts:
                if host.up and host.name in self.having("of") and host.peer.jobs.runs():
                    self.replica(host).resign([each.identity.id for each in self.upgraded()])

    def upgraded(self):
        return [host for host in self.hosts if host.name in self.having("t")]

    def names(self, peers):
        return {host.name for host in self.hosts if host.identity.id in peers}

    def replica(self, host):
        return host.peer.replicas.get(JobId(bytes.fromhex(self.job.id)))

    def keepers(self):
        return {host.name for host in self.hosts if host.up and self.keeps(host)}

    async def needs(self, host):
        """Return the job's features as a host shows them, except that of the tests' own Python."""
        shown = (await self.ask(host, "show"))["needs"]
        return [name for name in shown if name != features.PYTHON_315]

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

    async def ends_well(self, host, letters="t"):
        assert await self.finishes(host) in self.having(letters)
        assert self.ran["new"] <= self.having(letters)


@pytest.fixture
def play(monkeypatch):
    def play(plot, releases, seed=1):
        with monkeypatch.context() as patch:
            story = Story.__new__(Story)
            story.prepare(patch, releases)

            def make(*arguments):
                story.__init__(*arguments)
                story.plot = plot
                return story

            violations = world.run(
                Scenario("floor", "", peers=len(releases)), seed, make=make
            ).violations
            assert not violations, "\n".join(violations)

    return play


def test_a_new_job_stays_off_the_machines_below_the_minimum_version(play):
    async def plot(story, laptop, old, first, new):
        told = await story.submit()
        assert told["copies"] == [new.name]
        assert any(note.endswith(f"grid add {old.name} {first.name}") for note in told["notes"])
        updates = (await story.ask(laptop, "explain"))["updates"]
        assert {each["name"] for each in updates if each["below_floor"]} == story.having("of")
        steal = messages.encode(messages.Steal(bytes.fromhex(story.job.id), 1, 4))
        for victim in (laptop, new):
            with pytest.raises(RemoteError, match="only a peer that runs the job"):
                await old.peer.mesh.request(victim.identity.id, steal, 1.0)
        await story.use()
        assert story.keepers() == story.having("t")
        await story.ends_well(old)
        assert story.ran["slow"] == story.having("t")
        assert await story.needs(old) == [Trait.OUTPUTS]

    play(plot, "toft")


def test_a_laptop_may_not_be_closed_beside_machines_below_the_minimum_version(play):
    async def plot(story, laptop, *old):
        told = await story.submit()
        assert (told["can_close"], told["copies"]) == (False, [])
        await story.use()
        await story.ends_well(laptop)

    play(plot, "too")


def test_a_need_in_the_spec_keeps_other_machines_out_from_the_start(play):
    async def plot(story, laptop, this, new):
        told = await story.submit([FEATURE])
        assert told["copies"] == [new.name]
        assert await story.needs(this) == [FEATURE]
        reasons = (await story.ask(this, "explain"))["reasons"]
        (text,) = [each["text"] for each in reasons if each["code"] == "no-feature"]
        assert all(word in text for word in (this.name, FEATURE, "update"))
        assert new.name not in text
        assert text in told["notes"]
        replica = story.replica(laptop)
        enlist = messages.Enlist(replica.info.signed, replica.branch)
        with pytest.raises(RemoteError, match=r"may not run the job"):
            await laptop.peer.mesh.request(this.identity.id, messages.encode(enlist), 1.0)
        await story.use()
        assert story.keepers() == story.having("N")
        await story.ends_well(this, "N")

    play(plot, "NtN")


def test_an_old_machines_job_runs_with_newer_helpers(play):
    async def plot(story, laptop, new, old):
        await story.submit()
        await story.use()
        assert story.keepers() == set(story.releases)
        assert await story.finishes(laptop) == laptop.name
        assert story.ran["slow"] == set(story.releases)

    play(plot, "oto")


@pytest.mark.parametrize("strict", [False, True])
def test_an_upgraded_leader_takes_the_old_machines_out_until_they_are_upgraded(play, strict):
    async def plot(story, laptop, new, old):
        await story.begin_old_job(strict=strict)
        await story.lead_on_new_machine()
        replica = story.replica(new)
        await story.until(lambda: replica.has_minimum_version)
        assert story.names(replica.members) == {new.name}
        await story.until(lambda: story.keepers() == {new.name})
        await story.use()
        await story.until(lambda: "new" in story.ran)
        await trio.sleep(5)
        assert story.ran["new"] == {new.name}
        await story.upgrade(old)
        await story.until(lambda: len(replica.voters) == 2)
        await story.ends_well(old)

    play(plot, "oto")


def test_a_helper_passes_no_tasks_of_a_job_with_a_raised_floor_to_an_old_machine(play):
    async def plot(story, laptop, one, old, two):
        await story.begin_old_job()
        await story.lead_on_new_machine()
        await story.use()
        await story.until(lambda: "new" in story.ran)

        steal = messages.encode(messages.Steal(bytes.fromhex(story.job.id), 1, 4))
        for victim in (one, two):
            with pytest.raises(RemoteError, match="only a peer that runs the job"):
                await old.peer.mesh.request(victim.identity.id, steal, 1.0)
        await story.ends_well(old)

    play(plot, "otot")


MOMENTS = [0.0, 0.1, 0.3, 0.6, 0.9, 1.2, 1.5, 1.8, 3.0]
"""The delays in seconds between the start of raising the minimum version and the leader's death.
The job's Raft group changes one member every quarter of a second.
"""


@pytest.mark.parametrize("after_s", MOMENTS)
def test_the_leader_dies_while_it_raises_the_minimum_version(play, after_s):
    async def plot(story, *hosts):
        await story.begin_old_job()
        await story.lead_on_new_machine()
        (leader,) = [host for host in story.upgraded() if host.peer.jobs.runs()]
        await trio.sleep(after_s)
        await leader.kill()
        story.go.set()
        await story.finishes(next(host for host in story.upgraded() if host.up), within_s=240)

    play(plot, "otoot", seed=MOMENTS.index(after_s))


@pytest.mark.parametrize("release", "of")
def test_a_leader_that_cannot_run_an_old_job_hands_it_back_to_an_old_machine(play, release):
    async def plot(story, laptop, new, old):
        test_takeover.disable(new)
        await story.submit()
        await story.until(lambda: old.identity.id in story.replica(old).job_state.tallies)
        story.replica(laptop).resign([new.identity.id])
        await story.until(lambda: story.replica(new).term >= 3)
        story.go.set()
        assert await story.finishes(old) in (laptop.name, old.name)
        assert not story.raising.is_set()

    play(plot, f"{release}t{release}")


def test_a_peer_accepts_no_job_that_needs_what_it_lacks(play):
    async def plot(story, laptop):
        with pytest.raises(ControlError, match=f"needs the feature '{FEATURE}'"):
            await story.submit([FEATURE])
        with pytest.raises(ControlError, match="malformed"):
            await story.submit([7])

    play(plot, "t")
