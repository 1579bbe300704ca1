"""Tests the totals of the bytes that a peer has sent and received."""

from __future__ import annotations

from trio.testing import MockClock

from tests.transport.paths.internet import internet, until
from tests.transport.paths.test_relaying import BLOB, CONTENT


async def test_bytes_count_at_both_ends_and_at_the_relay_and_outlast_the_connection(
    autojump_clock: MockClock,
) -> None:
    async with internet() as net:
        vm = await net.machine("vm")
        a, b = await net.homes("ab", vm)
        b.handler.blobs[BLOB] = CONTENT
        await a.mesh.send(b.id, bytes(10_000))
        await a.mesh.read_blob(b.id, BLOB, 0, len(CONTENT))
        await b.kill(silent=False)
        await until(lambda: b.id not in a.mesh.connected(), 60)

        for machine, sent, received in (
            (a, 10_000, len(CONTENT)),
            (b, len(CONTENT), 10_000),
            (vm, 10_000 + len(CONTENT), 10_000 + len(CONTENT)),
        ):
            traffic = machine.mesh.traffic()
            # The rest is requests, notes about paths, and the relayed handshakes.
            assert sent <= traffic.sent_bytes < sent + 8_000
            assert received <= traffic.received_bytes < received + 8_000
