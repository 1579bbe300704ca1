"""Has this machine's peer forward local ports into a job, for as long as this command runs."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, TypeAlias

from cli.display.console import console
from cli.errors import UsageError
from cli.submitting import folders
from grid.ipc.answers.following import Listening
from grid.ipc.control_client import Client, ControlError, Stream, typed
from grid.ipc.ports import listen_on
from grid.peer.home import Home

Ports: TypeAlias = list[tuple[int, int]]
"""Pairs of a port of this machine and one of the job."""
RETRY_S: Final = 0.5
"""The pause between attempts to forward a port again, which end with the visit."""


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


def listen(
    client: Client, job: str, task: tuple[int, int] | None, ports: Ports
) -> tuple[Stream, Ports]:
    """Begin to forward, and print the addresses. Return a stream of notes, and the actual ports."""
    stream = _request(client, job, task, ports)
    actual = []
    for _, data, _ in islice((event for event in stream if event[0] == "listening"), len(ports)):
        listening = typed(Listening, data)
        console.say(f"http://127.0.0.1:{listening.local} leads to port {listening.port} of the job")
        actual.append((listening.local, listening.port))
    return stream, actual


def _request(client: Client, job: str, task: tuple[int, int] | None, ports: Ports) -> Stream:
    stage, index = task or (None, None)
    return client.stream("forward", job=job, stage=stage, index=index, ports=ports)


@contextlib.contextmanager
def forwarded(
    home: Home, job: str, task: tuple[int, int] | None, ports: Ports, *, is_main: bool
) -> Iterator[None]:
    """Forward the ports during the block, and print no notes, which would disturb a terminal.

    A visit to a shell job's main terminal also gets the ports of the previous one. If one of those
    is taken, as by the visit that this one replaces, it is forwarded as soon as it is free.
    """
    is_over = threading.Event()

    def keep(stream: Stream | None, pair: tuple[int, int]) -> None:
        with contextlib.suppress(ControlError):
            if stream:
                stream.finish()
        # The port was taken, or this machine's peer has restarted.
        while not is_over.wait(RETRY_S):
            with contextlib.suppress(ControlError), Client.open(home.path) as client:
                _request(client, job, task, [pair]).finish()

    earlier = [
        (local, port)
        for local, port in (folders.ports_of(home, job) if is_main else ())
        if not any(local == new_local or port == new_port for new_local, new_port in ports)
    ]
    actual = []
    with contextlib.ExitStack() as stack:
        stack.callback(is_over.set)
        for wanted in *ports, *earlier:
            client = stack.enter_context(Client.open(home.path))
            try:
                stream, (pair,) = listen(client, job, task, [wanted])
            except ControlError as error:
                if wanted in ports:
                    raise
                stream, pair = None, wanted
                if error.code == "port":
                    console.note(
                        f"{error.message}, and leads to the job once it is free. "
                        f"For another one, add --port 0:{pair[1]}"
                    )
            actual.append(pair)
            threading.Thread(target=keep, args=[stream, pair], daemon=True).start()
        if is_main:
            folders.remember_ports(home, job, actual)
        yield
