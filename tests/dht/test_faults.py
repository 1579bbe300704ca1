"""Regression tests for the faults of the `kademlia` package, on which our DHT is built.

The quoted comment above a test describes the fault in the original package.
"""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

import kademlia.routing
import kademlia.storage
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from trio.testing import MockClock

from dht.core.codec import encode
from dht.core.datagram import DATAGRAM_BYTES_MAX, MAGIC, VERSION, Kind, Packet, seal
from dht.core.messages import Find
from dht.core.records import Record, RecordError, make_record
from dht.kademlia.contact import Contact, Target
from dht.kademlia.protocol import Protocol
from dht.kademlia.routing import Table
from dht.kademlia.storage import Storage
from dht.network import DatagramSocket
from dht.node import Node, Unanswered
from simulations.doubles.network import MemoryNetwork
from tests.dht.world import (
    EPOCH_S,
    ROOT,
    Grid,
    founder,
    identity,
    member,
    memory_grid,
    until,
    wall_clock,
)


def protocol_of(node: Node) -> Protocol:
    """Return a node's internal protocol object, for tests that inspect its tables."""
    return node._protocol


def contact(number: int) -> Contact:
    return Contact(identity(number).public, (f"h{number}", 4743))


async def stranger(grid: Grid, name: str = "stranger") -> DatagramSocket:
    assert grid.memory is not None
    return await grid.memory.host(name).open_datagram((name, 1))


# "one malformed datagram, or an id of wrong type or length, raises in a background task and ends
# the program"


async def test_malformed_datagram_is_dropped_and_counted(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        socket, node = await stranger(grid), grid.nodes[0]
        head = MAGIC + bytes([VERSION])
        garbage = [
            b"",
            b"x",
            b"\x00" * 1_400,
            MAGIC,
            head,
            head + bytes(96),
            head + bytes(96) + b"\x95\x01",
        ]
        rng = random.Random(1)
        garbage += [head + rng.randbytes(rng.randrange(1_300)) for _ in range(50)]
        for data in garbage:
            await socket.send_to(data, node.address)
        await trio.sleep(1)
        assert node.counters["malformed"] >= len(garbage)
        assert node.counters["failed"] == 0
        assert await grid.nodes[1].ask_info(grid.nodes[1].contacts()[0]) == b"node 0"
        nursery.cancel_scope.cancel()


async def test_malformed_request_of_a_member_is_dropped_and_counted(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        one, two = protocol_of(grid.nodes[0]), grid.nodes[1]
        known = one.router.find_neighbors(Target(two.membership.identity.id))[0]
        bodies = [
            b"",
            b"\xc1",
            encode(Find(bytes(20)))[:-1],
            encode((b"short",)),
            encode(("text",)),
            encode([[]] * 9),
        ]
        for kind in (Kind.FIND, Kind.VALUE, Kind.STORE, Kind.HELLO):
            for body in bodies:
                with pytest.raises(Unanswered):
                    await one.rpc.ask(known, kind, body)
        assert two.counters["malformed"] >= 24
        assert two.counters["failed"] == 0
        assert await grid.nodes[0].ask_info(known) == b"node 1"
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("seed", range(5))
async def test_damaged_datagrams_of_members_do_no_harm(
    autojump_clock: MockClock, seed: int
) -> None:
    """Every datagram between two peers is sent again with a byte changed, as by a broken switch."""
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        rng = random.Random(seed)
        for number in (0, 1):
            rpc = protocol_of(grid.nodes[number]).rpc
            send = rpc._socket.send_to

            async def send_damaged(data: bytes, address: tuple[str, int], send=send) -> None:  # type: ignore[no-untyped-def]
                bad = bytearray(data)
                bad[rng.randrange(len(bad))] ^= rng.randrange(1, 256)
                await send(bytes(bad), address)
                await send(data, address)

            rpc._socket.send_to = send_damaged  # type: ignore[method-assign]
        await grid.complete()
        assert await grid.nodes[0].publish("test", bytes(20), b"v", 60) == 1
        assert len(await grid.nodes[1].lookup(bytes(20))) == 1
        for node in grid.nodes.values():
            assert node.counters["failed"] == 0
            assert node.counters["bad_signature"] > 0
        nursery.cancel_scope.cancel()


# "cancelling a lookup: the later RPC timeout sets a result on a cancelled future and ends the
# program"


@pytest.mark.slow
async def test_cancelled_lookup_leaves_nothing_behind(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(12)
        await grid.complete()
        for number in range(6, 12):
            grid.stop(number, polite=False)
        node = grid.nodes[0]
        for patience_s in (0.0, 0.0005, 0.003, 0.1, 0.4):
            with trio.move_on_after(patience_s):
                await node.lookup(bytes(20))
                await node.crawl()
        await until(lambda: protocol_of(node).rpc._pending == {}, 5)
        assert protocol_of(node).introductions._going_on == {}
        await trio.sleep(30)
        assert node.counters["failed"] == 0
        assert len(node.contacts()) == 5
        nursery.cancel_scope.cancel()


# "find_neighbors stops once right-hand buckets are exhausted, sometimes [] with 30 contacts known"
# "FIND_NODE never returns the exact target"


@pytest.mark.slow
@given(
    count=st.integers(0, 60),
    n=st.integers(1, 30),
    target=st.binary(min_size=20, max_size=20),
    seed=st.integers(0, 3),
)
def test_find_neighbors_returns_n_nearest_over_all_buckets(
    count: int, n: int, target: bytes, seed: int
) -> None:
    table = Table(4, contact(0), lambda: 0.0)
    for number in range(1, count + 1):
        table.add_contact(contact(100 * seed + number))
    known = sorted(table, key=Target(target).distance_to)
    assert table.find_neighbors(Target(target), n) == known[:n]
    assert table.find_neighbors(Target(target)) == known[:4]


def test_find_neighbors_returns_the_exact_target_and_excludes_the_asker() -> None:
    table = Table(20, contact(0), lambda: 0.0)
    for number in range(1, 6):
        table.add_contact(contact(number))
    assert table.find_neighbors(Target(contact(3).id), 1) == [contact(3)]
    assert contact(3) not in table.find_neighbors(Target(contact(3).id), exclude=contact(3))
    assert len(table.find_neighbors(Target(contact(3).id), exclude=contact(3))) == 4


@pytest.mark.slow
@given(st.integers(1, 200))
def test_each_contact_is_in_the_bucket_of_its_range(count: int) -> None:
    table = Table(3, contact(0), lambda: 0.0)
    for number in range(1, count + 1):
        table.add_contact(contact(number))
    assert [b.range[0] for b in table.buckets[1:]] == [b.range[1] + 1 for b in table.buckets[:-1]]
    for bucket in table.buckets:
        assert len(bucket) <= 3
        assert all(bucket.has_in_range(c) for c in bucket.get_nodes())


@pytest.mark.slow
async def test_a_lookup_finds_a_peer_by_its_id(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(30)
        await grid.nodes[29].ready.wait()
        for number in range(30):
            found = await grid.nodes[(number + 7) % 30].locate(identity(number).id)
            assert found is not None
            assert found.address == grid.nodes[number].address
        assert await grid.nodes[0].locate(identity(99).id) is None
        nursery.cancel_scope.cancel()


# "a peer only in the replacement cache is always 'new', each of its replies triggers another store,
# for ever"


@pytest.mark.slow
async def test_no_store_storm(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dht.kademlia.protocol.K", 2)
    # full buckets: most contacts are replacements only
    monkeypatch.setattr("dht.kademlia.routing.DEPTH_STEP", 1)
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(16)
        await trio.sleep(10)
        for number in range(20):
            await grid.nodes[0].publish("test", random.Random(number).randbytes(20), b"v", 3_600)
        await trio.sleep(20)
        tables = [protocol_of(node).router for node in grid.nodes.values()]
        assert (
            sum(len(bucket.replacement_nodes) for table in tables for bucket in table.buckets) > 16
        )
        stored = _count_stores(grid)
        await trio.sleep(60)
        # Allow for the issuer's renewal, and for the few stores that routing table changes cause.
        assert 0 < stored() <= 20 * 8 * 3
        nursery.cancel_scope.cancel()


def _count_stores(grid: Grid):  # type: ignore[no-untyped-def]
    counts = [0]
    for node in grid.nodes.values():
        protocol = protocol_of(node)

        def rpc_store(sender, store, answer=protocol.rpc_store):  # type: ignore[no-untyped-def]
            counts[0] += 1
            return answer(sender, store)

        protocol.rpc_store = rpc_store  # type: ignore[method-assign]
    return lambda: counts[0]


# "welcome_if_new hashes an already hashed key: a newcomer gets 1 of its 8 keys"


@pytest.mark.slow
async def test_a_newcomer_gets_every_key_it_should_hold(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(3)
        await grid.complete()
        keys = [random.Random(number).randbytes(20) for number in range(30)]
        for key in keys:
            assert await grid.nodes[1].publish("test", key, b"v", 3_600) == 2
        grid.stop(1)  # only holders are left to tell the newcomer
        newcomer = await grid.start(3)
        storage = protocol_of(newcomer).storage
        await until(lambda: sum(len(storage.records(key)) for key in storage.held_keys()) == 30, 60)
        grid.stop(0)
        grid.stop(2)
        for key in keys:
            assert [r.value for r in await newcomer.lookup(key)] == [b"v"]
        nursery.cancel_scope.cancel()


# "set() says True when every STORE was lost; ValueError when all neighbours are dead"


async def test_publish_counts_real_acknowledgements(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(4)
        await grid.complete()
        assert await grid.nodes[0].publish("test", bytes(20), b"v", 60) == 3
        grid.stop(3, polite=False)
        assert await grid.nodes[0].publish("test", bytes(20), b"v", 60) == 2
        for number in (1, 2):
            grid.stop(number, polite=False)
        assert await grid.nodes[0].publish("test", bytes(20), b"v", 60) == 0
        await until(lambda: not grid.nodes[0].contacts())
        assert await grid.nodes[0].publish("test", bytes(20), b"v", 60) == 0
        assert len(await grid.nodes[0].lookup(bytes(20))) == 1  # its own copy
        nursery.cancel_scope.cancel()


# "get() raises TypeError on a remotely stored list or dict"; "values unchecked on store"


async def test_records_are_validated_on_store_and_on_read(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(3)
        await grid.complete()
        liar, honest = protocol_of(grid.nodes[0]), protocol_of(grid.nodes[1])
        me = grid.membership(0).identity
        expires_s = int(wall_clock()) + 60
        good = make_record(ROOT.public, me, bytes(20), "test", 1, expires_s, b"v")

        def changed(**fields: object) -> Record:
            return Record(**{f: getattr(good, f) for f in good.__struct_fields__} | fields)  # type: ignore[arg-type]

        bad = [
            changed(value=b"w"),
            changed(expires_s=expires_s + 1),
            changed(seq=2),
            changed(issuer=identity(1).public),
            # of another grid
            make_record(identity(8).public, me, bytes(20), "test", 1, expires_s, b"v"),
            make_record(ROOT.public, me, bytes(20), "test", 1, int(wall_clock()), b"v"),  # expired
            # of no member
            make_record(ROOT.public, identity(66), bytes(20), "test", 1, expires_s, b"v"),
        ]
        to = next(c for c in liar.router if c.id == honest.source_node.id)
        for record in bad:
            assert not await liar.call_store(to, record)
        assert await liar.call_store(to, good)
        assert honest.storage.records(bytes(20)) == [good]

        reader = grid.nodes[2]

        async def told_a_lie(record: Record) -> list[Record]:
            liar.storage._keys[bytes(20)] = {record.slot: record}
            liar.storage.records = lambda key, kind="": [record] if key == bytes(20) else []  # type: ignore[method-assign,misc]
            return await reader.lookup(bytes(20))

        for record in bad:
            assert await told_a_lie(record) == [good]
        # Stop the honest node, so that only the liar answers.
        grid.stop(1)
        disbelieved = reader.counters["disbelieved_record"]
        for record in bad:
            assert await told_a_lie(record) == []
        assert reader.counters["disbelieved_record"] == disbelieved + len(bad)
        nursery.cancel_scope.cancel()


async def test_a_validator_guards_its_kind(autojump_clock: MockClock) -> None:
    def only_short(record: Record) -> None:
        if len(record.value) > 3:
            raise RecordError("too long")

    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(3)
        await grid.complete()
        grid.nodes[1].validate("short", only_short)
        # only node 2 takes it
        assert await grid.nodes[0].publish("short", bytes(20), b"long value", 60) == 1
        assert await grid.nodes[1].lookup(bytes(20)) == []
        assert len(await grid.nodes[2].lookup(bytes(20))) == 1
        nursery.cancel_scope.cancel()


# "a ping from an unknown id scans all keys (323 ms of CPU at 10,000 keys)"


async def test_being_heard_does_not_look_at_the_keys(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()

        def scan(*_: object) -> None:
            raise AssertionError("the keys were looked at")

        for method in ("held_keys", "records", "cull"):
            monkeypatch.setattr(Storage, method, scan)
        protocol = protocol_of(grid.nodes[0])
        for number in range(50, 60):
            protocol.heard(contact(number))
        assert len(protocol.router) == 11
        monkeypatch.undo()
        nursery.cancel_scope.cancel()


# "known nodes never move to the bucket's tail; changed addresses are ignored; one missed reply
# evicts"


def test_a_contact_heard_again_moves_to_the_tail_with_its_new_address() -> None:
    table = Table(20, contact(0), lambda: 0.0)
    for number in (1, 2, 3):
        table.add_contact(contact(number))
    moved = Contact(contact(1).key, ("elsewhere", 1))
    table.add_contact(moved)
    assert list(table) == [contact(2), contact(3), moved]


def test_a_full_bucket_keeps_its_head_and_names_it() -> None:
    table = Table(2, contact(0), lambda: 0.0)
    heads = [table.add_contact(contact(number)) for number in range(1, 200)]
    full = next(b for b in table.buckets if b.replacement_nodes)
    assert any(heads)
    assert full.head().id not in full.replacement_nodes
    waiting = list(full.replacement_nodes.values())[-1]
    head = full.head()
    table.remove_contact(head)
    assert waiting.id in full.nodes


async def test_two_misses_do_not_evict_three_do(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        protocol = protocol_of(grid.nodes[0])
        (known,) = protocol.router
        asked_s = trio.current_time()
        # One brief outage counts once, however many requests it affects.
        for _ in range(5):
            protocol.missed(known, asked_s)
        assert protocol.router.get(known) is not None
        await trio.sleep(2)  # asked again, and it lives
        assert not protocol.is_missing(known)
        for _ in range(3):
            assert protocol.router.get(known) is not None
            await trio.sleep(0.01)
            protocol.missed(known, trio.current_time())
        assert protocol.router.get(known) is None
        nursery.cancel_scope.cancel()


async def test_a_changed_address_is_accepted_with_proof_only(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        assert grid.memory is not None
        await grid.start_all(2)
        await grid.complete()
        protocol = protocol_of(grid.nodes[0])
        (known,) = protocol.router
        # Send a replayed or forged datagram from a different address. Its signature is valid, but
        # its token was issued for another address.
        mover = grid.membership(1)
        thief = await stranger(grid)
        token = protocol.rpc._tokens.give(mover.identity.public, known.address, trio.current_time())
        packet = Packet(int(Kind.PING), bytes(8), protocol.source_node.id, token, encode(()))
        await thief.send_to(seal(mover.grid, mover.identity, packet), grid.nodes[0].address)
        await trio.sleep(0.1)
        assert protocol.router.get(known).address == known.address  # type: ignore[union-attr]
        # the peer itself, moved to another host
        grid.stop(1, polite=False)
        grid.host, grid.network = lambda _: "new", lambda _: grid.memory.host("new")  # type: ignore[union-attr]
        await grid.start(1)
        await until(lambda: [c.address for c in grid.nodes[0].contacts()] == [("new", 4743)], 10)
        nursery.cancel_scope.cancel()


# "any holder's hourly republish resets a record's age"


@pytest.mark.slow
async def test_a_record_dies_at_its_expiry_whoever_hands_it_on(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(4)
        await grid.complete()
        await grid.nodes[1].publish("test", bytes(20), b"v", 100)
        await trio.sleep(90)
        # The new node receives the record shortly before the record expires.
        await grid.start(5)
        await trio.sleep(5)
        assert len(await grid.nodes[5].lookup(bytes(20))) == 1
        await trio.sleep(20)
        for node in grid.nodes.values():
            assert await node.lookup(bytes(20)) == []
        nursery.cancel_scope.cancel()


# "a dead bootstrap node returns [] silently, no retry"; "loss at bootstrap splits the network"


async def test_any_bootstrap_address_may_be_dead(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start(0)
        dead = [("h90", 1), ("h91", 1), ("no such host", 1)]
        await grid.start(1, [*dead, grid.nodes[0].address])
        assert await grid.complete() < 1
        nursery.cancel_scope.cancel()


async def test_bootstrap_is_tried_until_somebody_is_there(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        node = await grid.start(1, [("h0", 4743)])
        with trio.fail_after(2):
            # The node soon finds out that no other node is there.
            await node.ready.wait()
        await trio.sleep(120)
        assert node.contacts() == []
        await grid.start(0, [])
        assert await grid.complete() < 20
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
async def test_bootstrap_survives_heavy_loss(autojump_clock: MockClock, seed: int) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery, seed, loss=0.3, jitter_s=0.02)
        await grid.start_all(8)
        await grid.complete(60)
        nursery.cancel_scope.cancel()


# "80 B in, 724 B out": a small request gets a large reply, which allows traffic amplification.


async def test_no_answer_is_longer_than_its_question_before_the_address_is_proven(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(6)
        await grid.complete()
        node = grid.nodes[0]
        await node.publish("test", bytes(20), bytes(900), 60)
        me, insider = identity(66), grid.membership(1).identity
        socket = await stranger(grid)
        for key in (me, insider):
            for kind in [*Kind, 99]:
                for body in (b"", encode((bytes(20),)), bytes(1_000)):
                    packet = Packet(
                        int(kind), bytes(8), node.membership.identity.id, bytes(8), body
                    )
                    question = seal(ROOT.public, key, packet)
                    await socket.send_to(question, node.address)
                    with trio.move_on_after(0.1):
                        answer, _ = await socket.receive_from()
                        assert len(answer) <= len(question)
        nursery.cancel_scope.cancel()


async def test_a_stranger_with_a_proven_address_gets_nothing_but_who(
    autojump_clock: MockClock,
) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(3)
        await grid.complete()
        node, key, socket = grid.nodes[0], identity(66), await stranger(grid)
        protocol = protocol_of(node)
        address = ("stranger", 1)
        for kind in (k for k in Kind if k < Kind.ANSWER and k is not Kind.PROBE):
            token = protocol.rpc._tokens.give(key.public, address, trio.current_time())
            body = (
                encode((bytes(20),))
                if kind is not Kind.HELLO
                else encode(((), identity(0).public, 0))
            )
            question = seal(
                ROOT.public, key, Packet(int(kind), bytes(8), protocol.source_node.id, token, body)
            )
            await socket.send_to(question, node.address)
            with trio.fail_after(1):
                answer, _ = await socket.receive_from()
            assert len(answer) <= len(question)
        assert protocol.router.get(Target(key.id)) is None
        nursery.cancel_scope.cancel()


# "nothing signed, ids random"; replays


async def test_a_recorded_datagram_is_worth_nothing_elsewhere(autojump_clock: MockClock) -> None:
    """Replay a datagram to another peer, in another grid and from another address.

    Also replay a goodbye message.
    """
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(3)
        await grid.complete()
        recorded: list[tuple[bytes, tuple[str, int]]] = []
        rpc = protocol_of(grid.nodes[1]).rpc
        send = rpc._socket.send_to

        async def record(data: bytes, address: tuple[str, int]) -> None:
            recorded.append((data, address))
            await send(data, address)

        rpc._socket.send_to = record  # type: ignore[method-assign]
        await grid.nodes[1].publish("test", bytes(20), b"v", 60)
        await trio.sleep(4)
        thief = await stranger(grid)
        victim = grid.nodes[2]
        before = dict(victim.counters)
        for data, _ in recorded:
            await thief.send_to(data, victim.address)
        await trio.sleep(0.5)
        assert victim.counters["misdirected"] - before.get("misdirected", 0) > 0
        assert all(c.ip != "stranger" for c in victim.contacts())
        assert victim.counters["failed"] == 0
        nursery.cancel_scope.cancel()


async def test_a_goodbye_is_heard_once(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        await grid.complete()
        protocol, leaver = protocol_of(grid.nodes[0]), grid.membership(1)
        (known,) = protocol.router
        token = protocol.rpc._tokens.give(
            leaver.identity.public, known.address, trio.current_time()
        )
        packet = Packet(int(Kind.BYE), b"goodbye!", protocol.source_node.id, token, b"")
        goodbye = seal(leaver.grid, leaver.identity, packet)
        socket = protocol_of(grid.nodes[1]).rpc._socket
        await socket.send_to(goodbye, grid.nodes[0].address)
        await until(lambda: not grid.nodes[0].contacts(), 1, 0.001)
        await grid.complete()  # it is still there and says so
        await socket.send_to(goodbye, grid.nodes[0].address)
        await trio.sleep(0.01)
        assert len(grid.nodes[0].contacts()) == 1
        nursery.cancel_scope.cancel()


async def test_two_grids_on_one_network_stay_apart(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(2)
        other_root = identity(500)
        foreign = type(founder()).found(identity(501), other_root, EPOCH_S)
        node = Node(
            membership=foreign,
            network=grid.memory.host("foreign"),  # type: ignore[union-attr]
            address=("foreign", 4743),
            rng=random.Random(9),
            clock=wall_clock,
        )
        await grid.start(9, [grid.nodes[0].address, grid.nodes[1].address], node=node)
        await trio.sleep(20)
        assert node.contacts() == []
        assert grid.knows(0) == grid.knows(1) == 1
        assert grid.nodes[0].counters["bad_signature"] > 0
        nursery.cancel_scope.cancel()


async def test_another_protocol_version_is_dropped_and_counted(autojump_clock: MockClock) -> None:
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        node = await grid.start(0)
        socket = await stranger(grid)
        for version in (0, 2, 2, 255):
            await socket.send_to(MAGIC + bytes([version]) + bytes(300), node.address)
        await trio.sleep(0.1)
        assert node.counters["other_version"] == 4
        assert node.counters["sent"] == 0
        nursery.cancel_scope.cancel()


# "state saved with pickle"


async def test_saved_contacts_are_data_and_a_damaged_file_is_an_empty_one(
    autojump_clock: MockClock, tmp_path: Path
) -> None:
    path = tmp_path / "contacts"
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start(0)
        await grid.start(1, state_path=path)
        await grid.complete()
        grid.stop(1)
        await trio.sleep(1)
        saved = path.read_bytes()
        assert identity(0).public in saved
        assert os.listdir(tmp_path) == ["contacts"]  # nothing half written
        for damaged in (b"", saved[:-3], b"\xc1", b"cos\nsystem\n(S'true'\ntR.", bytes(100_000)):
            path.write_bytes(damaged)
            await grid.start(1, state_path=path)
            await grid.complete()
            grid.stop(1)
            await trio.sleep(1)
        nursery.cancel_scope.cancel()


# "time.monotonic called inside routing and storage"


@pytest.mark.slow
async def test_no_clock_but_the_injected_ones_is_read(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    class NoTime:
        def __getattr__(self, name: str) -> None:
            raise AssertionError(f"time.{name} was read")

    monkeypatch.setattr(kademlia.routing, "time", NoTime())
    monkeypatch.setattr(kademlia.storage, "time", NoTime())
    monkeypatch.setattr(time, "time", NoTime().__getattr__)
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery)
        await grid.start_all(12)
        await grid.nodes[3].publish("test", bytes(20), b"v", 4_000)
        await trio.sleep(60)
        assert len(await grid.nodes[9].lookup(bytes(20))) == 1
        nursery.cancel_scope.cancel()


@pytest.mark.slow
def test_one_seed_gives_one_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two runs on a bad network with the same seed send the same datagrams, byte for byte."""
    monkeypatch.setattr(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)

    async def trace(seed: int) -> list[tuple[float, tuple[str, int], bytes]]:
        seen: list[tuple[float, tuple[str, int], bytes]] = []
        trio._core._run._r.seed(7)
        async with trio.open_nursery() as nursery:
            grid = memory_grid(nursery, seed, loss=0.1, duplicate=0.1, reorder=0.1, jitter_s=0.03)
            world: MemoryNetwork = grid.memory  # type: ignore[assignment]
            send = world._send_datagram

            def record(source: tuple[str, int], data: bytes, target: tuple[str, int]) -> None:
                seen.append((trio.current_time(), target, data))
                send(source, data, target)

            monkeypatch.setattr(world, "_send_datagram", record)
            await grid.start_all(8)
            await grid.nodes[2].publish("test", bytes(20), b"v", 60)
            grid.stop(3, polite=False)
            await trio.sleep(10)
            assert len(await grid.nodes[5].lookup(bytes(20))) == 1
            nursery.cancel_scope.cancel()
        return seen

    def run(seed: int) -> list[tuple[float, tuple[str, int], bytes]]:
        return trio.run(trace, seed, clock=MockClock(autojump_threshold=0))

    first = run(5)
    assert len(first) > 500
    assert run(5) == first != run(6)


async def test_a_process_that_was_stopped_does_not_blame_the_others(
    autojump_clock: MockClock,
) -> None:
    """After SIGSTOP or a long garbage collection, all of a process's timeouts have expired,
    although the answers have already arrived.
    """
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery, latency_s=0)
        await grid.start_all(3)
        await grid.complete(60)
        asker = grid.nodes[0]
        contacts = asker.contacts()
        async with trio.open_nursery() as asking:
            for contact in contacts * 4:
                asking.start_soon(asker.ask_info, contact, 60)
            for _ in range(12):
                await trio.lowlevel.checkpoint()
                autojump_clock.jump(0.8)
        assert all(grid.knows(n) == 2 for n in grid.nodes)
        assert not any(protocol_of(asker).is_missing(contact) for contact in contacts)
        nursery.cancel_scope.cancel()


def test_datagrams_have_a_size_limit() -> None:
    packet = Packet(1, bytes(8), bytes(20), bytes(8), bytes(DATAGRAM_BYTES_MAX))
    with pytest.raises(ValueError, match="limit"):
        seal(ROOT.public, member(founder(), 1).identity, packet)
