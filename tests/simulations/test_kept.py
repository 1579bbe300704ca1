"""Tests that an ended job's files outlast its machines, and that a removed job stays removed."""

from __future__ import annotations

import pytest
import trio
from blake3 import blake3
from msgspec.structs import replace

from grid.ipc.control_client import ControlError
from grid.peer.archive import archive
from grid.peer.archive.archive import pins_of
from grid.peer.jobs.queries import JobQueries
from grid.peer.kept.removals import ORDER_DOMAIN
from grid.protocol import codec
from grid.protocol.job import JobId
from grid.protocol.messages import Notice
from grid.protocol.signed import sign
from simulations import world
from simulations.programs import file_of, input_of
from simulations.scenario import Job, Scenario
from tests.simulations import test_takeover

pytestmark = pytest.mark.slow


JOB = Job("files", 8, 0.5)
LARGE = blake3(file_of(7)).digest()
INPUTS = [blake3(input_of(number)).digest() for number in range(JOB.tasks)]


def order_of(host, job):
    membership = host.peer.members.membership
    return Notice(job, sign(job, ORDER_DOMAIN, host.identity), membership.chain)


class Story(test_takeover.Story):
    def submission(self, **options):
        inputs = world._stage_inputs(self.folder / f"inputs{len(self.jobs)}", JOB.tasks)
        return super().submission(**options) | inputs

    @property
    def id(self):
        return JobId(bytes.fromhex(self.job.id))

    async def finish(self, host, **options):
        await self.detach(**options)
        await self.finishes(host)
        await trio.sleep(15)

    def keepers(self, blob=LARGE):
        stores = {host: host.peer.services.store for host in self.hosts if host.up}
        return [
            host
            for host, store in stores.items()
            if store.has(blob) and store.pins.has(pins_of(self.id), blob)
        ]

    def inputs_left(self):
        stores = [host.peer.services.store for host in self.hosts if host.up]
        return sum(store.has(blob) for store in stores for blob in INPUTS)

    async def unreachable(self, host):
        shown = await host.ask("show", {"job": self.job.id, "reach": True})
        return shown["unreachable_files"]

    async def restart(self, host):
        await host.kill()
        host.start(self.nursery)
        await host.ready.wait()


@pytest.fixture
def play(monkeypatch):
    memberships = test_takeover.memberships

    def play(plot, peers, one_owner=True, **more):
        def make(*arguments):
            story = Story(*arguments)
            story.plot = plot
            return story

        monkeypatch.setattr(test_takeover, "JOB", JOB)
        monkeypatch.setattr(test_takeover, "memberships", lambda rng: memberships(rng, one_owner))
        of = Scenario("kept", "", peers=peers, slots=1, **more)
        found = world.run(of, 1, make=make).violations
        assert not found, "\n".join(reversed(found))

    return play


@pytest.mark.parametrize("how", ["kill", "leave"])
def test_results_outlast_every_machine_that_had_them(play, how):
    async def plot(story, *hosts):
        await story.finish(hosts[0], replicas=2)
        ended_s = hosts[0].peer.archive.kept_until_s(story.id)
        while len(up := [host for host in hosts if host.up]) > 1:
            await getattr(max(up, key=lambda host: host.peer.jobs.is_archived(story.id)), how)()
            await trio.sleep(30 if how == "kill" else 0)
            await story.checks.results(story.job)
        assert await story.unreachable(up[0]) == 0
        assert up[0].peer.archive.kept_until_s(story.id) == pytest.approx(ended_s, abs=5)

    play(plot, 5)


def test_one_copy_moves_to_a_machine_that_is_not_borrowed(play):
    async def plot(story, laptop, *borrowed):
        await story.finish(laptop)
        assert laptop in story.keepers()
        for host in borrowed:
            await host.kill()
        await story.checks.results(story.job)

    play(plot, 3, borrowed=(1, 2))


def test_show_counts_the_files_that_no_reachable_machine_has(play):
    async def plot(story, *hosts):
        await story.finish(hosts[0])
        holders = [host for host in hosts if host.peer.services.store.has(LARGE)]
        viewer = next(host for host in hosts if host not in holders)
        assert await story.unreachable(viewer) == 0
        for host in holders:
            await host.kill()
        stores = [host.peer.services.store for host in hosts if host.up]
        blobs = [blake3(file_of(number)).digest() for number in (0, 7)]
        lost = [blob for blob in blobs if not any(store.has(blob) for store in stores)]
        assert await story.unreachable(viewer) == len(lost) > 0
        for host in holders:
            host.start(story.nursery)
        await trio.sleep(20)
        assert await story.unreachable(viewer) == 0

    play(plot, 5)


def test_last_keeper_needs_force_to_forget_its_membership(play):
    async def plot(story, laptop):
        await story.finish(laptop)
        with pytest.raises(ControlError, match=rf"output files of job \({story.job.id[:8]}\)"):
            await laptop.ask("leave", {"forget": True})
        assert await story.unreachable(laptop) == 0
        notes = []
        await laptop.ask("leave", {}, lambda name, data, body: notes.append(data["text"]))
        assert "those files leave with this machine" in notes[0]
        await story.until(lambda: not laptop.up, 30)

    play(plot, 1)


@pytest.mark.parametrize("has_ended_there", [False, True])
def test_machine_that_was_off_drops_a_forgotten_job_with_its_inputs(play, has_ended_there):
    async def plot(story, laptop, desk, other):
        await story.detach()
        if has_ended_there:
            await story.finishes(laptop)
            await trio.sleep(5)
        await laptop.kill()
        await story.finishes(desk)
        await story.ask(desk, "forget")
        assert (story.inputs_left(), story.keepers()) == (0, [])
        await other.kill()
        again = await story.ask(desk, "forget")
        assert [each["name"] for each in again["kept_on"]] == [laptop.name]
        await desk.kill()
        other.start(story.nursery)
        await other.ready.wait()
        leaderships = story.counters["leaderships"]
        laptop.start(story.nursery)
        # A peer keeps all its blobs for two minutes after a restart.
        await trio.sleep(130)
        assert laptop.peer.jobs.get(story.id) is None
        assert (story.inputs_left(), story.counters["leaderships"]) == (0, leaderships)
        assert (await story.ask(laptop, "forget"))["removed_from"] == []

    play(plot, 3)


@pytest.mark.parametrize("offline_s", [0, 30])
def test_machine_that_missed_the_end_learns_it_after_all_other_replicas_have_left(play, offline_s):
    async def plot(story, laptop, desk, *others):
        for host in others:
            await host.kill()
        await trio.sleep(10)
        assert (await story.detach(replicas=2, **{"alone-after": 60.0}))["can_close"]
        await laptop.kill()
        await story.finishes(desk)
        for host in others:
            host.start(story.nursery)
            await host.ready.wait()
        await trio.sleep(15)
        await desk.leave(forget=True)
        story.network.isolate(laptop.name, is_isolated=True)
        laptop.start(story.nursery)
        await laptop.ready.wait()
        await trio.sleep(offline_s)
        assert laptop.peer.jobs.is_open(story.id)
        story.network.isolate(laptop.name, is_isolated=False)
        assert await story.until(lambda: not laptop.peer.jobs.is_open(story.id), 30)
        assert (await story.ask(laptop, "show"))["state"] == "finished"

    play(plot, 3)


def test_machine_that_was_off_finds_an_ended_job_through_a_neighbour_without_it(monkeypatch):
    async def plot(story, laptop, late, *others):
        await late.kill()
        await story.detach(replicas=1)
        await story.finishes(laptop)
        await trio.sleep(15)
        late.start(story.nursery)
        await trio.sleep(10)
        job = JobId(bytes.fromhex(story.job.id))
        neighbour = next(host for host in others if not host.peer.jobs.is_archived(job))
        assert late.peer.board.get(job) is None
        # In a large grid, it would be connected to none of the job's machines.
        monkeypatch.setattr(
            JobQueries, "holders", lambda it, job: [*it.replicas(job), neighbour.identity.id]
        )
        assert (await story.ask(late, "show"))["state"] == "finished"

    test_takeover.play(plot, 5)


def test_first_large_file_does_not_wait_for_the_laptop_that_was_closed(play):
    async def plot(story, laptop, desk):
        assert (await story.detach())["can_close"]
        await laptop.kill()
        assert not desk.peer.replicas.get(story.id).job_state.needs
        await story.finishes(desk)

    play(plot, 2)


def test_expiry_stops_a_replica_but_deletes_no_other_machines_results(play):
    async def plot(story, laptop, desk, patient):
        await story.detach()
        await laptop.kill()
        await story.finishes(desk)
        await trio.sleep(15)
        desk.peer.archive.keep_s = 0
        await trio.sleep(10)
        await patient.kill()
        await story.restart(desk)
        laptop.start(story.nursery)
        await trio.sleep(30)
        assert laptop.peer.jobs.get(story.id) is None
        patient.start(story.nursery)
        await trio.sleep(30)
        await story.checks.results(story.job)

    play(plot, 3)


@pytest.fixture
def short_default(monkeypatch):
    monkeypatch.setattr(archive, "KEEP_S", 60.0)
    monkeypatch.setattr(archive, "AFTER_DOWNLOAD_S", 30.0)


def test_unfetched_files_outlive_the_default_time_and_their_machines(play, short_default):
    async def plot(story, *hosts):
        await story.finish(hosts[0], replicas=2)
        await trio.sleep(100)
        for host in story.keepers():
            await host.kill()
            await trio.sleep(30)
        assert len(story.keepers()) == 2
        await story.checks.results(story.job)

    play(plot, 7)


def test_holder_that_was_off_learns_of_the_download_from_a_tombstone(play, short_default):
    async def plot(story, laptop, desk, away):
        await story.finish(laptop)
        await away.kill()
        await trio.sleep(100)
        await story.ask(desk, "downloaded")
        await trio.sleep(15)
        assert laptop.peer.jobs.is_archived(story.id)
        await trio.sleep(30)
        assert laptop.peer.jobs.was_removed(story.id)
        await story.restart(laptop)
        await story.restart(desk)
        away.start(story.nursery)
        await trio.sleep(30)
        assert away.peer.jobs.was_removed(story.id)

    play(plot, 3)


def test_stranger_to_a_job_cannot_call_it_fetched(play, short_default):
    async def plot(story, *hosts):
        await story.finish(hosts[0], replicas=2)
        holders = [host for host in hosts if host.peer.jobs.is_archived(story.id)]
        entry = replace(holders[0].peer.archive.entries[story.id], fetched=True)
        stranger = next(host for host in hosts if host not in holders)
        stranger.peer.archive.entry_of = lambda job: entry
        await story.restart(holders[0])
        await trio.sleep(100)
        assert all(host.peer.jobs.is_archived(story.id) for host in holders)

    play(plot, 7, one_owner=False)


def test_only_the_owners_signed_order_removes_a_job(play):
    async def plot(story, laptop, desk, stranger):
        await story.finish(laptop)
        answers = desk.peer.replicas._replicas.hooks.queries.local
        real = order_of(laptop, story.id)
        forged = order_of(stranger, story.id)
        other_job = order_of(laptop, JobId(bytes(32)))
        for notice in (
            forged,
            replace(forged, chain=real.chain),
            replace(other_job, job=story.id),
            replace(real, order=None),
        ):
            params = {"notice": codec.encode(notice).hex()}
            with pytest.raises(ControlError) as caught:
                await answers.answer(story.id, "forget", params, stranger.identity.id)
            assert (caught.value.code, desk.peer.jobs.is_archived(story.id)) == ("not-owner", True)
        params = {"notice": codec.encode(real).hex()}
        await answers.answer(story.id, "forget", params, stranger.identity.id)
        assert not desk.peer.jobs.is_archived(story.id)

    play(plot, 3, one_owner=False)


def test_inputs_stay_until_the_last_job_that_has_them_is_forgotten(play):
    async def plot(story, laptop, desk, other):
        await story.finish(laptop)
        first = story.job.id
        await story.finish(laptop)
        before = story.inputs_left()
        await laptop.ask("forget", {"job": first})
        assert story.inputs_left() == before >= 2 * JOB.tasks
        await story.ask(laptop, "forget")
        assert story.inputs_left() == 0

    play(plot, 3)
