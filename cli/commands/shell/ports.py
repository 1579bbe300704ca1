"""Has this machine's peer forward local ports into a job, for as long as this command runs."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import TypeAlias

from cli.display.console import console
from cli.errors import UsageError
from grid.ipc.answers.following import Listening
from grid.ipc.control_client import Client, ControlError, Stream, typed
from grid.ipc.ports import listen_on
from grid.peer.home import Home

Ports: TypeAlias = list[tuple[int, int]]
"""Pairs of a port of this machine and one of the job."""


def parse(words: Sequence[str]) -> Ports:
    """Read words of the form [LOCAL:]PORT. Raises ControlError, also if a local port is taken."""
    ports = []
    with contextlib.ExitStack() as listeners:
        for word in words:
            match = re.fullmatch(r"(?:([0-9]{1,5}):)?([0-9]{1,5})", word)
            local, port = (int(match[1] or match[2]), int(match[2])) if match else (0, 0)
            if not (0 < port <= 0xFFFF and local <= 0xFFFF):
                raise UsageError(
                    f"{word!r} is not a port", "write PORT or LOCAL:PORT, as in 16006:6006"
                )
            listeners.enter_context(listen_on(local, port))
            ports.append((local, port))
    return ports


def listen(client: Client, job: str, task: tuple[int, int] | None, ports: Ports) -> Stream:
    """Begin to forward, and print the addresses. The stream's further events are notes."""
    stage, index = task or (None, None)
    stream = client.stream("forward", job=job, stage=stage, index=index, ports=ports)
    for _, data, _ in islice((event for event in stream if event[0] == "listening"), len(ports)):
        listening = typed(Listening, data)
        console.say(f"http://127.0.0.1:{listening.local} leads to port {listening.port} of the job")
    return stream


@contextlib.contextmanager
def forwarded(home: Home, job: str, task: tuple[int, int] | None, ports: Ports) -> Iterator[None]:
    """Forward the ports during the block, and print no notes, which would disturb a terminal."""

    def discard_notes(stream: Stream) -> None:
        with contextlib.suppress(ControlError):
            stream.finish()

    with Client.open(home.path) as client:
        if ports:
            stream = listen(client, job, task, ports)
            threading.Thread(target=discard_notes, args=[stream], daemon=True).start()
        yield
