"""Tests who may create, replace and end a peer's replica, repeated votes, and the state on disk."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from dht.core.identity import BadSignature, Identity
from grid.protocol.branches import Branch, check_endorsement
from grid.protocol.codec import CodecError
from grid.protocol.errors import RefusedError
from grid.protocol.job import job_id
from grid.protocol.lineage import extend
from grid.protocol.messages import Dismissed, Endorse, Endorsed, Enlist, Enlisted, Survey, Surveyed
from grid.replication.journal.journal import JournalDamaged, ReplicaInfo
from grid.replication.raft.effects import Persist, Point
from grid.replication.raft.messages import Appended, Entry, HardState, NodeId, Snapshot, config_of
from grid.replication.store import ReplicaStore
from tests.doubles.material import signed_spec
from tests.replication.journal.disks import MemoryDisk
from tests.replication.replica.conftest import Peers
from tests.replication.replica.world import World

ME, OTHER = NodeId(b"p" * 20, 77), NodeId(b"q" * 20, 5)
STRANGER = Identity(b"x" * 32).id


async def test_enlisting_puts_a_replica_on_the_disk_that_is_found_after_a_restart(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(2) as world:
        _, signed = world.spec()
        job = job_id(signed.payload)
        answer = await _request(world, 2, Enlist(signed, Branch(), ((b"b" * 32, 5),)))
        assert isinstance(answer, Enlisted)
        await world.kill(2, power=True)
        await world.start(2)
        found = world[2].replica(job)
        assert found is not None
        assert found.node == NodeId(world[2].id, answer.incarnation)
        assert found.info.blobs == ((b"b" * 32, 5),)


async def test_a_strangers_spec_is_refused(peers: Peers, autojump_clock: object) -> None:
    async with peers(2) as world:
        _, signed = world.spec()
        forged = type(signed)(signed.payload + b"x", signed.signature, signed.chain)
        with pytest.raises((BadSignature, CodecError)):
            await _request(world, 2, Enlist(forged, Branch()))
        assert not world[2].disk.names


async def test_who_never_kept_a_job_makes_nobody_its_replica(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world:
        _, signed = world.spec()
        replicas = world[2].replicas
        assert replicas is not None
        for signer in (world[3], world[1]):  # made up, and copied from an announcement
            lineage = extend((), job_id(signed.payload), world[2].id, signer.identity)
            with pytest.raises(RefusedError, match="ever a replica"):
                await replicas.request(world[3].id, Enlist(signed, Branch(), lineage=lineage))


async def test_a_living_replica_is_replaced_and_dismissed_by_its_group_only(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(3) as world:
        job = await world.found([1, 2])
        await world.led(job)
        _, signed = world.spec()
        old = world[2].replica(job)
        assert old is not None
        replicas = world[2].replicas
        assert replicas is not None
        await world.until(lambda: not old.empty)
        with pytest.raises(RefusedError):
            await replicas.request(STRANGER, Enlist(signed, Branch()))
        with pytest.raises(RefusedError):
            await replicas.handle(STRANGER, Dismissed(job, b"", old.node.incarnation))
        await replicas.handle(world[1].id, Dismissed(job, b"", old.node.incarnation + 1))
        await trio.sleep(1)
        assert world[2].replica(job) is old
        await replicas.handle(world[1].id, Dismissed(job, b"", old.node.incarnation))
        await world.until(lambda: world[2].replica(job) is not old)


async def test_a_peer_that_knows_the_outcome_does_not_enlist(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(2) as world:
        _, signed = world.spec()
        world[2].final.add(job_id(signed.payload))
        with pytest.raises(RefusedError):
            await _request(world, 2, Enlist(signed, Branch()))


async def test_a_survey_tells_what_is_here(peers: Peers, autojump_clock: object) -> None:
    async with peers(2) as world:
        job = await world.found()
        _host, replica = await world.led(job)
        await world.say(replica, 0, b"a")
        await trio.sleep(1)
        answer = await _request(world, 2, Survey(job, b""))
        assert isinstance(answer, Surveyed)
        assert (answer.last_term, answer.last_index, answer.led, answer.final) == (
            1,
            3,
            True,
            False,
        )
        assert await _request(world, 2, Survey(job, b"other")) == Surveyed(0)


async def test_only_a_leader_that_is_followed_is_endorsed(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(2) as world:
        job = await world.found()
        await world.led(job)
        await trio.sleep(1)
        answer = await _request(world, 2, Endorse(job, b"", 1))
        assert isinstance(answer, Endorsed)
        assert check_endorsement(answer.endorsement, job, b"", 1, world[1].id) == world[2].id
        for epoch, asker in ((2, world[1].id), (1, STRANGER)):
            replicas = world[2].replicas
            assert replicas is not None
            with pytest.raises(RefusedError):
                await replicas.request(asker, Endorse(job, b"", epoch))


async def test_a_replica_nothing_ever_reached_is_forgotten(
    peers: Peers, autojump_clock: object
) -> None:
    async with peers(2) as world:
        _, signed = world.spec()
        await _request(world, 2, Enlist(signed, Branch()))
        await trio.sleep(130)
        assert not world[2].disk.names


def info(incarnation: int = 77) -> ReplicaInfo:
    return ReplicaInfo(
        b"j" * 32, Branch(), NodeId(b"p" * 20, incarnation), signed_spec(), ((b"b" * 32, 5),)
    )


async def test_what_the_core_wrote_is_read_back_as_it_was(tmp_path: Path) -> None:
    disk = MemoryDisk()
    store = ReplicaStore(tmp_path, disk)
    journal = await store.create(info())
    config = config_of([ME, OTHER])
    entries = tuple(Entry(index, 2, data=b"%d" % index) for index in range(2, 7))
    await journal.write(
        [
            Persist(Point.PERSIST_FOUNDING, (HardState(1, ME), Snapshot(1, 1, config, b"s"))),
            Persist(Point.PERSIST_TERM, (HardState(2, OTHER),)),
            Persist(Point.PERSIST_FOLLOWER_ENTRIES, (Appended(entries[:3]),)),
            Persist(Point.PERSIST_FOLLOWER_ENTRIES, (Appended(entries[3:]),)),
            Persist(Point.PERSIST_FOLLOWER_ENTRIES, (Appended((Entry(5, 2, data=b"new"),)),)),
        ]
    )
    await journal.close()
    again = await store.open(journal.place)
    assert again.info == info()
    assert again.durable.hard == HardState(2, OTHER)
    assert again.durable.snapshot == Snapshot(1, 1, config, b"s")
    assert again.durable.entries == [*entries[:3], Entry(5, 2, data=b"new")]
    await again.close()
    await store.destroy(journal.place)
    assert not disk.names


async def test_a_journal_in_another_replicas_folder_is_none(tmp_path: Path) -> None:
    disk = MemoryDisk()
    store = ReplicaStore(tmp_path, disk)
    journal = await store.create(info())
    await journal.close()
    other = await store.create(ReplicaInfo(b"k" * 32, Branch(), ME, signed_spec()))
    await other.close()
    disk.put(other.place / "log", disk.content(journal.place / "log"))
    with pytest.raises(JournalDamaged, match="different job or branch"):
        await store.open(other.place)
    assert not disk.fds


async def _request(world: World, number: int, message: Any) -> Any:
    replicas = world[number].replicas
    assert replicas is not None
    if isinstance(message, Enlist):
        message = replace(
            message,
            lineage=extend((), job_id(message.spec.payload), world[number].id, world[1].identity),
        )
    return await replicas.request(world[1].id, message)
