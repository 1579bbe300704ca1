"""Fork servers that are started before the jobs that need no packages, one for each kind of
sandbox.

A sandbox's mounts are fixed when it starts. So a spare has the folder of a future workspace, and a
job gets only one whose sandbox equals the one that would be made for it now.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from grid.storage import trees
from grid.worker.processes.enclosure import Enclosure
from grid.worker.processes.environment import Environment
from grid.worker.processes.fork_server import ForkServer, WorkerStartError

PAUSE_S: Final = 2.0, 10.0
"""From a job's start here to that of the next spare server, unless a job ends before: its imports
take a tenth of a second of a core, which the job's first workers need more. Drawn from this range:
peers that share a machine start together."""


async def _without_sandbox() -> list[Enclosure | None]:
    return [None]


class Spares:
    """One peer's. There are none until `run` is started."""

    def __init__(self, start: Callable[[Environment, Enclosure | None], ForkServer]) -> None:
        self.kinds: Callable[[], Awaitable[list[Enclosure | None]]] = _without_sandbox
        self.job_ended = trio.Event()
        self._start = start
        self._servers: dict[Enclosure | None, ForkServer] = {}
        self._asked = trio.Event()

    def take(self, enclosure: Enclosure | None) -> ForkServer | None:
        """Return the spare in such a sandbox, if there is one. It may not be ready yet, or have
        died.
        """
        self.job_ended = trio.Event()
        self._asked.set()
        return self._servers.pop(enclosure, None)

    async def run(self) -> None:
        """Start spares, and replace those that are taken or out of date, until cancelled."""
        while True:
            self._asked = trio.Event()
            wanted = await self.kinds()
            while outdated := [kind for kind in self._servers if kind not in wanted]:
                await _discard(self._servers.pop(outdated[0]))
            for kind in wanted:
                if kind not in self._servers and not self._asked.is_set():
                    # the next job tries for itself, and is told why not
                    with contextlib.suppress(WorkerStartError):
                        self._servers[kind] = self._start(Environment.bare(), kind)
                        await self._servers[kind].wait_ready()
            await self._asked.wait()
            with trio.move_on_after(random.uniform(*PAUSE_S)):
                await self.job_ended.wait()


async def _discard(server: ForkServer) -> None:
    server.close()
    await server.gone.wait()
    if server.enclosure is not None:
        await trio.to_thread.run_sync(trees.remove, server.enclosure.folder)
