"""Tests that a job runs only on machines with at least the release that submitted or led it."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

import grid
from grid.ipc import wire
from grid.peer.members.profile import Profile
from grid.peer.queue.placement import Placer
from grid.peer.rest.neighbours import Neighbours
from grid.peer.takeover import older_replicas
from grid.protocol import messages
from grid.protocol.job import JobId
from grid.protocol.traits import Trait
from grid.replication.replica import Replica
from grid.scheduler.job_run import JobRun
from grid.transport.errors import RemoteError
from grid.worker.processes.environment import python_minor
from grid.worker.stealing import helper
from simulations import programs, world
from simulations.doubles import children
from simulations.doubles.sources import here
from simulations.programs import Function, serial
from simulations.scenario import Job, Scenario
from simulations.scene import SimJob
from tests.simulations import test_takeover
from tests.upgrade.releases import PREVIOUS

pytestmark = pytest.mark.slow


RELEASES = {"t": grid.__version__, "o": PREVIOUS}
"""The letter "t" stands for a machine with this release, and "o" for an older one."""
JOB = Job("uses", 24, 1.0)


class Story(test_takeover.Story):
    """A scenario in which the script starts a slow map and waits for `go`. It then gains the trait
    `OUTPUTS`, of which the log takes note, and runs another map.
    """

    def prepare(self, monkeypatch, releases):
        self.releases = {f"h{number}": letter for number, letter in enumerate(releases)}
        self.go, self.used, self.raising = trio.Event(), trio.Event(), trio.Event()
        self.ran = {}
        self.queues = False
        hello, task, apply = Profile.hello, children._Worker._task, Replica._apply
        place, remove = Placer.place, older_replicas.remove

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
            has_read = f"release-{grid.__version__}" in replica.job_state.needs
            assert not (has_read and self.is_old()), "an old machine has read the raised release"

        async def place_if_wanted(placer, spec, script_on):
            return await place(placer, spec, script_on) if self.queues else spec

        async def remove_silently(*arguments):
            if self.is_old():
                return []
            self.raising.set()
            await remove(*arguments)
            # The simulation compares stderr with that of a serial run.
            return []

        monkeypatch.setitem(programs.PROGRAMS, JOB.program, program)
        monkeypatch.setattr(children._Worker, "_task", run_task)
        monkeypatch.setattr(Replica, "_apply", checked_apply)
        monkeypatch.setattr(Placer, "place", place_if_wanted)
        monkeypatch.setattr(older_replicas, "remove", remove_silently)
        monkeypatch.setattr(
            Profile,
            "hello",
            lambda it: replace(hello(it), version=RELEASES[self.releases[it.name]]),
        )

    def is_old(self):
        """Return True if the running code belongs to an older machine."""
        return self.releases[here.get().name] == "o"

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
        """Make the old machines unable to start the job, until an upgraded one is about to."""
        old = [host for host in self.hosts if host.name in self.having("o")]
        test_takeover.disable(*old)
        await self.until(self.raising.is_set)
        test_takeover.disable(*old, step="")

    def leader(self):
        """Return the name of the machine on which the script runs, or None."""
        runs = ((host, run) for host in self.hosts if host.up for run in host.peer.jobs.runs())
        return next((host.name for host, run in runs if run.script and not run.abandoned), None)

    def upgraded(self):
        return [host for host in self.hosts if host.name in self.having("t")]

    def names(self, peers):
        return {host.name for host in self.hosts if host.identity.id in peers}

    def replica(self, host):
        return host.peer.replicas.get(JobId(bytes.fromhex(self.job.id)))

    def keepers(self):
        return {host.name for host in self.hosts if host.up and self.keeps(host)}

    async def needs(self, host):
        return (await self.ask(host, "show"))["needs"]

    async def submit(self, **options):
        archive, told = self.folder / "job.tar", {}
        world._pack(archive, f'["{JOB.program}", {JOB.tasks}, {JOB.mean_s}]'.encode())
        submission = {
            "name": "job",
            "script": "job.py",
            "argv": [],
            "code": str(archive),
            "python": python_minor(),
        }
        submission |= {"options": {"alone-after": 5.0, **options}}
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
                Scenario("releases", "", peers=len(releases)), seed, make=make
            ).violations
            assert not violations, "\n".join(violations)

    return play


def test_a_new_job_stays_off_the_older_machines(play):
    async def plot(story, laptop, old, other, new):
        told = await story.submit()
        assert told["copies"] == [new.name]
        reasons = (await story.ask(old, "explain"))["reasons"]
        (text,) = [each["text"] for each in reasons if each["code"] == "no-feature"]
        assert text.endswith(f"grid add {old.name} {other.name}")
        assert text in told["notes"]
        replica = story.replica(laptop)
        enlist = messages.encode(messages.Enlist(replica.info.signed, replica.branch))
        with pytest.raises(RemoteError, match="may not run the job"):
            await laptop.peer.mesh.request(old.identity.id, enlist, 1.0)
        steal = messages.encode(messages.Steal(bytes.fromhex(story.job.id), 1, 4))
        for victim in (laptop, new):
            with pytest.raises(RemoteError, match="only a peer that runs the job"):
                await old.peer.mesh.request(victim.identity.id, steal, 1.0)
        await story.use()
        assert story.keepers() == story.having("t")
        await story.ends_well(old)
        assert story.ran["slow"] == story.having("t")
        assert await story.needs(old) == [Trait.OUTPUTS]

    play(plot, "toot")


def test_a_laptop_may_not_be_closed_beside_older_machines(play):
    async def plot(story, laptop, *old):
        told = await story.submit()
        assert (told["can_close"], told["copies"]) == (False, [])
        await story.use()
        await story.ends_well(laptop)

    play(plot, "too")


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
        await story.until(lambda: not replica.is_of_earlier_release)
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


def test_a_helper_passes_no_tasks_of_a_job_with_a_raised_release_to_an_old_machine(play):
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
"""The delays in seconds between the start of raising the job's release and the leader's death.
The job's Raft group changes one member every quarter of a second.
"""


@pytest.mark.parametrize("after_s", MOMENTS)
def test_the_leader_dies_while_it_raises_the_release(play, after_s):
    async def plot(story, *hosts):
        await story.begin_old_job()
        await story.lead_on_new_machine()
        (leader,) = [host for host in story.upgraded() if host.peer.jobs.runs()]
        await trio.sleep(after_s)
        await leader.kill()
        story.go.set()
        await story.finishes(next(host for host in story.upgraded() if host.up), within_s=240)

    play(plot, "otoot", seed=MOMENTS.index(after_s))


def test_a_leader_that_cannot_run_an_old_job_hands_it_back_to_an_old_machine(play):
    async def plot(story, laptop, new, old):
        test_takeover.disable(new)
        await story.submit()
        await story.until(lambda: old.identity.id in story.replica(old).job_state.tallies)
        story.replica(laptop).resign([new.identity.id])
        await story.until(lambda: story.replica(new).term >= 3)
        story.go.set()
        assert await story.finishes(old) in (laptop.name, old.name)
        assert not story.raising.is_set()

    play(plot, "oto")


def test_a_newer_machine_keeps_a_job_but_runs_no_task_whose_result_would_be_misread(
    play, monkeypatch
):
    monkeypatch.setattr(helper, "can_help_older_leader", lambda spec: False)
    # The simulation compares stderr with that of a serial run.
    reasons = []
    monkeypatch.setattr(JobRun, "report_blocked", lambda _, peer, why: reasons.append(why))

    async def plot(story, laptop, new, old):
        await story.submit()
        await story.use()
        assert story.keepers() == set(story.releases)
        await story.finishes(laptop)
        assert story.ran["slow"] == story.having("o")
        (reason,) = reasons
        assert reason.endswith(f"grid add {laptop.name}")

    play(plot, "oto")


@pytest.mark.parametrize("is_workstation", [False, True])
def test_an_upgraded_machine_that_is_elected_hands_the_job_back(play, monkeypatch, is_workstation):
    if is_workstation:
        monkeypatch.setattr(Neighbours, "reluctance", lambda _, peer, spec: int(peer in reluctant))
    reluctant = []

    async def plot(story, laptop, old):
        reluctant.append(old.identity.id)
        await story.submit()
        await story.upgrade(laptop)
        await story.until(lambda: story.leader() == old.name)
        replica = story.replica(old)
        await story.until(lambda: len(replica.voters) == 2 and replica.has_lease())
        await trio.sleep(2)
        term = replica.term
        replica.resign([laptop.identity.id])
        await trio.sleep(30)
        assert (story.leader(), replica.term) == (old.name, term + 2)
        await story.use()
        assert await story.finishes(old) == old.name
        assert not story.raising.is_set()

    play(plot, "oo")


def test_the_queue_of_an_older_leader_passes_over_a_newer_machine(play):
    async def plot(story, laptop, *new):
        story.queues = True
        await story.submit()
        await story.use()
        assert await story.finishes(laptop) == laptop.name
        assert not story.raising.is_set()

    play(plot, "ott")


@pytest.mark.parametrize("seed", range(3))
def test_a_job_stays_on_the_older_machines_until_the_last_is_upgraded(play, seed):
    async def plot(story, *hosts):
        await story.submit()
        for host in hosts:
            assert story.leader() not in story.having("t")
            assert not story.raising.is_set()
            await story.upgrade(host)
            await trio.sleep(30)
            assert story.leader() is not None
        await story.use()
        await story.ends_well(hosts[0])

    play(plot, "ooo", seed)
