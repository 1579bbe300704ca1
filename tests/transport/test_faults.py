"""Tests the transport under faults.

The faults are real processes that are killed or suspended, random network cuts and crashes among
five peers, and hostile addresses.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from dht.address import HOST_CHARS_MAX, format_address, parse_address
from dht.core.identity import PeerId
from dht.network import Address, RealNetwork
from grid.transport.channel import Path, Way, initiate, respond
from grid.transport.dialling import ADDRESSES_PER_PEER_MAX, AddressBook, open_stream
from grid.transport.errors import ChannelClosed, PeerUnreachable
from grid.transport.frames import MESSAGE, Frame, FrameQueue
from grid.transport.hello import PEER, Hello
from grid.transport.limits import DEAD_S, QUEUE_BYTES_MAX
from grid.transport.link import Link
from grid.transport.mesh import Mesh
from tests import PATIENCE_S
from tests.transport.support import Grid, Peer, Recorder, World, identity, slow_clock
from tests.transport.test_mesh import peers


@pytest.fixture
def slowed() -> trio.testing.MockClock:
    return slow_clock()


@asynccontextmanager
async def process(number: int) -> AsyncIterator[tuple[trio.Process, Address]]:
    command = [sys.executable, "-m", "tests.transport.child", str(number)]
    child = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
    assert child.stdout is not None
    try:
        line = b""
        with trio.fail_after(PATIENCE_S):
            while not line.endswith(b"\n"):
                line += await child.stdout.receive_some(100)
        yield child, ("127.0.0.1", int(line))
    finally:
        child.kill()
        with trio.CancelScope(shield=True):
            await child.wait()
            await child.stdout.aclose()


@asynccontextmanager
async def real_mesh(number: int) -> AsyncIterator[tuple[Mesh, Recorder]]:
    handler = Recorder()
    mesh = Mesh(
        membership=Grid(now_s=time.time()).member(number), network=RealNetwork(), handler=handler
    )
    async with trio.open_nursery() as nursery:
        await nursery.start(mesh.run, ("127.0.0.1", 0))
        yield mesh, handler
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_process_killed(slowed: trio.testing.MockClock) -> None:
    async with process(2) as (child, address), real_mesh(1) as (mesh, handler):
        peer = Grid().member(2).identity.id
        await mesh.connect(peer, [address])
        assert await mesh.request(peer, b"?", PATIENCE_S) == b"?"
        await mesh.read_blob(peer, b"n" * 32, 0, 1 << 20)
        child.send_signal(signal.SIGKILL)
        # The kernel closes the killed process's connection, so no timeout is needed to notice.
        await handler.until(lambda: handler.count("down"))
        assert "no sign of life" not in handler.events[-1][2]
        with pytest.raises(PeerUnreachable):
            await mesh.read_blob(peer, b"n" * 32, 0, 1 << 20)


@pytest.mark.slow
async def test_process_stopped(slowed: trio.testing.MockClock) -> None:
    """After SIGSTOP the kernel still acknowledges all data, so only a timeout reveals the fault."""
    async with process(2) as (child, address), real_mesh(1) as (mesh, handler):
        peer = Grid().member(2).identity.id
        await mesh.connect(peer, [address])
        child.send_signal(signal.SIGSTOP)
        start_s, rate, slowed.rate = trio.current_time(), slowed.rate, 5.0
        await handler.until(lambda: handler.count("down"), PATIENCE_S * slowed.rate)
        slowed.rate = rate
        assert f"no sign of life from the other end for {DEAD_S:g} s" in handler.events[-1][2]
        assert trio.current_time() - start_s > DEAD_S - 3
        child.send_signal(signal.SIGCONT)
        await mesh.connect(peer, [address])
        assert await mesh.request(peer, b"back", PATIENCE_S) == b"back"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
async def test_mesh_under_random_faults(autojump_clock: Any, grid: Grid, seed: int) -> None:
    """After network cuts and crashes end, peers that want a connection agree on exactly one."""
    rng = random.Random(seed)
    world = World(memory=True, latency_s=0.005, jitter_s=0.02)
    assert world.memory is not None
    async with peers(world, grid, 5) as everyone, trio.open_nursery() as nursery:
        for near in everyone:
            for far in everyone:
                if near is not far:
                    near.mesh.keep(far.id)

        async def chatter(near: Peer) -> None:
            while True:
                await trio.sleep(rng.random())
                far = rng.choice([peer for peer in everyone if peer is not near])
                with suppress(PeerUnreachable, trio.TooSlowError):
                    await near.mesh.request(far.id, b"?", 5)

        for near in everyone:
            nursery.start_soon(chatter, near)
        for _ in range(15):
            one, two = rng.sample(everyone, 2)
            match rng.randrange(3):
                case 0:
                    world.memory.partition(one.name, two.name, one_way=rng.random() < 0.5)
                case 1:
                    world.memory.heal()
                case 2:
                    link = one.mesh._remotes[two.id].link
                    if link is not None:
                        await trio.aclose_forcefully(link.channel._stream)
            await trio.sleep(rng.random() * 8)
        world.memory.heal()
        await trio.sleep(60)
        for near in everyone:
            for far in everyone:
                if near is not far:
                    start = trio.current_time()
                    assert await near.mesh.request(far.id, b"?", 5) == b"?"
                    assert trio.current_time() - start < 0.2
                    kinds = [kind for kind in near.handler.kinds(far.id) if kind != "message"]
                    assert kinds == (["up", "down"] * len(kinds))[: len(kinds)]
                    assert kinds[-1] == "up"
        nursery.cancel_scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "address"),
    [
        ("host:1", ("host", 1)),
        ("10.0.0.1:65535", ("10.0.0.1", 65535)),
        ("[::1]:4743", ("::1", 4743)),
        (":4743", ("", 4743)),
        ("host", None),
        ("host:0", None),
        ("host:65536", None),
        ("host:٤", None),
        ("host:" + "9" * 5000, None),
        ("ho st:1", None),
        ("ho\0st:1", None),
        ("é:1", None),
        ("x" * (HOST_CHARS_MAX + 1) + ":1", None),
    ],
)
def test_addresses(text: str, address: Address | None) -> None:
    assert parse_address(text) == address
    if address is not None:
        assert format_address(address) == text


@pytest.mark.parametrize("host", ["x" * 64 + ".example", "a..b", "\0", ".", "é" * 70])
async def test_host_that_cannot_be_one(host: str) -> None:
    # Any message is accepted, because the resolver's wording varies.
    with trio.fail_after(PATIENCE_S), pytest.raises(OSError, match=r".*"):
        await open_stream(RealNetwork(), (host, 1))


def test_address_book_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("grid.transport.dialling.ADDRESSES_KNOWN_MAX", 3)
    book = AddressBook()
    for number in range(5):
        book.learn(PeerId(bytes([number]) * 20), [("h", number + port) for port in range(1, 21)])
    assert book.get(PeerId(bytes(20))) == []
    assert len(book.get(PeerId(bytes([4]) * 20))) == ADDRESSES_PER_PEER_MAX
    hello = Hello(identity(1).public, b"", (), PEER, address="0.0.0.0:4743")
    book.learn_from(SimpleNamespace(hello=hello, path=Path(Way.ACCEPTED, ("10.1.1.1", 50_000))))
    # The peer reported the useless host 0.0.0.0, so the host that it connected from is used.
    assert book.get(hello.id) == [("10.1.1.1", 4743)]
    book.learn_from(SimpleNamespace(hello=hello, path=Path(Way.DIALLED, ("10.1.1.1", 4744))))
    assert book.get(hello.id) == [("10.1.1.1", 4744), ("10.1.1.1", 4743)]


async def test_fault_of_locate_is_no_address(clock: Any, world: World, grid: Grid) -> None:
    async def locate(peer: PeerId) -> list[Address]:
        raise KeyError("a fault of the DHT")

    async with peers(world, grid, 1, locate=locate) as (one,):
        with pytest.raises(PeerUnreachable, match="no address"):
            await one.mesh.connect(PeerId(bytes(20)))


@pytest.mark.parametrize("record", [b"\x01", b"\x01" + bytes(3), b"\x81" + bytes(4)])
async def test_broken_frames(grid: Grid, record: bytes) -> None:
    near, far = trio.testing.memory_stream_pair()
    why: list[str] = []

    async def answer(kind: int, message: bytes) -> bytes:
        return b""

    async with trio.open_nursery() as nursery:

        async def far_end() -> None:
            channel = await respond(far, grid.credentials(2))
            link = Link(channel, answer, 1, b"\x91\xa2ok")
            await link.run()
            why.append(link.why)

        nursery.start_soon(far_end)
        channel, _ = await initiate(near, grid.credentials(1), PEER)
        await channel.send(record, b"four")
        with suppress(ChannelClosed):
            while True:
                await channel.receive()
    assert why == ["the other end broke the frame format"]


async def test_queue_is_bounded_and_keeps_its_order() -> None:
    queue = FrameQueue()
    big = bytes(QUEUE_BYTES_MAX // 4)
    sent: list[int] = []

    async def put() -> None:
        for number in range(4, 12):
            await queue.put(Frame(MESSAGE, number, big))
            sent.append(number)

    for number in range(4):
        assert queue.offer(Frame(MESSAGE, number, big))
    assert not queue.offer(Frame(MESSAGE, 99, b""))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(put)
        await trio.testing.wait_all_tasks_blocked()
        assert sent == []
        taken: list[int] = []
        while len(taken) < 12:
            taken += [frame.id for frame in await queue.take()]
            await trio.testing.wait_all_tasks_blocked()
    assert taken == list(range(12))


async def test_the_end_wakes_all_who_wait() -> None:
    queue = FrameQueue()
    queue.force(Frame(MESSAGE, 0, bytes(QUEUE_BYTES_MAX)))
    failed: list[str] = []

    async def put() -> None:
        try:
            await queue.put(Frame(MESSAGE, 1, b""))
        except PeerUnreachable as error:
            failed.append(error.why)

    async with trio.open_nursery() as nursery:
        for _ in range(5):
            nursery.start_soon(put)
        await trio.testing.wait_all_tasks_blocked()
        queue.close(PeerUnreachable(PeerId(bytes(20)), "gone"))
    assert failed == ["gone"] * 5
    assert len(await queue.take()) == 1
    assert await queue.take() == []
