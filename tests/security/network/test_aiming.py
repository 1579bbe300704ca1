"""A member tries to aim a peer's connections at a third machine, or names hosts that can't exist.

A member has always been able to name its own address falsely. These tests check that relays and
direct paths add only a small, rate-limited amount to that.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count
from typing import Any

import pytest
import trio

from dht.address import format_address
from dht.core.rates import source_of
from grid.peer.network.locations import Location
from grid.protocol import codec
from grid.transport import blob_reader
from grid.transport.errors import RemoteError, TransportError
from grid.transport.frames import DIAL_ME
from grid.transport.hello import Credentials
from grid.transport.limits import LISTED_MAX
from grid.transport.paths import direct, paths, routes
from grid.transport.paths.messages import DialBack, DialledBack, GoDirect, GoingDirect, Neighbours
from tests.security.network.homes import BYSTANDER, Machine, homes, ticket
from tests.security.network.test_relays import outcomes
from tests.transport.support import hang_up

pytestmark = pytest.mark.slow


ODD_HOSTS = ["::1\0junk", "a b", "\x1b[2J", "ü" * 64, "[bystander]"]


def claim_to_see(liar: Machine, seen: str) -> None:
    credentials = liar.mesh.credentials
    credentials.hello = lambda purpose, invite=None, *_, **__: Credentials.hello(
        credentials, purpose, invite, seen
    )


async def test_a_dial_back_goes_only_to_the_callers_own_address(autojump_clock: Any) -> None:
    async with homes() as net:
        net.mallory.offers = (format_address(BYSTANDER),)
        net.mallory.address = BYSTANDER
        await hang_up(net.mallory.mesh, net.relay.id)
        dialled = []

        async def ask(number: int) -> None:
            answer = await net.mallory.ask(net.relay, DialBack(BYSTANDER[1]))
            dialled.append(codec.decode(answer, DialledBack).endpoint)

        assert (await outcomes(50, ask))["busy"] == 50 - paths.DIAL_BACKS[1]
        assert dialled == [("mallory-home", BYSTANDER[1])] * paths.DIAL_BACKS[1]
        assert net.bothered == 0
        # On a relayed connection, the address that Bob sees is the relay's.
        await trio.sleep(1)
        with pytest.raises(RemoteError, match="needs a direct control connection"):
            await net.mallory.ask(net.bob, DialBack(1))


@pytest.mark.parametrize("leads", [True, False], ids=["as the leader", "as the other side"])
async def test_new_links_give_a_member_no_more_attempts_to_move(
    autojump_clock: Any, leads: bool
) -> None:
    async with homes() as net:
        hostile, victim = (net.mallory, net.bob) if leads else (net.bob, net.mallory)
        numbers = count()

        async def lead(link: Any) -> None:
            with suppress(TransportError):
                await hostile.ask(victim, GoDirect(ticket(next(numbers)), (BYSTANDER,)))

        async def follow(*_: Any) -> GoingDirect:
            return GoingDirect((BYSTANDER,), 0)

        hostile.mesh.paths._direct.lead, hostile.mesh.paths._direct.follow = lead, follow
        began_s = trio.current_time()
        for _ in range(15):
            await hostile.mesh.connect(victim.id)
            await trio.sleep(0.1)
            await hang_up(hostile.mesh, victim.id)
        per_s, burst = direct.ATTEMPTS
        most = burst + per_s * (trio.current_time() - began_s)
        await trio.sleep(2 * direct.ATTEMPT_S + 1)
        assert burst <= net.bothered <= most < 15
        assert len(victim.mesh.paths.tickets) == 0
        assert net.streams(victim) == 1


async def test_requests_to_be_dialled_are_throttled(autojump_clock: Any) -> None:
    async with homes() as net:
        net.mallory.offers = (format_address(BYSTANDER),)
        await hang_up(net.mallory.mesh, net.relay.id)
        link = await net.mallory.link_to(net.relay)
        found = await outcomes(200, lambda _: link.request(b"", DIAL_ME))
        assert found["busy"] == 200 - blob_reader.REVERSE_DIALS[1]
        assert net.bothered == blob_reader.REVERSE_DIALS[1]


async def test_made_up_neighbours_fill_a_bounded_table_and_few_are_contacted(
    autojump_clock: Any,
) -> None:
    async with homes() as net:
        contacted = []
        net.relay.mesh.on_route = lambda key, address: contacted.append(address)
        for batch in range(3):
            keys = range(batch * 1_500, (batch + 1) * 1_500)
            added = tuple((key.to_bytes(32), BYSTANDER) for key in keys)
            await net.mallory.tell(net.relay, Neighbours(whole=False, added=added, removed=()))
        await trio.sleep(0.2)
        assert len(net.relay.mesh.paths.routes._beyond[net.mallory.id]) == LISTED_MAX
        assert 0 < len(contacted) <= routes.REPORTED[1]
        assert len(net.bob.mesh.paths.routes.beyond()) == 3, "the claims are not passed on"


async def test_a_member_hides_no_peer_by_saying_that_its_address_is_ours(
    autojump_clock: Any,
) -> None:
    async with homes() as net:
        net.alice.offers = (format_address(net.relay.address),)  # She believes a false `seen`.
        await hang_up(net.alice.mesh, net.relay.id)
        await net.alice.mesh.connect(net.relay.id)
        assert net.alice.mesh.path(net.relay.id).address == net.relay.address
        await trio.sleep(1)


async def test_hosts_that_can_not_exist_are_neither_used_nor_passed_on(autojump_clock: Any) -> None:
    async with homes() as net:
        odd = tuple((host, 80) for host in ODD_HOSTS)
        zoned = ("fe80::1%eth0", 80)
        contacted, punched = [], []
        net.relay.mesh.on_route = lambda key, address: contacted.append(address)
        added = tuple((key.to_bytes(32), each) for key, each in enumerate((*odd, zoned)))
        await net.mallory.tell(net.relay, Neighbours(whole=True, added=added, removed=()))
        await trio.sleep(0.1)
        assert contacted == [zoned]

        host = net.network.host("bob")
        connect = host.open_stream_from
        host.open_stream_from = lambda port, to: punched.append(to) or connect(port, to)
        net.mallory.mesh.paths._direct.lead = lambda link: link.ended.wait()
        await net.mallory.ask(net.bob, GoDirect(ticket(1), (*odd[:3], zoned)))
        await trio.sleep(1)
        assert set(punched) & {*odd, zoned} == {zoned}

        # A host that is too long for an endpoint would make the relay's own messages malformed.
        claim_to_see(net.mallory, f"{'x' * 200}:80")
        await hang_up(net.mallory.mesh, net.relay.id)
        await net.mallory.mesh.connect(net.relay.id)
        await trio.sleep(1)
        assert net.relay.mesh.paths.seen_hosts() == []

    location = Location((*odd, ("x" * 200, 80), zoned), tuple((bytes(20), each) for each in odd))
    assert codec.decode(codec.encode(location.checked()), Location) == Location((zoned,), ())
    assert [source_of(host) for host in ODD_HOSTS] == ODD_HOSTS
