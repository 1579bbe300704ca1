"""Tests the HTTP server of `grid join --metrics` on the in-memory network, in virtual time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.abc import Stream
from trio.testing import MockClock

from dht.network import Network
from grid.ipc.answers.status import Metrics
from grid.peer.metrics_option import metrics_checks, metrics_note
from grid.peer.watching.metrics.endpoint import (
    CONNECTION_S,
    CONNECTIONS_MAX,
    REOPEN_S,
    REQUEST_BYTES_MAX,
    REST_S,
    Endpoint,
)
from simulations.doubles.network import MemoryNetwork

ADDRESS = ("lab", 9743)
GET = b"GET /metrics HTTP/1.1\r\nHost: lab\r\n\r\n"


@pytest.fixture
def host() -> Network:
    return MemoryNetwork().host("lab")


@asynccontextmanager
async def serving(host: Network, text: str = "lab:9743") -> AsyncIterator[Metrics]:
    status = Metrics()
    async with trio.open_nursery() as nursery:
        await nursery.start(Endpoint(status, lambda: b"up 1.0\n").run, text, host)
        yield status
        nursery.cancel_scope.cancel()


async def rest_of(stream: Stream) -> bytes:
    return b"".join([bytes(data) async for data in stream])


async def ask(host: Network, request: bytes = GET) -> bytes:
    async with await host.open_stream(ADDRESS) as stream:
        await stream.send_all(request)
        return await rest_of(stream)


@pytest.mark.parametrize(
    ("request_", "status", "body"),
    [
        (GET, 200, b"up 1.0\n"),
        (b"GET /metrics?a=b HTTP/1.0\r\n\r\n", 200, b"up 1.0\n"),
        (GET.replace(b"GET", b"HEAD"), 200, b""),
        (GET.replace(b"GET", b"POST"), 405, b"Send GET /metrics\n"),
        (GET.replace(b"metrics", b"other"), 404, b"Send GET /metrics\n"),
        (b"\x16\x03\x01 a client that speaks TLS", 400, b"Send GET /metrics\n"),
        (b"GET /".ljust(REQUEST_BYTES_MAX + 1, b"a"), 431, b"Send GET /metrics\n"),
    ],
    ids=["get", "query", "head", "post", "path", "tls", "long"],
)
async def test_request_gets_one_answer(
    host: Network, autojump_clock: MockClock, request_: bytes, status: int, body: bytes
) -> None:
    async with serving(host):
        head, _, rest = (await ask(host, request_)).partition(b"\r\n\r\n")
        assert (int(head.split()[1]), rest) == (status, body)


async def test_stuck_scrapers_are_bounded_and_shut_nobody_out(
    host: Network, autojump_clock: MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(host):
        await (await host.open_stream(ADDRESS)).aclose()
        stuck = []
        for _ in range(3 * CONNECTIONS_MAX):
            stuck.append(await host.open_stream(ADDRESS))
            await stuck[-1].send_all(GET[:10])
            await trio.sleep(0.01)
        with trio.fail_after(CONNECTION_S / 10):
            assert (await ask(host)).endswith(b"up 1.0\n")
            for stream in stuck[: 1 - CONNECTIONS_MAX]:
                assert await rest_of(stream) == b""
        await stuck[-1].send_all(GET[10:])
        assert (await rest_of(stuck[-1])).endswith(b"up 1.0\n")
        with trio.fail_after(CONNECTION_S):
            assert await rest_of(stuck[-2]) == b""
    assert not caplog.records


async def test_scrapers_take_turns_with_a_rest_between_them(
    host: Network, autojump_clock: MockClock
) -> None:
    async with serving(host):
        began_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(10):
                nursery.start_soon(ask, host)
        assert trio.current_time() - began_s > 9 * REST_S


async def test_port_is_opened_once_it_is_free(host: Network, autojump_clock: MockClock) -> None:
    other = await host.listen_stream(ADDRESS)
    async with serving(host) as status:
        assert "can't serve metrics at lab:9743" in metrics_note(status)
        assert [check.ok for check in metrics_checks(status)] == [None]
        await other.aclose()
        await trio.sleep(REOPEN_S + 1)
        assert status == Metrics("lab:9743", "")
        assert (await ask(host)).endswith(b"up 1.0\n")


async def test_damaged_setting_is_reported_and_stops_nothing(
    host: Network, autojump_clock: MockClock
) -> None:
    async with serving(host, "a:b:c") as status:
        assert status.problem == "--metrics 'a:b:c' is not an address with a port"
