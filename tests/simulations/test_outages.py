"""Tests that a machine that is cut off ends no healthy job, and that a job can be cancelled."""

from __future__ import annotations

import pytest
import trio

from grid.ipc.control_client import ControlError
from grid.protocol import branches, codec
from grid.protocol.job import JobId
from grid.replication.state.snapshot import encode_state
from simulations import world
from simulations.programs import serial
from simulations.scenario import Job, Scenario
from simulations.scene import SimJob
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


class Story(test_takeover.Story):
    async def submit(self, tasks=40, mean_s=4.0, **options):
        """Submit a job on the first host as a user who keeps watching it."""
        spec, told, accepted = Job("naps", tasks, mean_s), {}, trio.Event()
        submission = self.submission(**options)
        world._pack(self.folder / "job.tar", f'["naps", {tasks}, {mean_s}]'.encode())

        def event(name, data, body):
            if name == "accepted":
                told.update(data)
                accepted.set()

        self.nursery.start_soon(world._stay, self.hosts[0], submission, event, accepted)
        await accepted.wait()
        self.job = SimJob(0, spec, serial("naps", tasks, mean_s), self.hosts[0], told["job"])
        self.checks.accepted(self.job)
        await trio.sleep(2)

    @property
    def id(self):
        return JobId(bytes.fromhex(self.job.id))

    def cut_off(self, host, fails=True):
        self.count("failing outages")
        self.network.isolate(host.name, is_isolated=True)
        host.fails_tasks = fails

    def reconnect(self, host):
        self.network.isolate(host.name, is_isolated=False)
        host.fails_tasks = False

    def leads(self, host):
        replica = host.peer.replicas.get(self.id)
        return replica is not None and replica.has_lease()

    async def ends_everywhere(self, state, *hosts):
        """Check that the job ends, and that every host then reports this state."""
        hosts = hosts or self.hosts
        assert await self.until(lambda: not any(h.peer.jobs.is_open(self.id) for h in hosts), 400)
        await trio.sleep(10)
        assert [(await self.outcome(host))["state"] for host in hosts] == [state] * len(hosts)


def play(plot, peers, seed=1, **more):
    def make(*arguments):
        story = Story(*arguments)
        story.plot = plot
        return story

    of = Scenario("outages", "", peers=peers, slots=1, **more)
    found = world.run(of, seed, make=make).violations
    assert not found, "\n".join(reversed(found))


@pytest.mark.parametrize("peers", [2, 3])
def test_minority_failure_is_shown_and_then_yields_to_the_running_history(peers):
    async def plot(story, laptop, desk, *others):
        await story.submit(24)
        story.cut_off(laptop)
        assert (await story.outcome(laptop))["state"] == "failed"
        assert (await story.ask(laptop, "show"))["failed_alone"]
        assert await story.until(lambda: not story.keeps(laptop), 40)
        story.reconnect(laptop)
        assert await story.until(lambda: story.keeps(laptop), 40)
        assert (await story.ask(laptop, "show"))["state"] == "running"
        await story.ends_everywhere("finished")

    play(plot, peers)


def test_minority_failure_does_not_replace_a_success():
    async def plot(story, laptop, desk):
        await story.submit(4)
        story.cut_off(laptop)
        await story.outcome(laptop), await story.outcome(desk)
        story.reconnect(laptop)
        await story.ends_everywhere("finished")

    play(plot, 2)


def test_timeout_of_a_machine_that_is_cut_off_does_not_replace_a_success():
    async def plot(story, laptop, desk):
        await story.submit(4, timeout=60.0)
        story.cut_off(laptop, fails=False)
        laptop.slow = 100.0
        assert (await story.outcome(laptop))["error"]["code"] == "timeout"
        story.reconnect(laptop)
        await story.ends_everywhere("finished")

    play(plot, 2)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_failure_that_was_held_back_is_tried_again_with_the_majority(seed):
    async def plot(story, laptop, desk):
        await story.submit(12, **{"alone-after": 120.0})
        story.cut_off(laptop)
        await trio.sleep(30)
        story.reconnect(laptop)
        await story.ends_everywhere("finished")

    play(plot, 2, seed)


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_two_survivors_of_five_finish_although_the_tasks_failed_on_one_of_them(seed):
    async def plot(story, laptop, desk, *others):
        await story.submit(24, **{"alone-after": 40.0})
        story.cut_off(laptop)
        for host in others:
            await host.kill()
        await trio.sleep(30)
        story.reconnect(laptop)
        await story.ends_everywhere("finished", laptop, desk)

    play(plot, 5, seed)


def test_failure_of_the_only_machine_that_stayed_on_does_not_end_the_detached_laptops_job():
    async def plot(story, laptop, desk):
        await story.detach()
        story.cut_off(desk)
        assert (await story.outcome(desk))["state"] == "failed"
        await trio.sleep(8)
        story.reconnect(desk)
        await story.ends_everywhere("finished")

    play(plot, 2)


def test_helper_that_was_cut_off_reports_no_failures():
    async def plot(story, desk, laptop):
        await story.submit(6, 30.0, replicas=1)
        story.cut_off(laptop)
        await trio.sleep(40)
        story.reconnect(laptop)
        await story.ends_everywhere("finished")

    play(plot, 2)


@pytest.mark.parametrize("offline_s", [0, 20])
@pytest.mark.parametrize("is_detached", [True, False])
def test_failure_stands_when_the_closed_laptop_is_opened_again(is_detached, offline_s):
    async def plot(story, laptop, desk):
        patient = {"alone-after": 40.0}
        await (story.detach(**patient) if is_detached else story.submit(**patient))
        story.cut_off(laptop, fails=False)
        await laptop.kill()
        desk.fails_tasks = True
        failure = await story.outcome(desk)
        desk.fails_tasks = False
        laptop.start(story.nursery)
        await trio.sleep(offline_s + 0.1)
        assert story.leads(laptop) == bool(offline_s)
        story.reconnect(laptop)
        await story.ends_everywhere("failed")
        for host in (laptop, desk):
            assert await story.outcome(host) == failure
            assert "conflicts" not in await story.ask(host, "show")

    play(plot, 2)


@pytest.mark.parametrize(
    ("peers", "strict"),
    [
        (2, True),
        pytest.param(3, False, marks=pytest.mark.slow),
        pytest.param(3, True, marks=pytest.mark.slow),
    ],
)
def test_cancel_on_a_machine_that_is_cut_off_ends_the_job_everywhere(peers, strict):
    async def plot(story, laptop, *others):
        await story.submit(400, strict=strict, **{"alone-after": 120.0})
        story.job.is_cancelled = True
        story.cut_off(laptop, fails=False)
        await trio.sleep(10)
        assert await story.ask(laptop, "cancel") == {"state": "cancelled"}
        if strict:
            # The script has not run on this branch, so the progress must come from the log.
            assert (await story.ask(laptop, "show"))["stages"]
        await laptop.kill()
        story.reconnect(laptop)
        laptop.start(story.nursery)
        await laptop.ready.wait()
        await story.ends_everywhere("cancelled")

    play(plot, peers)


def test_cancel_that_reaches_no_replica_takes_effect_when_one_is_back():
    async def plot(story, desk, laptop):
        await story.submit(400, replicas=1)
        story.cut_off(laptop, fails=False)
        with pytest.raises(ControlError) as caught:
            await story.ask(laptop, "cancel")
        assert "will cancel the job as soon as it can" in caught.value.hint
        story.reconnect(laptop)
        await story.ends_everywhere("cancelled")

    memberships = test_takeover.memberships
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(test_takeover, "memberships", lambda rng: memberships(rng, one_owner=True))
        play(plot, 2)


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("outages", [20, pytest.param(1_000, marks=pytest.mark.full)])
def test_job_survives_any_number_of_outages_with_a_state_of_bounded_size(outages):
    async def plot(story, one, two):
        await story.submit(2, 10.0**6, **{"alone-after": 1.0})
        story.job.is_cancelled, sizes = True, []

        def replica():
            return one.peer.replicas.get(story.id)

        for _ in range(outages):
            before = replica().branch.name
            two.freezer.freeze()
            assert await story.until(lambda b=before: replica().branch.name != b, 60)
            assert await story.until(lambda: replica().standing_branch.is_shown, 60)
            two.freezer.thaw()
            assert await story.until(lambda: len(replica().voters) == 2, 60)
            await trio.sleep(1)
            announcement = one.peer.jobs.announced(story.id).announcement
            sizes.append(len(encode_state(replica().job_state)) + len(codec.encode(announcement)))
        assert len(replica().branch.ancestors) == branches.DEPTH_MAX
        assert max(sizes) < 1.2 * sizes[branches.DEPTH_MAX]
        await two.kill()
        assert await story.ask(one, "cancel") == {"state": "cancelled"}

    # A stall, however unlikely, makes the simulation able to freeze machines.
    play(plot, 2, disk=world.scenario.Disk(stall=1e-12))


@pytest.mark.parametrize("offline_s", [13, 15, 17, 19])
def test_failure_on_a_helper_that_was_cut_off_does_not_reach_the_leader(offline_s):
    """The report waits for a dial, which succeeds if the outage ends at the right moment."""

    async def plot(story, desk, laptop, *others):
        await story.submit(24, replicas=1)
        story.cut_off(laptop)
        await trio.sleep(offline_s)
        story.reconnect(laptop)
        await story.ends_everywhere("finished")

    play(plot, 2)
