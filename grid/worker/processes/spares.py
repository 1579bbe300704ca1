"""Starts fork servers in advance, so that a job can begin at once.

A fork server is the process from which a job's workers are forked. Starting one means creating a
sandbox and importing modules, so the peer keeps one spare server for each kind of sandbox. A
spare starts before its job is known, so it has none of the packages that a job may declare.

People submit one project again and again, so one more spare is like the latest job that had
packages or was a shell. Packages can run code in a fork server, and no limit applies to a spare.
Only a job that this machine trusts therefore leaves one. After a job of `grid sql`, that spare also
imports the SQL parser and planner.

A sandbox's mounts can't change after it starts. Each spare therefore comes with the folder that its
future job will use. A job gets a spare only if the spare's sandbox has exactly the settings that
the job needs.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Awaitable, Callable, Hashable
from typing import Final, NamedTuple

import trio

from grid.storage import trees
from grid.worker.processes.environment import Environment
from grid.worker.processes.fork_server import ForkServer, WorkerStartError
from grid.worker.processes.sandbox_spec import SandboxSpec

PAUSE_S: Final = 5.0, 15.0
"""The range of the random delay between the start of a job and the start of a new spare.

A spare's imports take 0.1 s of processor time, and the job's first workers need the processor more
urgently. The delay is random so that peers on one machine don't all start their spares together.
If a job ends, the delay is cut short.
"""
SpareKinds = Callable[[], Awaitable[list[SandboxSpec | None]]]
"""A function that returns the kinds of sandbox to keep a spare for. None means no sandbox."""


async def without_sandbox() -> list[SandboxSpec | None]:
    """Return the kinds of spare for a machine that has no sandbox."""
    return [None]


class Kind(NamedTuple):
    """All that a job needs of a spare."""

    sandbox_spec: SandboxSpec | None
    software: Hashable = None
    """A value that identifies the job's Python and packages, or None if it has no packages."""

    def within(self, usual: SandboxSpec | None) -> Kind:
        """Return a kind with this software, cache and lent files, in one of the usual sandboxes."""
        if usual and self.sandbox_spec:
            usual = usual.extended(self.sandbox_spec.cache, self.sandbox_spec.lent)
        return Kind(usual, self.software)


class Spares:
    """The spare fork servers of this peer. There are none until `run` is started."""

    def __init__(
        self, start: Callable[[Environment, SandboxSpec | None], ForkServer], is_wanted: bool
    ) -> None:
        self.job_ended = trio.Event()
        """Setting this event cuts short the delay before the next spare (see `PAUSE_S`)."""
        self._start = start
        self._is_wanted = is_wanted
        self._servers: dict[Kind, ForkServer] = {}
        """The spare for each kind of sandbox. Setting `_asked` makes `run` update them."""
        self._asked = trio.Event()
        self._latest: dict[Kind, Environment] = {}
        """The kind and the environment of the latest shell or job with packages, if any."""

    def expect(self, latest: dict[Kind, Environment]) -> None:
        """Keep a spare like the job that has just ended, and take over its environment's lease."""
        for kind, environment in self._latest.items():
            environment.release()
            # Without the lease, the spare's packages may be removed.
            if kind not in latest and kind in self._servers:
                self._servers[kind].close()
        self._latest = latest
        self.renew(self._is_wanted)

    def take(self, kind: Kind) -> ForkServer | None:
        """Remove and return the spare for this kind of sandbox, or None if there is none.

        The server may still be starting, or may have died.
        """
        # A peer without slots keeps none, until it turns out that it runs its user's scripts.
        self._is_wanted = True
        self.job_ended = trio.Event()
        self._asked.set()
        return self._servers.pop(kind, None)

    def renew(self, is_wanted: bool) -> None:
        """Replace the spares whose settings are out of date, or keep none from now on."""
        self._is_wanted = is_wanted
        self._asked.set()
        self.job_ended.set()

    async def run(self, kinds: SpareKinds) -> None:
        """Start spares, and replace those that are taken or out of date, until cancelled."""
        while True:
            self._asked = trio.Event()
            wanted: dict[Kind, Environment] = {}
            for latest, environment in [(None, Environment.bare()), *self._latest.items()]:
                # Each call of `kinds` gives the sandboxes new folders.
                for sandbox_spec in await kinds() if self._is_wanted else []:
                    kind = Kind(sandbox_spec) if latest is None else latest.within(sandbox_spec)
                    if latest in (None, kind):
                        wanted[kind] = environment
            while outdated := [kind for kind in self._servers if kind not in wanted]:
                await _discard(self._servers.pop(outdated[0]))
            for kind, environment in wanted.items():
                if kind not in self._servers and not self._asked.is_set():
                    # If this fails, the next job starts its own server and reports the error.
                    with contextlib.suppress(WorkerStartError):
                        self._servers[kind] = self._start(environment, kind.sandbox_spec)
                        await self._servers[kind].wait_ready()
            await self._asked.wait()
            with trio.move_on_after(random.uniform(*PAUSE_S)):
                await self.job_ended.wait()


async def _discard(server: ForkServer) -> None:
    server.close()
    await server.gone.wait()
    if server.sandbox_spec is not None:
        await trio.to_thread.run_sync(trees.remove, server.sandbox_spec.folder)
