"""A member decides when it answers, and so at which step a peer's timeout strikes. No such moment
may leave a connection, a meeting or a task behind.
"""

from __future__ import annotations

from typing import Any

import trio

from grid.transport import dialling
from grid.transport.channel import UNKNOWN_PATH, initiate
from grid.transport.hello import KNOCK, PEER
from tests.security.network.homes import homes


async def test_a_dial_that_is_cancelled_as_it_succeeds_closes_its_connection(
    autojump_clock: Any, monkeypatch: Any
) -> None:
    async with homes() as net:

        async def succeed_too_late(*arguments: Any, **options: Any) -> Any:
            result = await initiate(*arguments, **options)
            scope.cancel()
            return result

        with monkeypatch.context() as patch, trio.CancelScope() as scope:
            patch.setattr(dialling, "initiate", succeed_too_late)
            await net.alice.mesh._dialler.reach(net.relay.id, KNOCK)
        assert scope.cancelled_caught
        assert net.streams(net.alice) == 1


async def test_a_welcome_that_is_cancelled_closes_its_connection(autojump_clock: Any) -> None:
    async with homes() as net:
        await net.mallory.mesh.connect(net.bob.id)
        net.network.partition("mallory", "relay")  # Bob's question about a twin gets no answer.
        twin = net.grid.credentials(9, chain=lambda: net.mallory.membership.chain)
        twin.identity = net.mallory.membership.identity
        twin.__post_init__()
        listener = await net.network.host("twin").listen_stream(("twin", 1))
        stream = await net.network.host("bob").open_stream(listener.address)
        with trio.move_on_after(0.3) as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(initiate, (await listener.accept())[0], twin, PEER)
                await net.bob.mesh._reception.welcome(stream, UNKNOWN_PATH)
        assert scope.cancelled_caught
        assert stream not in net.network.host("bob").streams.values()


async def test_cancelled_reads_of_blobs_share_one_dial(autojump_clock: Any) -> None:
    async with homes() as net:
        net.bob.handler.blobs[bytes(32)] = b"data"
        for _ in range(50):
            with trio.move_on_after(0.001):
                await net.alice.mesh.read_blob(net.bob.id, bytes(32), 0, 4)
        assert await net.alice.mesh.read_blob(net.bob.id, bytes(32), 0, 4) == b"data"
        await trio.sleep(1)
        assert net.bob.mesh.counters["accepted"] == 1
