"""Tests streams of bytes between peers, on which terminals and forwarded ports are built."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio

from grid.transport import streams
from grid.transport.errors import PeerUnreachable, RemoteError
from grid.transport.frames import DATA, Frame
from grid.transport.limits import IDLE_S
from tests.transport.support import Grid, Peer, World, within
from tests.transport.test_mesh import peers


async def echo(peer, request: bytes, stream: streams.Stream) -> None:
    if request == b"forbidden":
        raise RemoteError("refused", "not you")
    stream.accept()
    try:
        if request == b"stall":
            await trio.sleep_forever()
        while data := await stream.receive_some():
            await stream.send_all(data)
        await stream.send_all(b"bye")
        await stream.send_eof()
    except trio.BrokenResourceError:
        pass


async def read_all(stream: streams.Stream) -> bytes:
    received = bytearray()
    while data := await stream.receive_some():
        received += data
    return bytes(received)


async def round_trip(one: Peer, two: Peer, seed: int) -> None:
    """Send pieces of all sizes, of which only the small ones may overtake other traffic."""
    rng = random.Random(seed)
    pieces = [rng.randbytes(rng.choice([1, 100, 17_000, 300_000])) for _ in range(8)]
    stream = await one.mesh.open_stream(two.id, b"")

    async def send() -> None:
        for piece in pieces:
            await stream.send_all(piece)
        await stream.send_eof()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(send)
        assert await read_all(stream) == b"".join(pieces) + b"bye"
    stream.close()


async def test_streams_in_both_directions_keep_their_order(clock: Any, world: World, grid: Grid):
    async with peers(world, grid, 2) as (one, two):
        one.handler.on_stream = two.handler.on_stream = echo
        await round_trip(one, two, 0)
        async with trio.open_nursery() as nursery:
            for seed in range(1, 5):
                nursery.start_soon(round_trip, *((one, two) if seed % 2 else (two, one)), seed)


async def test_a_stalled_reader_holds_up_only_its_own_stream(clock: Any, world: World, grid: Grid):
    async with peers(world, grid, 2) as (one, two):
        two.handler.on_stream = echo
        stalled = await one.mesh.open_stream(two.id, b"stall")
        sent_bytes = 0

        async def flood() -> None:
            nonlocal sent_bytes
            while True:
                await stalled.send_all(bytes(1000))
                sent_bytes += 1000

        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood)
            await round_trip(one, two, 1)
            assert await one.mesh.request(two.id, b"beat", within(5)) == b"beat"
            nursery.cancel_scope.cancel()
        assert 0 < sent_bytes <= streams.WINDOW_BYTES_MIN


async def test_a_sender_that_ignores_its_credit_is_cut_off(clock: Any, world: World, grid: Grid):
    async with peers(world, grid, 2) as (one, two):
        two.handler.on_stream = echo
        stream = await one.mesh.open_stream(two.id, b"stall")
        await stream._send(Frame(DATA, stream._number, bytes(streams.WINDOW_BYTES_MIN + 1)))
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some()


async def test_refusals_and_the_limit(clock: Any, world: World, grid: Grid, monkeypatch) -> None:
    monkeypatch.setattr(streams, "STREAMS_MAX", 2)
    async with peers(world, grid, 2) as (one, two):
        two.handler.on_stream = echo
        with pytest.raises(RemoteError, match="not you"):
            await one.mesh.open_stream(two.id, b"forbidden")
        for _ in range(2):
            await one.mesh.open_stream(two.id, b"")
        with pytest.raises(RemoteError, match="carries 2 streams already"):
            await one.mesh.open_stream(two.id, b"")


@pytest.mark.slow
async def test_a_silent_stream_keeps_its_connection(autojump_clock: Any, grid: Grid, memory_world):
    async with peers(memory_world, grid, 2) as (one, two):
        two.handler.on_stream = echo
        stream = await one.mesh.open_stream(two.id, b"")
        await trio.sleep(3 * IDLE_S)
        await stream.send_eof()
        assert await read_all(stream) == b"bye"


async def test_a_revoked_member_loses_its_streams_and_gets_no_more(clock, world, grid) -> None:
    """The revoked peer hasn't heard of it, or ignores it."""
    async with trio.open_nursery() as nursery:
        membership = grid.member(6)
        user, host = Peer(world, grid.member(5), "one"), Peer(world, membership, "two")
        for peer in user, host:
            await peer.start(nursery)
        user.knows(host)
        host.handler.on_stream = echo
        stream = await user.mesh.open_stream(host.id, b"")
        membership.amendments.revoked.update([grid.member(5).identity.public])
        host.mesh.recheck()
        with pytest.raises(trio.BrokenResourceError):
            await stream.receive_some()
        with pytest.raises(PeerUnreachable, match="revoked"):
            await user.mesh.open_stream(host.id, b"")
        nursery.cancel_scope.cancel()
