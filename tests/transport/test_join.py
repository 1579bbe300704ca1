"""Tests joining a grid with an invite, and every way in which that can fail."""

from __future__ import annotations

import errno
import os
import random
import socket
import struct
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from dht.core.invite import Invite, make_invite
from dht.core.membership import Chain, Membership, MembershipError
from dht.network import Address, RealNetwork
from grid.transport.channel import MAGIC, initiate
from grid.transport.dialling import STAGGER_S
from grid.transport.errors import JoinError, NotAPeer, Refused, RemoteError, WrongGrid
from grid.transport.hello import JOIN, Credentials, HelloInfo
from grid.transport.join.applicant import Applicant
from grid.transport.join.failures import explain
from tests.transport.support import MEMBER, NOW_S, Grid, Peer, World, identity
from tests.transport.test_mesh import peers

JOINER = identity(77)
JOINS_MAX = 8


def invite_to(grid: Grid, *addresses: Address, lifetime_s: int = 3600) -> Invite:
    names = tuple(f"{host}:{port}" for host, port in addresses)
    return make_invite(grid.founder, names, MEMBER, b"", 1, NOW_S, lifetime_s, random.Random(5))[0]


def admit_by(member: Membership) -> Any:
    def admit(invite: bytes, key: bytes) -> Chain:
        return member.admit(key, MEMBER, b"", NOW_S)

    return admit


async def test_joining_through_an_incompatible_release_spends_no_invite(
    clock: Any, world: World, grid: Grid
) -> None:
    async with peers(world, grid, 1, describe=lambda: HelloInfo(version="0.13.0")) as (one,):
        with pytest.raises(JoinError, match=r"runs peergrid 0\.13\.0.*upgrade peergrid there"):
            await Applicant(
                world.network("new"), invite_to(grid, one.address), JOINER, NOW_S
            ).dial()
        assert one.handler.count("admit") == 0


async def test_joins_and_connects(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        await one.mesh.connect(two.id)
        one.handler.admitter = admit_by(one.mesh._membership)
        invite = Invite.decode(invite_to(grid, one.address).encode())
        membership, known, _ = await Applicant(world.network("new"), invite, JOINER, NOW_S).dial()
        assert membership.identity is JOINER
        assert membership.check(membership.chain, NOW_S).key == JOINER.public
        assert known == [one.address, two.address]
        (_, who, (invite_key, key, hello)) = next(
            event for event in one.handler.events if event[0] == "admit"
        )
        assert (who, invite_key, key) == (JOINER.id, invite.key.public, JOINER.public)
        # The joining machine's hello reveals nothing else about it.
        assert (hello.chain, hello.name, hello.address) == ((), "", "")
        assert one.mesh.counters["joins"] == 1


@pytest.mark.parametrize("code", ["expired", "used"])
async def test_a_members_no_is_final(clock: Any, world: World, grid: Grid, code: str) -> None:
    async with peers(world, grid, 2) as (one, two):

        def admit(invite: bytes, key: bytes) -> Chain:
            raise RemoteError(code, f"this invite is {code}: ask for a new one")

        one.handler.admitter, two.handler.admitter = admit, admit_by(two.mesh._membership)
        with pytest.raises(JoinError) as caught:
            await Applicant(
                world.network("new"), invite_to(grid, one.address, two.address), JOINER, NOW_S
            ).dial()
        assert (caught.value.code, caught.value.text) == (
            code,
            f"this invite is {code}: ask for a new one",
        )
        assert one.mesh.counters["joins_refused"] == 1


async def test_certificate_with_a_wrong_signature_is_not_taken(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 1) as (one,):
        *above, leaf = one.mesh._membership.admit(JOINER.public, MEMBER, b"", NOW_S)
        one.handler.admitter = lambda invite, key: (*above, replace(leaf, signature=bytes(64)))
        invite = invite_to(grid, one.address)
        with pytest.raises(JoinError, match="invalid certificate"):
            await Applicant(memory_world.network("new"), invite, JOINER, NOW_S).dial()


async def test_unknown_here_is_tried_elsewhere(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        with pytest.raises(JoinError, match="no such invite") as caught:
            await Applicant(
                world.network("new"), invite_to(grid, one.address, two.address), JOINER, NOW_S
            ).dial()
        assert caught.value.code == "unknown"
        two.handler.admitter = admit_by(two.mesh._membership)
        membership, *_ = await Applicant(
            world.network("new"), invite_to(grid, one.address, two.address), JOINER, NOW_S
        ).dial()
        assert membership.chain[-2].key == two.mesh._membership.identity.public


async def test_dead_addresses_are_passed_over(
    clock: Any, world: World, grid: Grid, refusing: Address
) -> None:
    async with peers(world, grid, 2) as (one, two):
        await two.stop()
        one.handler.admitter = admit_by(one.mesh._membership)
        invite = invite_to(grid, two.address, refusing, one.address)
        _, known, _ = await Applicant(world.network("new"), invite, JOINER, NOW_S).dial()
        assert known[0] == one.address


async def test_nobody_answers(clock: Any, world: World, grid: Grid, refusing: Address) -> None:
    async with peers(world, grid, 1) as (one,):
        await one.stop()
        with pytest.raises(JoinError) as caught:
            await Applicant(
                world.network("new"), invite_to(grid, one.address, refusing), JOINER, NOW_S
            ).dial()
        assert caught.value.code == "unreachable"
        assert f"{one.address[0]}:{one.address[1]} " in str(caught.value)
        assert f"127.0.0.1:{refusing[1]} is an address of this machine itself" in str(caught.value)
        with pytest.raises(JoinError, match="names no address"):
            await Applicant(world.network("new"), invite_to(grid), JOINER, NOW_S).dial()


async def test_silent_address_does_not_delay_a_live_one(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    assert memory_world.memory is not None
    async with peers(memory_world, grid, 2) as (one, two):
        memory_world.memory.partition("new", two.name)
        one.handler.admitter = admit_by(one.mesh._membership)
        start = trio.current_time()
        await Applicant(
            memory_world.network("new"), invite_to(grid, two.address, one.address), JOINER, NOW_S
        ).dial()
        assert trio.current_time() - start < 2 * STAGGER_S


@pytest.mark.parametrize("manner", ["other grid", "mute", "closes"])
async def test_stranger_at_an_address_neither_delays_nor_masks_a_member(
    autojump_clock: Any, memory_world: World, grid: Grid, manner: str
) -> None:
    async with peers(memory_world, grid, 1) as (one,), trio.open_nursery() as nursery:
        one.handler.admitter = admit_by(one.mesh._membership)
        if manner == "other grid":
            address = await Peer(memory_world, Grid(root=2000).member(3), "other").start(nursery)
        else:
            listener = await memory_world.network("other").listen_stream(("other", 0))
            address = listener.address

            async def close_all() -> None:
                while True:
                    await (await listener.accept())[0].aclose()

            if manner == "closes":
                nursery.start_soon(close_all)
        start = trio.current_time()
        invite = invite_to(grid, address, one.address)
        joined = await Applicant(memory_world.network("new"), invite, JOINER, NOW_S).dial()
        assert joined.addresses[0] == one.address
        assert trio.current_time() - start < 2 * STAGGER_S
        nursery.cancel_scope.cancel()


async def test_invite_is_presented_to_one_member_only(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    assert memory_world.memory is not None
    async with peers(memory_world, grid, 2) as members:
        for each in members:
            each.handler.admitter = admit_by(each.mesh._membership)
            memory_world.memory.set_link("new", each.name, latency_s=3 * STAGGER_S)
        invite = invite_to(grid, *(each.address for each in members))
        await Applicant(memory_world.network("new"), invite, JOINER, NOW_S).dial()
        await trio.sleep(10)
        assert sum(each.handler.count("admit") for each in members) == 1


async def test_via_adds_an_address(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 1) as (one,):
        one.handler.admitter = admit_by(one.mesh._membership)
        joined = await Applicant(
            world.network("new"), invite_to(grid), JOINER, NOW_S, via=[one.address]
        ).dial()
        assert joined.addresses == [one.address]


class AtHome(RealNetwork):
    """The addresses of a machine at 192.168.1.9. The tests open no socket with it."""

    def own_hosts(self) -> list[str]:
        return ["192.168.1.9"]

    def is_near(self, host: str) -> bool:
        return host.startswith("192.168.1.")


def failed_with(number: int) -> OSError:
    """Return an error in the form in which `trio.open_tcp_stream` raises it."""
    error = OSError("all attempts to connect failed")
    error.__cause__ = ExceptionGroup("attempts", [OSError(number, os.strerror(number))])
    return error


@pytest.mark.slow
@pytest.mark.parametrize(
    ("host", "error", "cause"),
    [
        ("10.0.0.5", TimeoutError(), "is a private address of another network"),
        ("100.64.0.1", failed_with(errno.ENETUNREACH), "is a private address of another network"),
        ("192.168.1.7", TimeoutError(), "its firewall lets nothing in, or it is on another"),
        ("192.168.1.7", failed_with(errno.EHOSTUNREACH), "is silent"),
        ("192.168.1.7", failed_with(errno.ECONNREFUSED), "refuses the connection (no peer runs"),
        ("192.168.1.7", WrongGrid(), "another grid (another network may use the same private"),
        ("192.168.1.9", failed_with(errno.ECONNREFUSED), "an address of this machine itself"),
        ("203.0.113.7", TimeoutError(), "is silent (the machine is off, or a router or firewall"),
        ("203.0.113.7", NotAPeer(), "answers, but not as a peer does"),
        ("2001:db8::7", failed_with(errno.ENETUNREACH), "this machine has no IPv6 route"),
        ("vm.invalid", socket.gaierror(-2, "unknown"), "host name that can't be resolved"),
    ],
)
def test_error_names_the_likely_cause(host: str, error: Exception, cause: str) -> None:
    assert cause in explain([((host, 4743), error)], AtHome()).text


async def test_another_grid_answers(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, Grid(root=2000), 1) as (foreign,):
        with pytest.raises(JoinError, match="belongs to another grid") as caught:
            await Applicant(
                world.network("new"), invite_to(grid, foreign.address), JOINER, NOW_S
            ).dial()
        assert caught.value.code == "wrong-grid"
        assert foreign.handler.events == []


async def test_another_version_answers(clock: Any, world: World, grid: Grid) -> None:
    """A refusal by a member that doesn't know the invite must not hide the version mismatch."""
    async with peers(world, grid, 1) as (one,), trio.open_nursery() as nursery:
        listener = await world.network("old").listen_stream(world.any_port("old"))

        async def old_peer() -> None:
            stream, _ = await listener.accept()
            await stream.receive_some(100)
            await stream.send_all(struct.pack(">8sH", MAGIC, 7))
            await stream.aclose()

        nursery.start_soon(old_peer)
        with pytest.raises(JoinError, match=r"a newer peergrid.*upgrade peergrid here") as caught:
            await Applicant(
                world.network("new"), invite_to(grid, listener.address, one.address), JOINER, NOW_S
            ).dial()
        assert caught.value.code == "version"
        await listener.aclose()


async def test_expired_invite_sends_nothing(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 1) as (one,):
        with pytest.raises(JoinError, match="has expired"):
            await Applicant(
                world.network("new"), invite_to(grid, one.address), JOINER, NOW_S + 3600
            ).dial()
        assert one.mesh.counters["accepted"] == 0


async def test_stranger_without_the_invites_key(clock: Any, world: World, grid: Grid) -> None:
    """Knowing an invite's public key, which is visible in the DHT, is not enough to join."""
    async with peers(world, grid, 1) as (one,):
        one.handler.admitter = admit_by(one.mesh._membership)
        invite = invite_to(grid, one.address)
        forged = identity(666)
        forged.public = invite.key.public
        credentials = Credentials(
            grid.root.public, JOINER, chain=lambda: (), check=lambda chain: chain[-1]
        )
        stream = await world.network("new").open_stream(one.address)
        with pytest.raises(Exception, match="broke off"):
            await initiate(stream, credentials, JOIN, invite=forged)
        stream = await world.network("new").open_stream(one.address)
        with pytest.raises(Refused, match="no certificate"):
            await initiate(stream, credentials, JOIN)
        assert one.handler.events == []


async def test_false_certificate_is_not_believed(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 1) as (one,):
        for chain in ((), grid.member(5).chain, Grid(root=2000).member(77).chain):
            one.handler.admitter = lambda invite, key, chain=chain: chain
            with pytest.raises(JoinError, match="invalid certificate"):
                await Applicant(
                    world.network("new"), invite_to(grid, one.address), JOINER, NOW_S
                ).dial()


async def test_fault_and_hang_of_the_admitting_peer(
    autojump_clock: Any, memory_world: World, grid: Grid, monkeypatch: Any
) -> None:
    monkeypatch.setattr("grid.transport.reception.JOINS_MAX", JOINS_MAX)
    monkeypatch.setattr("grid.transport.join.applicant.JOIN_AGAIN_S", 0)
    async with peers(memory_world, grid, 1) as (one,):

        def fault(invite: bytes, key: bytes) -> Chain:
            raise MembershipError("this peer may not invite")

        one.handler.admitter = fault
        with pytest.raises(JoinError, match="failed on this invite"):
            await Applicant(
                memory_world.network("new"), invite_to(grid, one.address), JOINER, NOW_S
            ).dial()

        async def hang(invite: bytes, key: bytes, hello: Any) -> Chain:
            await trio.sleep_forever()
            return ()

        one.handler.admit = hang  # type: ignore[method-assign]
        errors: list[str] = []

        async def ask(number: int) -> None:
            try:
                await Applicant(
                    memory_world.network("new"),
                    invite_to(grid, one.address),
                    identity(number),
                    NOW_S,
                ).dial()
            except JoinError as error:
                errors.append(str(error))

        async with trio.open_nursery() as nursery:
            for number in range(JOINS_MAX + 3):
                nursery.start_soon(ask, 700 + number)
        assert sum("too many" in error for error in errors) == 3
        assert sum("in time" in error for error in errors) == JOINS_MAX
