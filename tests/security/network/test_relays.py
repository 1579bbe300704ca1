"""Hostile members, relays and strangers on relayed paths, in virtual time.

Each test ends with the checks of `homes`: nothing has failed internally, and others are served.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from grid.protocol import codec
from grid.transport.channel import initiate, respond
from grid.transport.errors import PeerUnreachable, Refused, RemoteError, TransportError
from grid.transport.frames import MOVE, PATH_NOTE, Frame
from grid.transport.hello import PEER, TICKET
from grid.transport.limits import CONNECT_S, DEAD_S
from grid.transport.paths import datagrams, paths, relay, tickets
from grid.transport.paths.messages import (
    Datagram,
    GoDirect,
    IncomingCircuit,
    Neighbours,
    OpenCircuit,
    RelayedDatagram,
)
from simulations.doubles.streams import STREAM_BUFFER_BYTES
from tests.security.network.homes import Machine, homes, ticket
from tests.transport.support import Grid

pytestmark = pytest.mark.slow


MALFORMED = [
    b"",
    b"\xc1",
    codec.encode([99]),
    codec.encode([1, b"short", bytes(20)]),
    codec.encode([3, ticket(1), [["host", 1]] * 5]),
    codec.encode([4, 0]),
    codec.encode([5, True, [[bytes(32), ["x" * 65, 1]]], []]),
    codec.encode([6, bytes(20), bytes(1 << 16)]),
]


async def outcomes(count: int, request: Callable[[int], Awaitable[object]]) -> Counter[str]:
    """Make `count` numbered requests at once, and count "ok" and the codes of the errors."""
    found: Counter[str] = Counter()

    async def make(number: int) -> None:
        try:
            await request(number)
            found["ok"] += 1
        except RemoteError as error:
            found[error.code] += 1

    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(make, number)
    return found


async def test_malformed_requests_are_refused_and_malformed_notes_end_one_connection(
    autojump_clock: Any,
) -> None:
    async with homes() as net:
        for victim in (net.relay, net.bob):
            for data in MALFORMED:
                link = await net.mallory.link_to(victim)
                with pytest.raises(RemoteError) as refusal:
                    await net.mallory.ask(victim, data)
                assert refusal.value.code == "garbled"
                await net.mallory.tell(victim, data)
                await trio.sleep(1)
                assert link.ended.is_set()
            assert victim.mesh.counters["malformed"] == 2 * len(MALFORMED)
        assert net.relay.handler.kinds(net.alice.id) == ["up"]


async def test_a_flood_of_requests_is_throttled_and_leaves_nothing_behind(
    autojump_clock: Any,
) -> None:
    async with homes() as net:

        async def ask(number: int) -> None:
            await net.mallory.ask(net.relay, IncomingCircuit(ticket(number)))

        found = await outcomes(500, ask) + await outcomes(500, lambda number: ask(500 + number))
        assert found == {"ok": tickets.MEETINGS_OF_PEER_MAX, "busy": 1_000 - found["ok"]}
        assert net.relay.mesh.counters["throttled"] >= 1_000 - paths.REQUESTS[1] - 2
        await net.check_others_are_served()
        await trio.sleep(3 * CONNECT_S)
        assert len(net.relay.mesh.paths.tickets) == 0


@pytest.mark.parametrize(
    "frames",
    [
        [Frame(MOVE, 0, b"")],
        [Frame(MOVE, 0, b"")] * 1_000,
        [
            Frame(MOVE, 7, b"payload"),
            Frame(PATH_NOTE, 0, codec.encode(Neighbours(whole=True, added=(), removed=()))),
        ],
    ],
    ids=["one", "many", "before a note"],
)
async def test_a_move_that_was_not_agreed_ends_only_that_connection(
    autojump_clock: Any, frames: list[Frame]
) -> None:
    async with homes() as net:
        for victim in (net.bob, net.relay):
            link = await net.mallory.link_to(victim)
            link._moving.set()  # Her own end must not be the one that gives up.
            for frame in frames:
                link.outbox.force(frame)
            await net.check_others_are_served()
            await victim.handler.until(
                lambda victim=victim: "down" in victim.handler.kinds(net.mallory.id), DEAD_S + 1
            )
            whys = [why for kind, _, why in victim.handler.events if kind == "down"]
            assert any("never arrived" in why for why in whys)


async def test_a_direct_connection_is_not_moved_and_circuits_do_not_nest(
    autojump_clock: Any,
) -> None:
    async with homes() as net:
        with pytest.raises(RemoteError, match="is direct"):
            await net.mallory.ask(net.relay, GoDirect(ticket(1), ()))
        net.bob.relays = True
        for request in (OpenCircuit(ticket(2), net.relay.id), IncomingCircuit(ticket(3))):
            with pytest.raises(RemoteError, match="needs a direct control connection"):
                await net.mallory.ask(net.bob, request)
        async with net.bob.mesh.paths.tickets.expect(net.mallory.id, ticket(4)):
            stream = await net.mallory.circuit(net.relay, net.bob, 5)
            with pytest.raises(Refused, match="does not expect"):
                await initiate(stream, net.mallory.mesh.credentials, TICKET, ticket=ticket(4))


async def test_unknown_stolen_and_used_tickets_open_nothing(autojump_clock: Any) -> None:
    async with homes() as net:
        await net.alice.ask(net.relay, OpenCircuit(ticket(1), net.bob.id))
        for guess in (b"", ticket(1), ticket(2)):
            with pytest.raises(Refused, match="does not expect"):
                await net.mallory.redeem(net.relay, guess)
        leg = await net.alice.redeem(net.relay, ticket(1))
        await initiate(leg.unwrap(), net.alice.mesh.credentials, PEER, expected=net.bob.id)
        with pytest.raises(Refused, match="does not expect"):
            await net.alice.redeem(net.relay, ticket(1))


async def test_circuits_lead_only_to_other_neighbours_of_a_willing_relay(
    autojump_clock: Any,
) -> None:
    async with homes() as net:
        for target in (net.mallory.id, net.relay.id, bytes(20)):
            with pytest.raises(RemoteError, match="not connected"):
                await net.mallory.ask(net.relay, OpenCircuit(ticket(1), target))
        with pytest.raises(RemoteError, match="does not relay"):
            await net.relay.ask(net.bob, OpenCircuit(ticket(1), net.alice.id))
        assert len(net.relay.mesh.paths.relay) == len(net.relay.mesh.paths.tickets) == 0
        assert net.relay.mesh.counters["dials"] == net.relay.located == 0


async def test_a_receiver_that_never_reads_costs_the_relay_one_chunk(autojump_clock: Any) -> None:
    async with homes() as net:
        held, sent = [], 0

        async def hold(stream: Any, path: Any) -> None:
            held.append(stream)

        net.mallory.mesh.paths._welcome = hold
        stream = await net.alice.circuit(net.relay, net.mallory, 1)
        with trio.move_on_after(5):
            while sent < 100 << 20:
                await stream.send_all(bytes(1 << 12))
                sent += 1 << 12
        # Each leg's buffer stands for the kernel's. The rest is in the relay's process.
        assert STREAM_BUFFER_BYTES < sent <= 2 * STREAM_BUFFER_BYTES + relay.CHUNK_BYTES + (1 << 13)
        assert len(held) == len(net.relay.mesh.paths.relay) == 1
        await trio.sleep(relay.SILENT_S)
        assert len(net.relay.mesh.paths.relay) == 0
        assert net.streams(net.relay) == 3


async def test_one_member_can_not_shut_others_out_of_a_target(autojump_clock: Any) -> None:
    async with homes() as net:
        found = await outcomes(300, lambda number: net.mallory.circuit(net.relay, net.bob, number))
        assert found == {"ok": relay.CIRCUITS_OF_PAIR[1], "busy": 300 - found["ok"]}
        await net.check_others_are_served()


async def test_a_member_has_only_its_share_of_circuits(
    autojump_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "CIRCUITS_OF_MEMBER_MAX", 3)
    monkeypatch.setattr(relay, "CIRCUITS_MAX", 5)
    async with homes() as net:

        async def open_many(machine: Machine) -> Counter[str]:
            return await outcomes(
                9, lambda number: machine.ask(net.relay, OpenCircuit(ticket(number), net.bob.id))
            )

        assert await open_many(net.mallory) == {"ok": 3, "busy": 6}
        assert await open_many(net.alice) == {"ok": 2, "busy": 7}
        assert net.bob.mesh.counters["accepted"] == 0, "the target pays only after the caller has"
        await trio.sleep(2 * CONNECT_S + 1)
        assert len(net.relay.mesh.paths.relay) == len(net.relay.mesh.paths.tickets) == 0


async def test_a_flood_of_datagrams_is_cut_down_and_others_get_through(autojump_clock: Any) -> None:
    async with homes() as net:
        heard: Counter[tuple[bytes, bytes]] = Counter()
        net.bob.mesh.paths.datagrams.receive = lambda data, origin: heard.update(
            [(origin.sender, origin.carrier)]
        )
        began_s = trio.current_time()
        for _ in range(30):
            for _ in range(100):
                await net.mallory.tell(net.relay, Datagram(net.bob.id, b"flood"))
            # A relay passes on only `Datagram`, whose origin it fills in itself.
            await net.mallory.tell(net.relay, RelayedDatagram(net.alice.id, b"forged"))
            net.alice.mesh.paths.datagrams.send(net.bob.id, b"ping", 0)
            await trio.sleep(0.01)
        per_s, burst = datagrams.FORWARDED
        most = burst + per_s * (trio.current_time() - began_s)
        assert burst <= heard[net.mallory.id, net.relay.id] <= most
        assert heard[net.alice.id, net.relay.id] == 30


async def test_datagrams_for_a_stalled_member_are_dropped(autojump_clock: Any) -> None:
    async with homes() as net:
        net.network.partition("relay", "mallory", one_way=True)
        for _ in range(datagrams.FORWARDED[1]):
            await net.alice.tell(net.relay, Datagram(net.mallory.id, bytes(1_000)))
        await trio.sleep(1)
        assert len((await net.relay.link_to(net.mallory)).outbox) == datagrams.QUEUED_FRAMES_MAX


async def test_a_relay_reads_nothing_and_its_changes_are_noticed(autojump_clock: Any) -> None:
    async with homes() as net:
        seen, flips = bytearray(), [0]
        copy = net.relay.mesh.paths.relay._copy

        class Tampered:
            def __init__(self, sink: Any) -> None:
                self._sink, self.send_eof = sink, sink.send_eof

            async def send_all(self, data: bytes) -> None:
                seen.extend(data)
                await self._sink.send_all(data[:-1] + bytes([data[-1] ^ flips[0]]))

        net.relay.mesh.paths.relay._copy = lambda source, sink, *rest: copy(
            source, Tampered(sink), *rest
        )
        secret = b"the password is swordfish" * 100
        assert await net.alice.mesh.request(net.bob.id, secret, 2) == secret
        assert len(seen) > 2 * len(secret)
        assert b"swordfish" not in seen
        flips[0] = 1
        await net.alice.mesh.send(net.bob.id, secret)
        await net.bob.handler.until(net.bob.handler.got("down", 1))
        assert "altered" in net.bob.handler.events[-1][2]
        assert net.bob.handler.messages() == []
        flips[0] = 0


async def test_a_relay_can_not_pose_as_the_target(
    autojump_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with homes() as net:
        revealed = []

        async def answer_itself(circuit: Any, caller: Any, target: Any, near: Any) -> None:
            async with near:
                with suppress(TransportError):
                    leg = (await near.take()).unwrap()
                    revealed.append(await respond(leg, net.relay.mesh.credentials))

        with monkeypatch.context() as patch:
            patch.setattr(net.relay.mesh.paths.relay, "_run", answer_itself)
            with pytest.raises(PeerUnreachable, match="another peer answers"):
                await net.alice.mesh.connect(net.bob.id)
        assert revealed == []
        await trio.sleep(1)


async def test_a_stranger_gets_no_leg_even_with_a_members_ticket(autojump_clock: Any) -> None:
    async with homes() as net:
        await net.alice.ask(net.relay, OpenCircuit(ticket(1), net.bob.id))
        for chain in ((), Grid(root=2_000).member(9).chain, net.alice.membership.chain):
            stranger = net.grid.credentials(9, chain=lambda chain=chain: chain)
            for purpose in (PEER, TICKET):
                stream = await net.network.host("stranger").open_stream(net.relay.address)
                with pytest.raises(Refused, match="not a member"):
                    await initiate(stream, stranger, purpose, ticket=ticket(1))
            # A member can lend its circuit, but the target checks the stranger itself.
            stream = await net.mallory.circuit(net.relay, net.bob, 2)
            with pytest.raises(Refused, match="not a member"):
                await initiate(stream, stranger, PEER)
        await trio.sleep(2 * CONNECT_S + 1)
        assert net.streams(net.relay) == 3


@pytest.mark.parametrize("is_caller", [True, False], ids=["as the caller", "as the target"])
async def test_a_revoked_member_loses_its_circuits(autojump_clock: Any, is_caller: bool) -> None:
    async with homes() as net:
        caller, target = (net.mallory, net.bob) if is_caller else (net.bob, net.mallory)
        await caller.mesh.connect(target.id)
        await net.alice.mesh.connect(net.bob.id)
        net.relay.membership.amendments.revoked.update([net.mallory.membership.identity.public])
        net.relay.mesh.recheck()  # Only the relay knows of the revocation.
        await trio.sleep(1)
        assert net.bob.mesh.path(net.mallory.id) is None
        assert net.bob.handler.kinds(net.alice.id) == ["up"]
        with pytest.raises(PeerUnreachable):
            await caller.mesh.connect(target.id)
        assert len(net.relay.mesh.paths.relay) == 1
