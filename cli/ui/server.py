"""Serves the page with Hypercorn, on loopback only."""

from __future__ import annotations

import os
import socket
from typing import Any, Final

import trio
from hypercorn.config import Config
from hypercorn.trio import serve as hypercorn_serve

from cli.display.console import console
from cli.ui.guard import Guard
from grid.ipc.control_client import ControlError

HOST: Final = "127.0.0.1"
RESTART_S: Final = 0.1
"""The pause before Hypercorn starts again after a failure."""


def listen(port: int) -> socket.socket:
    """Return a socket that listens on `port`, or on a free port if it is 0. Raises ControlError."""
    try:
        return socket.create_server((HOST, port))
    except OSError as error:
        message = f"can't listen on {HOST}:{port}: {os.strerror(error.errno or 0)}"
        raise ControlError("port", message, "choose another --port, or leave it out") from None


async def serve(app: Guard, listener: socket.socket) -> None:
    """Serve `app` until cancelled. No request is logged, because a URL may contain a token."""
    config = Config()
    config.loglevel = "ERROR"
    config.include_server_header = False
    application: Any = app
    while True:
        config.bind = [f"fd://{os.dup(listener.fileno())}"]
        # Some malformed requests make Hypercorn 0.18 raise an exception, and anyone can send them.
        try:
            await hypercorn_serve(application, config, mode="asgi")
        except* Exception:
            console.warn(
                "a malformed request has interrupted all others. The server restarts by "
                "itself, so just repeat any download that has failed"
            )
        await trio.sleep(RESTART_S)
