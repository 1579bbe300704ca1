"""Tests that a machine which can't start a job hands the job to another machine, or waits.

The job may fail for this reason only if it has never started anywhere.
"""

from __future__ import annotations

import random
from contextlib import suppress
from functools import partial

import pytest
import trio

from grid.ipc.control_client import ControlError
from grid.peer.takeover import standby
from grid.peer.takeover.readiness import Readiness
from grid.protocol.job import JobId
from grid.protocol.messages import Prepare, Prepared, decode, encode
from grid.transport.errors import RemoteError
from grid.worker.processes.environment import python_minor
from simulations import world
from simulations.host import Host, memberships
from simulations.programs import serial
from simulations.scenario import Job, Scenario
from simulations.scene import SimJob

pytestmark = pytest.mark.slow


JOB = Job("sums", 24, 2.0)


class Story(world.World):
    """A world that a test directs step by step. The job is submitted on the first host."""

    async def run(self):
        admit = memberships(random.Random(f"grid {self.seed}"))
        self.hosts = [Host(self, number, admit) for number in range(self.scenario.peers)]
        async with trio.open_nursery() as self.nursery:
            await self._begin()
            await trio.sleep(2)
            await self.plot(self, *self.hosts)
            for host in self.hosts:
                if host.up:
                    await host.stop()
            self.checks.leaks()
            self.nursery.cancel_scope.cancel()

    def submission(self, **options):
        archive = self.folder / "job.tar"
        world._pack(archive, f'["{JOB.program}", {JOB.tasks}, {JOB.mean_s}]'.encode())
        submission = {
            "name": "job",
            "script": "job.py",
            "argv": [],
            "code": str(archive),
            "python": python_minor(),
        }
        return submission | {"env": {"TOKEN": "sealed"}, "options": {"alone-after": 5.0, **options}}

    async def detach(self, script_on=None, **options):
        """Submit the job as `grid submit -d` does. Return what the user is told.

        The script starts on the first host, except in a grid of two, where the other one takes it.
        """
        usual = "" if len(self.hosts) == 2 else "here"
        options.setdefault("script-on", usual if script_on is None else script_on)
        params, told = {"submission": self.submission(**options), "detach": True}, {}
        await self.hosts[0].ask("submit", params, lambda name, data, body: told.update(data))
        self.job = SimJob(
            0, JOB, serial(JOB.program, JOB.tasks, JOB.mean_s), self.hosts[0], told["job"]
        )
        self.jobs.append(self.job)
        self.checks.accepted(self.job)
        return told

    async def ask(self, host, method):
        return await host.ask(method, {"job": self.job.id})

    async def outcome(self, host, within_s=120):
        with trio.fail_after(within_s):
            return await self.ask(host, "wait")

    async def finishes(self, host, within_s=120):
        """Check that the job ends with a serial run's output. Return its last leader's name."""
        with trio.fail_after(within_s):
            await self._follow(self.job, host)
        shown = await self.ask(host, "show")
        assert shown["state"] == "finished"
        return shown["names"][shown["leader"]]

    async def waits(self, host):
        """Return the lines of `grid explain` once the job waits and all machines have been
        tried.
        """
        with trio.fail_after(60):
            while True:
                await trio.sleep(2)
                with suppress(ControlError):
                    reasons = (await self.ask(host, "explain"))["reasons"]
                    if {reason["code"] for reason in reasons} == {"no-leader", "cannot-start"}:
                        return [reason["text"] for reason in reasons]

    def keeps(self, host):
        return host.peer.replicas.get(JobId(bytes.fromhex(self.job.id))) is not None


def play(plot, peers, seed=1):
    def make(*arguments):
        story = Story(*arguments)
        story.plot = plot
        return story

    assert world.run(Scenario("takeover", "", peers=peers), seed, make=make).violations == []


def disable(*hosts, step="workspace"):
    for host in hosts:
        host.fails_at = step


@pytest.mark.parametrize("step", ["workspace", "worker", "driver"])
def test_the_only_replica_that_can_start_the_job_gets_it(step):
    failures = []

    async def plot(able, story, laptop, *others):
        disable(*(host for host in others if host is not others[able]), step=step)
        assert (await story.detach())["can_close"]
        await laptop.kill()
        assert await story.finishes(others[0]) == others[able].name
        failures.extend(host.failures for host in others)

    # The first election may happen to choose the right machine, so two are tried.
    for able in -1, -2:
        play(partial(plot, able), 5)
    assert any(failures)


def test_a_job_waits_quietly_and_goes_on_when_the_laptop_returns():
    async def plot(story, laptop, one, two):
        disable(one, two)
        told = await story.detach()
        assert (told["can_close"], told["copies"]) == (False, [])
        assert told["text"].startswith("leave this machine on")
        assert "can't start the job: no workspace can be had" in told["notes"][0]
        await trio.sleep(5)
        await laptop.kill()
        lines = await story.waits(one)
        assert "no workspace can be had" in lines[1]
        before, failures = await story.ask(one, "show"), one.failures
        assert before["stages"][0]["done"] > 0
        await trio.sleep(60)
        assert (await story.ask(one, "show"))["epoch"] == before["epoch"]
        assert one.failures - failures <= 3
        laptop.start(story.nursery)
        assert await story.finishes(one) == laptop.name

    play(plot, 3)


@pytest.mark.parametrize("step", ["workspace", "worker", "driver"])
@pytest.mark.parametrize("peers", [2, 3])
def test_a_job_goes_on_when_the_cause_has_gone(step, peers):
    async def plot(story, laptop, *others):
        disable(*others, step=step)
        await story.detach()
        await laptop.kill()
        await story.waits(others[0])
        disable(*others, step="")
        await story.finishes(others[0])

    play(plot, peers)


@pytest.mark.parametrize("peers", [5, pytest.param(14, marks=pytest.mark.full)])
def test_a_machine_that_joins_is_taken_into_a_full_group(peers):
    async def plot(story, laptop, *others):
        late = others[-1]
        await late.kill()
        disable(*others[:-1])
        await story.detach(replicas=3)
        await laptop.kill()
        await story.waits(others[0])
        await trio.sleep(10)
        late.start(story.nursery)
        assert await story.finishes(others[0]) == late.name

    play(plot, peers)


def test_a_helper_takes_over_when_no_replica_can():
    async def plot(story, laptop, *others):
        await story.detach(replicas=3)
        await trio.sleep(3)
        *spares, helper = [host for host in others if not story.keeps(host)]
        disable(*(host for host in others if host is not helper))
        await laptop.kill()
        assert await story.finishes(spares[0]) == helper.name

    play(plot, 6)


def test_detaching_makes_a_replica_of_a_machine_that_can_run_the_job():
    async def plot(story, laptop, oldest, youngest):
        disable(oldest)
        told = await story.detach(replicas=2)
        assert told["can_close"]
        assert sorted(told["copies"]) == [oldest.name, youngest.name]

    play(plot, 3)


def test_with_one_replica_no_other_machine_gets_the_script():
    async def plot(story, laptop, other):
        await story.detach(replicas=1)
        await trio.sleep(2)
        await laptop.kill()
        disable(laptop)
        laptop.start(story.nursery)
        await story.waits(laptop)
        await trio.sleep(20)
        assert not story.keeps(other)
        disable(laptop, step="")
        assert await story.finishes(laptop) == laptop.name

    play(plot, 2)


def test_detaching_gives_up_on_a_machine_that_takes_too_long(monkeypatch):
    async def hang(*arguments):
        await trio.sleep_forever()

    monkeypatch.setattr(Readiness, "_start_a_worker", hang)
    monkeypatch.setattr(standby, "STANDBY_S", 5.0)

    async def plot(story, laptop, other):
        told = await story.detach()
        assert not told["can_close"]
        assert told["notes"] == ["the job's Python and packages are being prepared on h1"]

    play(plot, 2)


@pytest.mark.parametrize("end", ["cancelled", "timeout"])
def test_a_waiting_job_can_be_cancelled_and_runs_out_of_time(end):
    async def plot(story, laptop, one, two):
        disable(one, two)
        await story.detach(timeout=40.0)
        await laptop.kill()
        await story.waits(one)
        if end == "cancelled":
            disable(laptop)
            laptop.start(story.nursery)
            await trio.sleep(5)
            await story.ask(laptop, "cancel")
        outcome = await story.outcome(one, 40)
        assert end in (outcome["state"], (outcome["error"] or {}).get("code"))

    play(plot, 3)


@pytest.mark.parametrize("step", ["workspace", "worker", "driver"])
def test_a_job_that_no_machine_can_start_fails(step):
    async def plot(story, *hosts):
        disable(*hosts, step=step)
        await story.detach()
        outcome = await story.outcome(hosts[0], 15)
        assert (outcome["state"], outcome["exit_code"]) == ("failed", None)
        assert outcome["error"]["message"] == f"no {step} can be had"

    play(plot, 3)


def test_a_submitter_that_cannot_start_its_own_job_passes_it_on():
    async def plot(story, laptop, one, two):
        disable(laptop, one)
        assert (await story.detach())["can_close"]
        assert await story.finishes(laptop) == two.name

    play(plot, 3)


def test_only_the_leader_or_the_submitter_has_a_job_prepared():
    async def plot(story, laptop, one, two):
        await story.detach()
        job = JobId(bytes.fromhex(story.job.id))
        request = encode(Prepare(job, one.peer.replicas.get(job).key))
        with pytest.raises(RemoteError, match="only a running job's leader or submitter"):
            await one.peer.mesh.request(two.identity.id, request, 1.0)
        assert isinstance(
            decode(await laptop.peer.mesh.request(two.identity.id, request, 1.0)), Prepared
        )

    play(plot, 3)
