"""Tests eclipse attacks on the DHT, with real nodes in virtual time.

A fifth of the members are hostile and cooperate, and they are the nodes nearest to the target key.
"""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from dht.core.messages import STORED, Stored, Values
from dht.core.records import LIFETIME_S_MAX, Record, make_record
from dht.kademlia.contact import Contact, Target
from dht.kademlia.tuning import Tuning
from dht.node import Node
from tests.dht.world import identity, memory_grid, wall_clock

pytestmark = pytest.mark.slow


QUIET = Tuning(pings_per_s=0.1, pings_per_s_large=0.1)
ATTACKS = ("withhold", "forge", "replay", "mislead", "stall")
PATIENCE_S = 3.0
"""The time for which a joining machine's invite is searched for."""


def forgeries(node: Node, old: Record) -> tuple[Record, ...]:
    """Return invalid records: altered, from a non-member, from another grid, expired, never
    expiring, and for another key.
    """
    grid, own, now_s = node.membership.grid, node.membership.identity, int(wall_clock())
    return (
        replace(old, seq=1 << 62, value=b"forged"),
        make_record(grid, identity(9_999), old.key, old.kind, 1, now_s + 600, b"forged"),
        make_record(bytes(32), own, old.key, old.kind, 1, now_s + 600, b"forged"),
        make_record(grid, own, old.key, old.kind, 1, now_s - 1, b"forged"),
        make_record(grid, own, old.key, old.kind, 1, now_s + 2 * LIFETIME_S_MAX, b"forged"),
        make_record(grid, own, bytes(20), old.kind, 1, now_s + 600, b"forged"),
    )


def corrupt(node: Node, attack: str, named: list[Contact], old: Record, rng: random.Random) -> None:
    """Make a node hostile. It acknowledges records but drops them, and refers other nodes only to
    its allies or to peers that don't exist.
    """
    protocol: Any = node._protocol
    records = {"forge": forgeries(node, old), "replay": (old,)}.get(attack, ())

    def infos(target: bytes, asker: Contact, count: int) -> Any:
        return tuple(
            (contact.key, *contact.address) for contact in rng.sample(named, min(count, len(named)))
        )

    def find_value(sender: Contact, value: Any) -> Values:
        some = tuple(rng.sample(records, min(3, len(records))))
        return Values(
            infos(value.key, sender, 8 if some else 20),
            some,
            value.page + 1 if attack == "stall" else 0,
        )

    protocol._infos, protocol.rpc_find_value, protocol.rpc_store = (
        infos,
        find_value,
        lambda *_: Stored(STORED),
    )


@pytest.mark.parametrize(
    ("peers", "lookups"), [(45, 8), pytest.param(60, 100, marks=pytest.mark.full)]
)
async def test_lookups_are_right_although_the_nearest_fifth_is_hostile(
    autojump_clock: object, peers: int, lookups: int
) -> None:
    rng = random.Random(peers)
    invented = [Contact(rng.randbytes(32), ("nowhere", 1)) for _ in range(200 * peers)]
    right = dict.fromkeys(ATTACKS, 0)
    async with trio.open_nursery() as nursery:
        grid = memory_grid(nursery, tuning=QUIET, latency_s=0.02)
        await grid.start_all(peers)
        await trio.sleep(5)

        async def look_up(node: Node, key: bytes, attack: str) -> None:
            with trio.move_on_after(PATIENCE_S):
                found = [record.value for record in await node.lookup(key)]
                assert b"forged" not in found
                right[attack] += found == [b"new"]

        for attack in ATTACKS:
            key = Target(rng.randbytes(20))
            nodes = sorted(
                grid.nodes.values(), key=lambda node: key.distance_to(node._protocol.source_node)
            )
            hostile, honest = nodes[: peers // 5], nodes[peers // 5 :]
            allies, issuer = [node._protocol.source_node for node in hostile], rng.choice(honest)
            old = issuer._sign(key.id, "test", 1, b"old", wall_clock() + 600)
            named = sorted(invented, key=key.distance_to)[:200] if attack == "mislead" else allies
            for node in hostile:
                corrupt(node, attack, named, old, rng)
            with trio.move_on_after(PATIENCE_S):
                await issuer.publish("test", key.id, b"new", 600)
            async with trio.open_nursery() as readers:
                for node in rng.choices([node for node in honest if node is not issuer], k=lookups):
                    readers.start_soon(look_up, node, key.id, attack)
            for node in hostile:
                del node._protocol._infos, node._protocol.rpc_find_value, node._protocol.rpc_store
        hidden, *others = sorted(
            nodes, key=lambda node: allies[0].distance_to(node._protocol.source_node)
        )
        for node in others[: peers // 5]:
            corrupt(
                node,
                "withhold",
                [each._protocol.source_node for each in others[: peers // 5]],
                old,
                rng,
            )
        right["hide a peer"] = 0
        for node in rng.choices(others[peers // 5 :], k=lookups):
            node._protocol.router.remove_contact(allies[0])
            right["hide a peer"] += await node.locate(hidden.membership.identity.id) == allies[0]
        assert sum(node.counters["disbelieved_record"] for node in grid.nodes.values())
        nursery.cancel_scope.cancel()
    print(f"right of {lookups}: {right}")
    assert min(right.values()) >= 0.99 * lookups
