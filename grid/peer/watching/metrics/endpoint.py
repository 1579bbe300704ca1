"""Answers HTTP requests for the metrics, in the peer's own thread.

prometheus_client's server would read the peer's state from other threads, and start a thread for
each connection without a limit. Here a connection is a trio task, which gets one answer.

Anybody who reaches the port may connect, so connections are limited in number, time and size, and
answers in their rate. A new connection displaces the oldest one, so that stuck scrapers don't shut
out a working one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import aclosing, suppress
from http import HTTPStatus
from typing import Final

import h11
import trio
from trio.abc import Stream

from dht.address import format_address
from dht.network import Listener, Network
from dht.supervision import Supervisor
from grid.ipc.answers.status import Metrics
from grid.peer.home import ConfigError
from grid.peer.metrics_option import open_listener

CONNECTIONS_MAX: Final = 16
"""The most open connections. A site has one or two scrapers, and each needs one for a moment."""
CONNECTION_S: Final = 10.0
"""The time limit of a connection, which is Prometheus's default timeout for a scrape."""
REQUEST_BYTES_MAX: Final = 16 << 10
"""A request is refused if its head is still incomplete at this size. Prometheus sends 300 bytes."""
REST_S: Final = 0.02
"""The pause before each answer. It limits the share of the peer's time that scrapers can take."""
REOPEN_S: Final = 10.0
"""The interval between attempts to open the port. After a boot, an address may appear late."""
ACCEPT_PAUSE_S: Final = 1.0
"""The pause after a failure to accept, which usually means that file descriptors are used up."""
log = logging.getLogger(__name__)


class Endpoint:
    """The HTTP server. It keeps `status` up to date, and calls `render` for each scrape."""

    def __init__(self, status: Metrics, render: Callable[[], bytes]) -> None:
        self._status = status
        self._render = render
        self._answer_lock = trio.Lock()
        self._open: list[trio.CancelScope] = []
        """The cancel scope of each open connection, oldest first."""

    async def run(
        self, address: str, network: Network, *, task_status: trio.TaskStatus[None]
    ) -> None:
        """Serve until cancelled. The task counts as started after one attempt to open the port."""
        listener = await self._listen(address, network)
        task_status.started()
        while listener is None:
            await trio.sleep(REOPEN_S)
            listener = await self._listen(address, network)
        async with aclosing(listener), trio.open_nursery() as nursery:
            while True:
                try:
                    stream, _ = await listener.accept()
                except OSError as error:
                    log.warning(
                        "can't accept requests for metrics for now: %s. The peer keeps trying",
                        error,
                    )
                    await trio.sleep(ACCEPT_PAUSE_S)
                else:
                    Supervisor(nursery).start_soon(self._serve, stream)

    async def _listen(self, address: str, network: Network) -> Listener | None:
        try:
            listener = await open_listener(address, network)
        except ConfigError as error:
            self._status.problem = error.message
            return None
        self._status.address = format_address(listener.address)
        self._status.problem = ""
        return listener

    async def _serve(self, stream: Stream) -> None:
        # Keep only the newest `CONNECTIONS_MAX - 1` connections, which leaves room for this one.
        for oldest in self._open[: 1 - CONNECTIONS_MAX]:
            oldest.cancel()
        with trio.move_on_after(CONNECTION_S) as scope, suppress(trio.BrokenResourceError):
            self._open.append(scope)
            try:
                async with stream:
                    await self._answer(stream)
            finally:
                self._open.remove(scope)

    async def _answer(self, stream: Stream) -> None:
        http = h11.Connection(h11.SERVER, REQUEST_BYTES_MAX)
        status, method = await _read_request(stream, http)
        async with self._answer_lock:
            await trio.sleep(REST_S)
            body = self._render() if status is HTTPStatus.OK else b"Send GET /metrics\n"
        headers = [
            ("Content-Type", "text/plain; version=0.0.4; charset=utf-8"),
            ("Content-Length", str(len(body))),
            ("Allow", "GET, HEAD"),
            ("Connection", "close"),
        ]
        head = http.send(h11.Response(status_code=status, reason=status.phrase, headers=headers))
        await stream.send_all(head if method == b"HEAD" else head + body)


async def _read_request(stream: Stream, http: h11.Connection) -> tuple[HTTPStatus, bytes]:
    """Read the head of a request, and return the status of its answer and its method."""
    try:
        while (request := http.next_event()) is h11.NEED_DATA:
            http.receive_data(bytes(await stream.receive_some(REQUEST_BYTES_MAX)))
    except h11.RemoteProtocolError as error:
        return HTTPStatus(error.error_status_hint), b""
    if not isinstance(request, h11.Request):
        raise trio.BrokenResourceError("the connection was closed without a request")
    if request.target.partition(b"?")[0] not in (b"/", b"/metrics"):
        return HTTPStatus.NOT_FOUND, request.method
    is_allowed = request.method in (b"GET", b"HEAD")
    return HTTPStatus.OK if is_allowed else HTTPStatus.METHOD_NOT_ALLOWED, request.method
