"""Tests copying a job's blobs to several peers. Only the network between the peers is faked."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import pytest
import trio
from trio.testing import MockClock

from dht.core.identity import PeerId
from grid.protocol.job import JobId, Stored
from grid.protocol.messages import Fetching, Have, Keep, Message, decode, encode
from grid.storage import copies as keeping
from grid.storage import payload as payloads
from grid.storage.blobs.blob import CHUNK_BYTES, BlobId, BlobMissing
from grid.storage.blobs.fetch import Fetcher
from grid.storage.blobs.serving import BlobServer
from grid.storage.blobs.store import BlobStore
from grid.storage.copies import CopyHolder, CopyManager, owner_of
from tests.storage.blobs.faulty import FaultyDisk
from tests.storage.blobs.helpers import GIB, bytes_of

JOB = JobId(b"j" * 32)
OTHER_JOB = JobId(b"k" * 32)
LATENCY_S = 0.005


class Machine:
    """One peer, with its blob store and the copies that it keeps."""

    def __init__(self, world: World, number: int, bytes_max: int) -> None:
        self.id = PeerId(bytes([number]) * 20)
        self.folder = world.folder / f"peer{number}"
        self.disk = FaultyDisk()
        self._world, self._bytes_max = world, bytes_max
        self.open()

    def open(self) -> None:
        """Set the machine up, at its first start or after a restart."""
        world = self._world
        self.store = BlobStore(self.folder, GIB, disk=cast(Any, self.disk))

        async def read(peer: PeerId, name: bytes, offset: int, length: int) -> bytes:
            return await world.read(self.id, peer, name, offset, length)

        async def request(peer: PeerId, message: bytes, timeout_s: float) -> bytes:
            asked = decode(message)
            assert isinstance(asked, Fetching)
            return encode(BlobServer(world.by_id[peer].store).fetching(self.id, asked))

        self.read = read
        self.fetcher = Fetcher(self.store, read, request=request)
        self.copy_holder = CopyHolder(self.id, self.store, self.fetcher, self.post, self._bytes_max)

    def post(self, to: PeerId, message: Message) -> None:
        self._world.nursery.start_soon(self._world.deliver, self.id, to, message)

    def pinned(self, blob: bytes) -> bool:
        return self.store.has(BlobId(blob)) and self.store.pinned(BlobId(blob))


class World:
    """A leader's copy manager on machine 0, and other machines.

    A machine that is not in `up` neither sends nor receives anything.
    """

    def __init__(
        self,
        nursery: trio.Nursery,
        folder: Path,
        machines: int = 5,
        bytes_max: int = GIB,
        copies: int = 3,
        result_copies: int = 2,
    ) -> None:
        self.nursery = nursery
        self.folder = folder
        self.machines = [Machine(self, number, bytes_max) for number in range(machines)]
        self.by_id = {machine.id: machine for machine in self.machines}
        self.ids = [machine.id for machine in self.machines]
        self.up = set(self.ids)
        self.stalled: set[PeerId] = set()
        self.keeps: list[tuple[PeerId, Keep]] = []
        self.copied: list[tuple[PeerId, PeerId]] = []
        self.leader = self.machines[0]
        self.copies = self.lead(self.leader, copies, result_copies)

    def lead(self, machine: Machine, copies: int = 3, result_copies: int = 2) -> CopyManager:
        self.leader = machine
        others = [peer for peer in self.ids if peer in self.up and peer != machine.id]
        self.copies = CopyManager(
            JOB,
            machine.id,
            machine.copy_holder,
            machine.post,
            others,
            self.ids[:3],
            machine.read,
            copies,
            result_copies,
            self.ids[0],
        )
        return self.copies

    async def deliver(self, by: PeerId, to: PeerId, message: Message) -> None:
        await trio.sleep(LATENCY_S)
        if not {by, to} <= self.up or to in self.stalled:
            return
        if isinstance(message, Keep):
            self.keeps.append((to, message))
            await self.by_id[to].copy_holder.answer_keep(by, message)
        elif isinstance(message, Have) and to == self.leader.id:
            self.copies.have(by, message.blobs, message.refused)

    async def read(self, by: PeerId, of: PeerId, name: bytes, offset: int, length: int) -> bytes:
        await trio.sleep(LATENCY_S)
        if of in self.stalled:
            await trio.sleep_forever()
        if not {by, of} <= self.up:
            raise trio.BrokenResourceError("unreachable")
        data = await BlobServer(self.by_id[of].store).read(name, offset, length)
        if data is None:
            raise BlobMissing(name.hex())
        if length > 1:
            self.copied.append((of, by))
        return data

    def down(self, *numbers: int) -> None:
        for number in numbers:
            self.up.discard(self.ids[number])
            self.copies.down(self.ids[number])

    def back(self, number: int) -> None:
        self.up.add(self.ids[number])
        self.copies.up(self.ids[number])

    def keeping(self, blob: bytes) -> list[int]:
        """Return the running machines that keep the blob."""
        return [
            n
            for n, machine in enumerate(self.machines)
            if machine.id in self.up and machine.pinned(blob)
        ]

    async def until(self, condition: Callable[[], Any], limit_s: float = 5.0) -> None:
        """Poll `condition` in virtual time, often enough that no change is missed."""
        with trio.fail_after(limit_s):
            while not condition():  # noqa: ASYNC110  # the time is virtual
                await trio.sleep(0.01)


async def put(machine: Machine, size: int = 1000, seed: int = 0, owner: str = "") -> Stored:
    data = bytes_of(size, seed)
    blob = bytes(await machine.store.put(data, owner=owner))
    return Stored(blob, size, 0, size, (machine.id,))


@pytest.fixture
def world(nursery: trio.Nursery, tmp_path: Path, autojump_clock: MockClock) -> World:
    made = World(nursery, tmp_path)
    nursery.start_soon(made.copies.run)
    return made


# ---- copies ----


async def test_dear_result_gets_a_second_holder_and_a_cheap_one_does_not(
    world: World, autojump_clock: MockClock
) -> None:
    dear, cheap = await put(world.leader, 1000, 1), await put(world.leader, 1000, 2)
    world.copies.made(dear.blob, 1000, 5.0)
    world.copies.made(cheap.blob, 1000, 1e-6)
    await world.until(lambda: len(world.keeping(dear.blob)) == 2)
    await trio.sleep(5.0)
    assert len(world.keeping(dear.blob)) == 2
    assert world.keeping(cheap.blob) == [0]


async def test_job_that_wants_one_replica_gets_no_second_copies(
    nursery: trio.Nursery, tmp_path: Path, autojump_clock: MockClock
) -> None:
    world = World(nursery, tmp_path, result_copies=1)
    nursery.start_soon(world.copies.run)
    dear = await put(world.leader, 1000, 1)
    world.copies.made(dear.blob, 1000, 5.0)
    world.copies.recorded([dear])
    await trio.sleep(5.0)
    assert world.keeping(dear.blob) == [0]
    assert world.copies.uncopied_bytes == 0


async def test_helper_that_made_a_result_is_its_second_holder_without_a_copy(
    world: World, autojump_clock: MockClock
) -> None:
    here = await put(world.leader, 300_000)
    await put(world.machines[4], 300_000)
    world.copies.made(here.blob, 300_000, 5.0, holders=[world.ids[4]])
    await world.until(lambda: world.keeping(here.blob) == [0, 4])
    assert world.copied == []


async def test_what_is_said_to_be_kept_survives_a_power_cut(
    world: World, autojump_clock: MockClock
) -> None:
    small = await put(world.leader, 1000)  # so far only in memory
    large = await put(world.leader, 3 * CHUNK_BYTES)
    for stored in (small, large):
        world.copies.add(stored.blob, stored.blob_size, vital=True)
    await world.until(
        lambda: all(len(world.copies.holders(each.blob)) == 3 for each in (small, large))
    )
    for number in (0, 1, 2):
        machine = world.machines[number]
        machine.disk.lose_power()
        machine.open()
        assert await machine.store.intact(BlobId(small.blob))
        assert await machine.store.intact(BlobId(large.blob))


async def test_lost_holder_is_replaced_within_a_second(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.leader)
    world.copies.made(stored.blob, stored.size, 5.0)
    await world.until(lambda: len(world.keeping(stored.blob)) == 2)
    holder = world.keeping(stored.blob)[1]
    world.down(holder)
    await world.until(lambda: len(world.keeping(stored.blob)) == 2, 1.0)
    assert holder not in world.keeping(stored.blob)


async def test_vital_blobs_are_kept_by_the_replicas(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.leader)
    world.copies.add(stored.blob, stored.size, vital=True)
    await world.until(lambda: len(world.copies.holders(stored.blob)) == 3)
    assert world.keeping(stored.blob) == [0, 1, 2]
    world.down(1)
    await world.until(lambda: len(world.keeping(stored.blob)) == 3)
    world.copies.set_replicas([world.ids[0], world.ids[4]])


async def test_many_blobs_travel_in_few_messages(world: World, autojump_clock: MockClock) -> None:
    for number in range(100):
        stored = await put(world.leader, 1000, number)
        world.copies.made(stored.blob, 1000, 1.0)
    await world.until(lambda: sum(len(machine.store) for machine in world.machines[1:]) == 100)
    assert len(world.keeps) < 40


# ---- durability ----


async def test_durable_returns_once_a_majority_of_the_replicas_keeps_all(
    world: World, autojump_clock: MockClock
) -> None:
    blobs = {}
    for number in range(4):
        stored = await put(world.leader, 200_000, number, owner="submit:1")
        blobs[stored.blob] = stored.size
    world.stalled.add(world.ids[1])
    assert await world.copies.durable(blobs, world.ids[:3], 5.0)
    assert all({0, 2} <= set(world.keeping(blob)) for blob in blobs)


@pytest.mark.slow
async def test_what_is_missing_is_told_while_files_are_copied(
    world: World, autojump_clock: MockClock
) -> None:
    large = await put(world.leader, 8 * CHUNK_BYTES, owner="submit:1")
    blobs, replicas = {large.blob: large.size}, world.ids[:3]
    assert await world.copies.missing_bytes(blobs, 2) == 2 * large.size
    world.stalled.update(replicas[1:])
    assert not await world.copies.durable(blobs, replicas[1:], 1.0)
    writer = world.machines[1].store.open_writer(BlobId(large.blob), large.size)
    writer.have.add(2, 5)
    assert await world.copies.missing_bytes(blobs, 2) == 13 * CHUNK_BYTES
    writer.discard()
    world.stalled.clear()
    assert await world.copies.durable(blobs, replicas[1:], 500.0)
    assert await world.copies.missing_bytes(blobs, 2) == 0


async def test_durable_is_false_while_no_majority_can_be_reached(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.leader)
    world.down(1, 2)
    began_s = trio.current_time()
    assert not await world.copies.durable({stored.blob: stored.size}, world.ids[:3], 5.0)
    assert trio.current_time() - began_s == pytest.approx(5.0)
    world.back(2)
    assert await world.copies.durable({stored.blob: stored.size}, world.ids[:3], 5.0)


async def test_durable_counts_peers_that_keep_all_not_blobs_that_somebody_keeps(
    world: World, autojump_clock: MockClock
) -> None:
    first, second = await put(world.leader, 1000, 1), await put(world.leader, 1000, 2)
    blobs = {first.blob: 1000, second.blob: 1000}
    # Each replica has only one of the two blobs, and has no room for the other.
    for number, stored in ((1, first), (2, second)):
        await put(world.machines[number], 1000, 1 if stored is first else 2)
        world.machines[number].copy_holder.bytes_max = 1000
    assert not await world.copies.durable(blobs, [world.ids[1], world.ids[2]], 5.0)
    world.machines[1].copy_holder.bytes_max = world.machines[2].copy_holder.bytes_max = GIB
    assert await world.copies.durable(blobs, [world.ids[1], world.ids[2]], 120.0)


# ---- the holder ----


async def test_share_for_kept_blobs_does_not_count_what_is_in_use_anyway(
    world: World, autojump_clock: MockClock
) -> None:
    helper = world.machines[3]
    helper.copy_holder.bytes_max = 2500
    blobs = []
    for number in range(4):
        stored = await put(world.leader, 1000, number)
        blobs.append((stored.blob, 1000))
    kept = [
        await helper.copy_holder.keep(JOB, blob, size, [world.leader.id]) for blob, size in blobs
    ]
    assert kept == [True, True, False, False]
    assert helper.copy_holder.kept_bytes == 2000
    mine = await put(helper, 1000, 3, owner="job")
    assert await helper.copy_holder.keep(JOB, mine.blob, 1000)
    helper.copy_holder.release(JOB)
    assert helper.copy_holder.kept_bytes == 0
    assert not helper.pinned(blobs[0][0])
    assert helper.pinned(mine.blob)


async def test_blob_of_another_size_than_said_is_refused(
    world: World, autojump_clock: MockClock
) -> None:
    helper = world.machines[3]
    stored = await put(helper, 1000)
    assert not await helper.copy_holder.keep(JOB, stored.blob, 999)
    assert not await helper.copy_holder.keep(JOB, stored.blob, -1)
    assert helper.copy_holder.kept_bytes == 0


async def test_full_disk_is_answered_with_a_refusal_and_another_peer_takes_it(
    world: World, autojump_clock: MockClock
) -> None:
    for machine in world.machines[1:4]:
        machine.disk.free_bytes = 0
    stored = await put(world.leader, 300_000)
    world.copies.made(stored.blob, 300_000, 5.0)
    await world.until(lambda: world.keeping(stored.blob) == [0, 4], 10.0)


async def test_release_ends_fetches_under_way_and_late_orders_pin_nothing(
    world: World, autojump_clock: MockClock
) -> None:
    helper = world.machines[3]
    stored = await put(world.leader, 300_000)
    world.stalled.add(world.leader.id)
    done: list[bool] = []

    async def keep() -> None:
        done.append(await helper.copy_holder.keep(JOB, stored.blob, 300_000, [world.leader.id]))

    world.nursery.start_soon(keep)
    await trio.sleep(0.5)
    assert helper.copy_holder.jobs() == [JOB]
    helper.copy_holder.release(JOB)
    await trio.sleep(0.01)
    assert done == [False]
    world.stalled.clear()
    assert not await helper.copy_holder.keep(JOB, stored.blob, 300_000, [world.leader.id])
    assert helper.copy_holder.jobs() == []
    assert helper.copy_holder.kept_bytes == 0
    assert await helper.copy_holder.keep(OTHER_JOB, stored.blob, 300_000, [world.leader.id])


async def test_released_job_that_was_only_silent_may_come_back(
    world: World, autojump_clock: MockClock
) -> None:
    helper = world.machines[3]
    stored = await put(helper)
    assert await helper.copy_holder.keep(JOB, stored.blob, stored.size)
    helper.copy_holder.release(JOB, final=False)
    assert not helper.pinned(stored.blob)
    assert await helper.copy_holder.keep(JOB, stored.blob, stored.size)


async def test_outcome_files_stay_when_the_job_is_over(
    world: World, autojump_clock: MockClock
) -> None:
    helper = world.machines[1]
    file, result = await put(helper, 1000, 1), await put(helper, 1000, 2)
    for stored in (file, result):
        assert await helper.copy_holder.keep(JOB, stored.blob, 1000)
    helper.copy_holder.release(JOB, outcome=[file.blob])
    assert helper.pinned(file.blob)
    assert not helper.pinned(result.blob)
    helper.store.unpin(f"outcome:{JOB.hex()}")
    assert not helper.pinned(file.blob)


async def test_too_many_orders_at_once_are_refused(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(keeping, "WAITING_MAX", 2)
    helper = world.machines[3]
    blobs = [((await put(world.leader, 1000, number)).blob, 1000) for number in range(3)]
    answers: list[Have] = []
    helper.copy_holder._post = lambda peer, message: answers.append(message)  # type: ignore[arg-type]
    await helper.copy_holder.answer_keep(world.leader.id, Keep(JOB, tuple(blobs)))
    assert {blob for answer in answers for blob in answer.refused} == {blobs[2][0]}
    assert {blob for answer in answers for blob in answer.blobs} == {blobs[0][0], blobs[1][0]}


# ---- a later leader ----


async def test_new_leader_fetches_from_recorded_holders(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.machines[4], 3 * CHUNK_BYTES + 5)
    body = await world.copies.fetch(stored)
    assert body is not None
    assert payloads.read(body) == bytes_of(3 * CHUNK_BYTES + 5)
    assert world.leader.pinned(stored.blob)
    part = Stored(stored.blob, stored.blob_size, 10, 100, stored.peers)
    assert await world.copies.fetch(part) == bytes_of(3 * CHUNK_BYTES + 5)[10:110]


async def test_new_leader_finds_the_copy_that_no_fact_tells_of(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.leader)
    world.copies.made(stored.blob, stored.size, 5.0)
    await world.until(lambda: len(world.keeping(stored.blob)) == 2)
    second = world.keeping(stored.blob)[1]
    later = next(machine for n, machine in enumerate(world.machines) if n not in (0, second))
    world.down(0)
    copies = world.lead(later)
    assert await copies.fetch(stored) == bytes_of(1000)


async def test_later_leader_that_lacks_what_the_job_needs_gets_it_from_a_replica(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.machines[2])
    world.copies.add(stored.blob, stored.size, vital=True)
    await world.until(lambda: world.keeping(stored.blob) == [0, 1, 2])


async def test_recorded_results_get_their_second_holder_under_a_later_leader(
    world: World, autojump_clock: MockClock
) -> None:
    alone, paired = await put(world.machines[4], 1000, 1), await put(world.leader, 1000, 2)
    world.copies.made(paired.blob, 1000, 5.0)
    await world.until(lambda: len(world.keeping(paired.blob)) == 2)
    second = world.keeping(paired.blob)[1]
    world.copied.clear()
    copies = world.lead(
        next(machine for n, machine in enumerate(world.machines) if n not in (0, second, 4))
    )
    world.nursery.start_soon(copies.run)
    copies.recorded([alone, paired])
    await world.until(lambda: all(len(copies.holders(each.blob)) == 2 for each in (alone, paired)))
    assert 4 in world.keeping(alone.blob)
    assert len(world.copied) <= 2


async def test_what_tasks_stored_gets_a_second_copy(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.machines[4], 1000)
    world.copies.have(world.ids[4], (stored.blob,), (), (1000,))
    world.copies.have(world.ids[4], (b"?" * 32,), (), (-1,))
    await world.until(lambda: len(world.keeping(stored.blob)) == 2)
    assert 4 in world.keeping(stored.blob)
    assert world.copies.holders(b"?" * 32) == []


async def test_whether_anybody_has_a_blob(world: World, autojump_clock: MockClock) -> None:
    here, there = await put(world.leader), await put(world.machines[4], 1000, 7)
    assert [await world.copies.has(each) for each in (here, there)] == [True, True]
    world.down(4)
    assert [await world.copies.has(each) for each in (here, there)] == [True, False]


async def test_dead_and_stalled_holders_cost_little_time(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.machines[4])
    world.stalled |= {world.ids[1], world.ids[2]}
    world.down(3)
    named = Stored(stored.blob, 1000, 0, 1000, tuple(world.ids[1:4]))
    began_s = trio.current_time()
    assert await world.copies.fetch(named) == bytes_of(1000)
    assert trio.current_time() - began_s < 2 * keeping.ASK_S + 1.0
    more = await put(world.machines[4], 1000, 7)
    began_s = trio.current_time()
    assert await world.copies.fetch(
        Stored(more.blob, 1000, 0, 1000, tuple(world.ids[1:4]))
    ) == bytes_of(1000, 7)
    # The fetch is fast because peers that have not been heard from are asked last.
    assert trio.current_time() - began_s < 1.0


async def test_bytes_that_nobody_has_are_none_within_seconds(
    world: World, autojump_clock: MockClock
) -> None:
    began_s = trio.current_time()
    assert await world.copies.fetch(Stored(b"?" * 32, 1000, 0, 1000, (world.ids[3],))) is None
    assert trio.current_time() - began_s < 3 * keeping.ASK_S
    assert await world.copies.fetch(Stored(b"?" * 32, 10, 5, 10)) is None
    assert await world.copies.fetch(Stored(b"?" * 32, 10, 5, 0)) == b""


async def test_blob_of_dead_peers_only_is_copied_once_one_is_back(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.machines[4])
    world.down(4)
    world.copies.add(stored.blob, stored.size, copies=2, holders=[world.ids[4]])
    await trio.sleep(120.0)
    assert world.keeping(stored.blob) == []
    world.back(4)
    await world.until(lambda: len(world.keeping(stored.blob)) == 2)


async def test_owner_of_kept_blobs_has_the_jobs_name() -> None:
    assert owner_of(JOB) == f"kept:{JOB.hex()}"


@pytest.mark.parametrize(("late", "waits"), [(1, True), (8, False)])
async def test_a_finished_job_waits_for_its_inputs_only_if_most_are_copied(
    world: World, autojump_clock: MockClock, late: int, waits: bool
) -> None:
    async def spread(seeds: range) -> None:
        for stored in [await put(world.leader, seed=seed, owner="job") for seed in seeds]:
            world.copies.spread_input(stored.blob, stored.size)

    await spread(range(4))
    assert await world.copies.settled(world.copies.inputs) == 2
    await trio.sleep(10)
    await spread(range(4, 4 + late))
    await world.copies.finish_inputs()
    assert all(world.copies.counted(blob) == 2 for blob in world.copies.inputs) == waits


async def test_blob_on_half_of_the_replicas_is_not_durable(
    world: World, autojump_clock: MockClock
) -> None:
    stored = await put(world.leader, 200_000, 0, owner="submit:1")
    world.stalled.add(world.ids[1])
    assert not await world.copies.durable({stored.blob: stored.size}, world.ids[:2], 5.0)
