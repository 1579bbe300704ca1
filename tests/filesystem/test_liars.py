"""Tests grid:// when its machines have the role `worker`, and one of them runs dishonest code.

The dishonest machine takes part in no job.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from dht.core.membership import ROLES, Membership
from grid.filesystem import leader_claims, views
from grid.filesystem import messages as asked
from grid.filesystem.catalogue import Catalogue, decode
from grid.filesystem.events import Event, Outcome, Remove, Rename
from grid.filesystem.group import ALONE_S, CATALOGUE
from grid.filesystem.holdings import LEASE_S
from grid.filesystem.peers import NoAnswer
from grid.ipc import file_requests
from grid.protocol.messages import Mail, encode
from grid.replication.raft import messages as raft
from tests.doubles.material import MEMBERSHIP, NOW_S, THIEF
from tests.filesystem.test_catalogue import do, merge
from tests.filesystem.world import Host, World, until

pytestmark = pytest.mark.slow


FILES = {"a": b"1", "b": b"2"}


async def grid_with_liar(world: World, replica: bool) -> tuple[Host, Host]:
    """Return the leader and the liar.

    The liar is one of three replicas if `replica` is true, and a sixth machine otherwise.
    """
    hosts = await world.add(3 if replica else 6, workers=True)
    await hosts[0].put(FILES)
    leader = next(
        host for host in hosts if host.node.group.replica and host.node.group.replica.has_lease()
    )
    return leader, next(
        host for host in hosts if host is not leader and bool(host.node.group.replica) == replica
    )


async def assert_unchanged(world: World, liar: Host) -> None:
    for host in world.hosts.values():
        if host.running and host is not liar:
            assert await host.files() == FILES


@pytest.mark.parametrize("replica", [True, False])
@pytest.mark.parametrize("history", [bytes(10), None], ids=["older", "same"])
async def test_a_worker_does_not_lead_by_its_own_word(
    world: World, autojump_clock, replica: bool, history: bytes | None
) -> None:
    leader, liar = await grid_with_liar(world, replica)
    true, node = leader.node.group.replica, raft.NodeId(liar.id, 1)
    claim = asked.Standing(
        history or true.history, node, liar.id, (node,), (99, 99), provisional=False
    )
    await trio.sleep(LEASE_S + 1)

    async def answer(peer: bytes, request: Any) -> Any:
        status = replace(await liar.node._status(peer, None), standing=claim)
        return {asked.Survey: status, asked.Seen: True, asked.List: asked.Page()}.get(type(request))

    liar.node._answer = answer
    await world.add(1)
    release = asked.Release(tuple(true.state.contents), trio.current_time())
    for victim in liar.connected():
        await liar.node.peers.ask(victim, asked.Survey(claim), Any)
        with suppress(NoAnswer):
            await liar.node.peers.ask(victim, asked.Enlist(claim.history, 99), Any)
            assert replica
        with pytest.raises(NoAnswer):
            await liar.node.peers.ask(victim, release)
    await trio.sleep(3)
    assert true.has_lease()
    assert claim not in leader_claims.believed(
        await leader.node.peers.survey(), leader.node.peers.may_submit
    )
    assert await list(world.hosts.values())[-1].files() == FILES


@pytest.mark.parametrize(
    "replica",
    [True, False],
    ids=["a replica while the leader lives", "an outsider when it has died"],
)
async def test_a_worker_installs_no_catalogue_of_its_own(
    world: World, autojump_clock, replica: bool
) -> None:
    leader, liar = await grid_with_liar(world, replica)
    told, data = leader.node.group.replica.standing, Catalogue().encode()
    own = liar.node.group.replica
    node, members = (
        (own.raft.node, own.raft.log.config.members)
        if replica
        else (raft.NodeId(liar.id, 1), told.members)
    )
    snapshot = raft.encode(
        raft.InstallSnapshot(99, 999, 99, raft.config_of({node, *members}), 0, len(data), data)
    )
    if not replica:
        leader.kill()
    for _ in range(100):
        for to in members:
            liar.post(
                to.peer,
                encode(Mail(CATALOGUE, told.history, node.incarnation, to.incarnation, snapshot)),
            )
        await trio.sleep(0.05)
    await assert_unchanged(world, liar)


@pytest.mark.parametrize("who", ["replica", "outsider", "prophet"])
async def test_a_history_that_a_worker_brings_destroys_nothing(
    world: World, autojump_clock, who: str
) -> None:
    leader, liar = await grid_with_liar(world, who != "outsider")
    if who != "outsider":
        with pytest.raises(NoAnswer):
            await liar.node.peers.ask(
                leader.id, asked.Commit(Event(b"", merge(Catalogue()))), Outcome
            )
        liar.post = lambda peer, data, urgent: None
        await trio.sleep(ALONE_S)
    for history, operation in (
        (b"x", Rename("a", "b")),
        (b"y", Remove(("lost+found",), recursive=True)),
    ):
        claimed = decode(leader.node.group.replica.state.encode())
        assert do(claimed, operation, history) == 0
        if who == "prophet":
            claimed.clock[leader.node.group.replica.history + b"10"] = 1 << 40
        await liar.node.peers.ask(leader.id, asked.Commit(Event(history, merge(claimed))), Outcome)
    found = {path.split(".")[0]: data for path, data in (await leader.files()).items()}
    replaced = {"b": b"1", "lost+found/a": b"1", "lost+found/b": b"2"}
    assert found == (replaced if who != "prophet" else FILES | {"lost+found/b": b"1"})


async def test_not_even_the_leader_makes_up_a_view(world: World, autojump_clock) -> None:
    (host,) = await world.add(1)
    await host.put({"views/a.json": b"1", "views/b.json": b"2"})

    async def is_signed() -> bool:
        return (await host.ask(file_requests.List("views/a.json", 0)))[0][0][-1]

    assert await is_signed()
    files = host.node.group.replica.state.files
    a, b = files.values()
    worker = Membership(
        MEMBERSHIP.grid, THIEF, MEMBERSHIP.admit(THIEF.public, ROLES["worker"], b"", NOW_S)
    )
    for signature in (
        b"",
        b"nonsense",
        a.signature,
        b.signature,
        views.sign("views/a.json", b.blob, worker),
    ):
        files["views/a.json"] = replace(b, signature=signature)
        assert not await is_signed()


@pytest.mark.parametrize(("laptops", "workers"), [(1, 1), (1, 3), (2, 1), (4, 1)])
async def test_workers_write_while_the_laptops_are_closed(
    world: World, autojump_clock, laptops: int, workers: int
) -> None:
    closed, (server, *_) = await world.add(laptops), await world.add(workers, workers=True)
    await closed[0].put(FILES)
    for host in closed:
        host.kill()
    await server.put({"a": b"new"})
    await server.ask(file_requests.Remove(("b",), recursive=False))
    for host in closed[:2]:
        await host.start()
    rows, _, _ = await closed[0].ask(file_requests.List("", -1))
    assert [row[:2] for row in rows if not row[0].startswith("lost+found/")] == [["a", 3]]
    await world.heal()


async def test_workers_that_never_met_the_others_lose_no_file(world: World, autojump_clock) -> None:
    a, b = await world.add(2, workers=True)
    b.side = 1
    await a.put({"a": b"1"})
    await b.put({"b": b"2"})
    await world.heal()
    assert await b.files() == {"a": b"1", "b": b"2"}


async def test_a_laptop_finds_what_workers_wrote_that_it_never_met(
    world: World, autojump_clock
) -> None:
    (laptop,), (first,) = await world.add(1), await world.add(1, workers=True)
    await laptop.put(FILES)
    laptop.side = 1
    await laptop.put({"c": b"3"})
    (second,) = await world.add(1, workers=True)
    await second.put({"a": b"new"})
    first.kill()
    await second.put({"d": b"4"})
    laptop.side = 0
    await until(lambda: (replica := second.node.group.replica) and "c" in replica.state.files)
    assert (await laptop.files()).items() >= {"a": b"new", "b": b"2", "c": b"3", "d": b"4"}.items()


async def test_three_outlive_a_death_after_one_has_run_ahead_in_term(
    world: World, autojump_clock
) -> None:
    leader, ahead = await grid_with_liar(world, replica=True)
    before, log = ahead.node.group.replica.raft, leader.node.group.replica.raft.log
    before._new_term(5)
    await until(lambda: before.node not in log.config.voters)
    await leader.put({"late": b""})
    leader.kill()
    await ahead.put({"lock": b""}, overwrite=False)
    assert await ahead.files() == FILES | {"late": b"", "lock": b""}
