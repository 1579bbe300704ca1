"""Tests transfers of blobs (stored files), which use separate connections between peers."""

from __future__ import annotations

import random
import zlib
from typing import Any

import pytest
import trio
import trio.testing

from dht.core.identity import PeerId
from grid.transport import compression
from grid.transport.errors import BlobMissing, PeerUnreachable
from grid.transport.limits import BLOB_CHUNK_BYTES, BLOB_READS_MAX, BLOB_SERVED_AT_ONCE, IDLE_S
from tests.transport.support import Grid, World, within
from tests.transport.test_mesh import peers

NAME = b"n" * 32


@pytest.mark.slow
async def test_any_range(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        data = two.handler.blobs[NAME] = random.Random(1).randbytes(3 * BLOB_CHUNK_BYTES + 17)
        for offset, length in (
            (0, BLOB_CHUNK_BYTES),
            (5, 1),
            (BLOB_CHUNK_BYTES - 1, 2),
            (7, BLOB_CHUNK_BYTES),
        ):
            assert (
                await one.mesh.read_blob(two.id, NAME, offset, length)
                == data[offset : offset + length]
            )
        assert two.mesh.connected() == []  # no control connection is needed for it


async def test_missing(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        two.handler.blobs[NAME] = bytes(1000)
        with pytest.raises(BlobMissing) as caught:
            await one.mesh.read_blob(two.id, b"x" * 32, 0, 10)
        assert str(caught.value) == f"peer {two.id.hex()[:10]} does not hold blob 7878787878"
        with pytest.raises(BlobMissing):
            await one.mesh.read_blob(two.id, NAME, 0, 1001)
        assert await one.mesh.read_blob(two.id, NAME, 0, 1000) == bytes(1000)  # the link is fine


async def test_fault_or_nonsense_of_the_server_is_missing(
    clock: Any, world: World, grid: Grid
) -> None:
    async with peers(world, grid, 2) as (one, two):
        answers: list[Any] = [KeyError("fault"), b"short", bytes(11)]

        async def read(peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
            answer = answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            assert isinstance(answer, bytes)
            return answer

        two.handler.read_blob = read  # type: ignore[method-assign]
        for _ in range(3):
            with pytest.raises(BlobMissing):
                await one.mesh.read_blob(two.id, NAME, 0, 10)
        assert two.mesh.counters["handler_faults"] == 1


@pytest.mark.slow
async def test_many_streams_share_one_link(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        data = two.handler.blobs[NAME] = random.Random(2).randbytes(BLOB_CHUNK_BYTES)
        whole: list[bytes] = []

        async def read() -> None:
            whole.append(await one.mesh.read_blob(two.id, NAME, 0, len(data)))

        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(read)
        assert whole == [data] * 10
        assert two.mesh.counters["accepted"] == 1


@pytest.mark.slow
async def test_both_ends_are_bounded(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        running = most = asked = 0

        async def read(peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
            nonlocal running, most, asked
            asked += 1
            running += 1
            most = max(most, running)
            await trio.lowlevel.checkpoint()
            running -= 1
            return bytes(length)

        two.handler.read_blob = read  # type: ignore[method-assign]
        async with trio.open_nursery() as nursery:
            for _ in range(3 * BLOB_READS_MAX):
                nursery.start_soon(one.mesh.read_blob, two.id, NAME, 0, BLOB_CHUNK_BYTES)
        assert asked == 3 * BLOB_READS_MAX
        assert most <= BLOB_SERVED_AT_ONCE


@pytest.mark.slow
async def test_heartbeats_pass_megabytes(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two), trio.open_nursery() as nursery:
        two.handler.blobs[NAME] = bytes(BLOB_CHUNK_BYTES)

        async def flood() -> None:
            while True:
                await one.mesh.read_blob(two.id, NAME, 0, BLOB_CHUNK_BYTES)

        for _ in range(4):
            nursery.start_soon(flood)
        for number in range(20):
            assert await one.mesh.request(two.id, b"%d" % number, within(5)) == b"%d" % number
        nursery.cancel_scope.cancel()


async def test_reader_that_cannot_dial_is_served_back(clock: Any, world: World, grid: Grid) -> None:
    """Behind a NAT, only one peer can open connections. Blobs must still flow both ways."""
    async with peers(world, grid, 2) as (one, two):
        # Peer `two` has no address for peer `one`.
        two.known.clear()
        one.tells_address = False
        one.handler.blobs[NAME] = b"blob of one"
        await one.mesh.connect(two.id)
        await two.handler.until(lambda: two.handler.count("up"))
        assert await two.mesh.read_blob(one.id, NAME, 0, 11) == b"blob of one"
        assert await two.mesh.read_blob(one.id, NAME, 0, 4) == b"blob"
        assert two.mesh.counters["accepted"] == 2


async def test_unreachable(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        await two.stop()
        with pytest.raises(PeerUnreachable):
            await one.mesh.read_blob(two.id, NAME, 0, 1)


async def test_server_dies_in_the_middle(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two), trio.open_nursery() as nursery:

        async def read(peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
            nursery.start_soon(two.stop)
            await trio.sleep_forever()
            return b""

        two.handler.read_blob = read  # type: ignore[method-assign]
        with pytest.raises(PeerUnreachable):
            await one.mesh.read_blob(two.id, NAME, 0, 1)


async def test_hanging_server_is_given_up(
    autojump_clock: Any, memory_world: World, grid: Grid
) -> None:
    async with peers(memory_world, grid, 2) as (one, two):

        async def read(peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
            await trio.sleep_forever()
            return b""

        two.handler.read_blob = read  # type: ignore[method-assign]
        with pytest.raises(PeerUnreachable, match="took over"):
            await one.mesh.read_blob(two.id, NAME, 0, 1)


@pytest.mark.slow
async def test_idle_link_is_closed(autojump_clock: Any, memory_world: World, grid: Grid) -> None:
    async with peers(memory_world, grid, 2) as (one, two):
        two.handler.blobs[NAME] = bytes(10)
        await trio.testing.wait_all_tasks_blocked()
        tasks = trio.lowlevel.current_statistics().tasks_living
        await one.mesh.read_blob(two.id, NAME, 0, 10)
        assert trio.lowlevel.current_statistics().tasks_living > tasks
        await trio.sleep(IDLE_S + 20)
        assert trio.lowlevel.current_statistics().tasks_living == tasks
        assert await one.mesh.read_blob(two.id, NAME, 0, 10) == bytes(10)


async def test_abandoned_read_frees_its_place(clock: Any, world: World, grid: Grid) -> None:
    async with peers(world, grid, 2) as (one, two):
        two.handler.blobs[NAME] = bytes(BLOB_CHUNK_BYTES)
        await one.mesh.read_blob(two.id, NAME, 0, 1)
        for _ in range(2 * BLOB_READS_MAX):  # more than a link may have outstanding
            async with trio.open_nursery() as nursery:
                nursery.start_soon(one.mesh.read_blob, two.id, NAME, 0, BLOB_CHUNK_BYTES)
                await trio.lowlevel.checkpoint()
                nursery.cancel_scope.cancel()
        with trio.fail_after(within(10)):
            assert len(await one.mesh.read_blob(two.id, NAME, 0, 1)) == 1


@pytest.mark.slow
async def test_200_megabytes_over_loopback(steady_clock: Any, grid: Grid) -> None:
    async with peers(World(memory=False), grid, 2) as (one, two):
        data = two.handler.blobs[NAME] = random.Random(3).randbytes(1 << 20) * 200
        for at in range(0, len(data), BLOB_CHUNK_BYTES):
            chunk = await one.mesh.read_blob(two.id, NAME, at, BLOB_CHUNK_BYTES)
            assert chunk == data[at : at + BLOB_CHUNK_BYTES]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bytes_per_s", "text", "shrinks"), [(1e6, True, True), (1e6, False, False), (1e8, True, False)]
)
async def test_chunks_are_compressed_where_it_helps(
    autojump_clock: Any,
    grid: Grid,
    monkeypatch: pytest.MonkeyPatch,
    bytes_per_s: float,
    text: bool,
    shrinks: bool,
) -> None:
    async def inline(function: Any, *arguments: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", inline)  # virtual time doesn't wait for threads
    async with peers(World(memory=True, bytes_per_s=bytes_per_s), grid, 2) as (one, two):
        lines = b"".join(b"GET /page/%d 200\n" % number for number in range(70_000))
        data = two.handler.blobs[NAME] = (
            lines[:BLOB_CHUNK_BYTES] if text else random.Random(1).randbytes(BLOB_CHUNK_BYTES)
        )
        # This first transfer lets the peers measure the link's speed.
        assert await one.mesh.read_blob(two.id, NAME, 0, len(data)) == data
        began_s = trio.current_time()
        assert await one.mesh.read_blob(two.id, NAME, 0, len(data)) == data
        share = (trio.current_time() - began_s) * bytes_per_s / len(data)
        assert share < 0.3 if shrinks else share >= 1
        with pytest.raises(BlobMissing):
            await one.mesh.read_blob(two.id, b"x" * 32, 0, len(data))


def test_a_compressed_answer_is_never_longer_than_what_was_asked_for() -> None:
    assert compression.decompress(zlib.compress(bytes(1 << 22)), 1000) == bytes(1000)
    assert compression.decompress(b"nonsense", 1000) == b""


async def test_a_busy_sender_is_not_taken_for_a_slow_link(
    autojump_clock: Any, grid: Grid, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_slowly(peer: PeerId, blob: bytes, offset: int, length: int) -> bytes:
        await trio.sleep(1.0)
        return bytes(length)

    monkeypatch.delattr(compression, "compress")
    async with peers(World(memory=True, bytes_per_s=1e8), grid, 2) as (one, two):
        two.handler.read_blob = read_slowly  # type: ignore[method-assign]
        for _ in range(3):
            assert await one.mesh.read_blob(two.id, NAME, 0, BLOB_CHUNK_BYTES) == bytes(
                BLOB_CHUNK_BYTES
            )
