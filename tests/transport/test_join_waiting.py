"""Tests joining in the other direction: the new machine waits, and a member dials it."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio

from dht.core.invite import Invite
from dht.core.membership import Chain
from grid.transport.errors import JoinError, RemoteError
from grid.transport.hello import Hello
from grid.transport.join import admitting
from grid.transport.join.applicant import Applicant, Joined
from grid.transport.join.waiting import CALLERS_MAX, wait
from grid.transport.limits import CONNECT_S
from tests.transport.support import NOW_S, Grid, Peer, World
from tests.transport.test_join import JOINER, admit_by, invite_to
from tests.transport.test_mesh import peers

WAITS_AT = ("new", 4743)


class Newcomer:
    """A machine that waits at `WAITS_AT`."""

    def __init__(self) -> None:
        self.reasons: list[str] = []
        self.ended = trio.Event()
        self.outcome: Joined | JoinError | None = None

    async def run(self, world: World, invite: Invite, patience_s: float, after_s: float) -> None:
        await trio.sleep(after_s)
        network = world.network("new")
        listener = await network.listen_stream(WAITS_AT)
        try:
            self.outcome = await wait(
                Applicant(network, invite, JOINER, NOW_S, name="laptop"),
                listener,
                patience_s,
                lambda error: self.reasons.append(error.text),
            )
        except JoinError as error:
            self.outcome = error
        await listener.aclose()
        self.ended.set()

    async def result(self) -> Any:
        with trio.fail_after(7200):
            await self.ended.wait()
        return self.outcome


@asynccontextmanager
async def waiting(
    world: World, grid: Grid, *, patience_s: float = math.inf, after_s: float = 0, **terms: Any
) -> AsyncIterator[tuple[Peer, Newcomer]]:
    """Run an inviter whose firewall lets nothing in, and a newcomer that has its invite."""
    assert world.memory is not None
    async with peers(world, grid, 1) as (inviter,), trio.open_nursery() as nursery:
        world.memory.host(inviter.name).firewalled = True
        inviter.handler.admitter = admit_by(inviter.mesh._membership)
        invite, newcomer = invite_to(grid, inviter.address, WAITS_AT, **terms), Newcomer()
        world.network("new")
        nursery.start_soon(newcomer.run, world, invite, patience_s, after_s)
        yield inviter, newcomer
        nursery.cancel_scope.cancel()


async def admit(inviter: Peer) -> Hello:
    return await admitting.admit(inviter.mesh, inviter.world.network(inviter.name), WAITS_AT)


@pytest.mark.slow
@pytest.mark.parametrize("later_s", [-10, 1, CONNECT_S, 300])
async def test_member_dials_sooner_or_later(
    autojump_clock: Any, memory_world: World, grid: Grid, later_s: float
) -> None:
    async with waiting(memory_world, grid, after_s=max(0, -later_s)) as (inviter, newcomer):
        await trio.sleep(max(0, later_s))
        hello = await admit(inviter)
        assert hello.claim is not None
        assert (hello.id, hello.claim.name) == (JOINER.id, "laptop")
        joined = await newcomer.result()
        assert joined.membership.check(joined.membership.chain, NOW_S).key == JOINER.public
        assert joined.addresses == [inviter.address]
        assert inviter.handler.count("admit") == 1


async def test_addresses_are_still_dialled(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    assert memory_world.memory is not None
    async with waiting(memory_world, grid) as (inviter, newcomer):
        await trio.sleep(100)
        (reason,) = newcomer.reasons
        assert "new:4743 is an address of this machine itself, and refuses" in reason
        memory_world.memory.host(inviter.name).firewalled = False
        assert isinstance(await newcomer.result(), Joined)


@pytest.mark.slow
async def test_strangers_neither_end_nor_block_the_wait(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with waiting(memory_world, grid) as (inviter, newcomer):
        async with peers(memory_world, Grid(root=2000), 2) as strangers:
            foreign = next(each for each in strangers if each.name != inviter.name)
            with pytest.raises(JoinError, match="waits with an invite to another grid"):
                await admit(foreign)
            assert foreign.handler.events == []
        network = memory_world.network("stranger")
        for noise in (b"GET / HTTP/1.1\r\n\r\n", b"\xf0grid\r\n\x1a\x00\x07"):
            await (await network.open_stream(WAITS_AT)).send_all(noise)
        mute = [await network.open_stream(WAITS_AT) for _ in range(2 * CALLERS_MAX)]
        while await mute[0].receive_some():
            pass
        start = trio.current_time()
        assert start < 1, "the oldest connection was not closed to make room"
        await admit(inviter)
        assert isinstance(await newcomer.result(), Joined)
        assert trio.current_time() - start < 0.1


@pytest.mark.parametrize(("code", "is_final"), [("used", True), ("unknown", False)])
async def test_both_sides_learn_of_a_refusal(
    autojump_clock: Any, memory_world: World, grid: Grid, code: str, is_final: bool
) -> None:
    def refuse(invite: bytes, key: bytes) -> Chain:
        raise RemoteError(code, f"this invite is {code}")

    async with waiting(memory_world, grid) as (inviter, newcomer):
        inviter.handler.admitter = refuse
        with pytest.raises(JoinError, match=f"new:4743 was not admitted: this invite is {code}"):
            await admit(inviter)
        await trio.sleep(60)
        assert getattr(newcomer.outcome, "code", None) == (code if is_final else None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("terms", "code"), [({"patience_s": 600}, "unreachable"), ({"lifetime_s": 600}, "expired")]
)
async def test_wait_ends(
    autojump_clock: Any, memory_world: World, grid: Grid, terms: dict[str, int], code: str
) -> None:
    async with waiting(memory_world, grid, **terms) as (_, newcomer):
        assert (await newcomer.result()).code == code
        assert 600 <= trio.current_time() < 620


async def test_nobody_waits_there(autojump_clock: Any, memory_world: World, grid: Grid) -> None:
    async with waiting(memory_world, grid, after_s=1000) as (inviter, _):
        with pytest.raises(JoinError, match="no machine waits to join there: new:4743 refuses"):
            await admit(inviter)


async def test_running_member_is_connected_instead(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 2) as (one, two):
        hello = await admitting.admit(one.mesh, memory_world.network(one.name), two.address)
        assert hello.chain
        assert one.mesh.connected() == [two.id]
