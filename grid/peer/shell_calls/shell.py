"""Joins the parts of this package to the embedded grid of a process in a shell job."""

from __future__ import annotations

import dataclasses
from functools import partial
from typing import Any

import msgspec
import trio

from grid.ipc import wire
from grid.peer.shell_calls.export import Export
from grid.peer.shell_calls.link import Link
from grid.peer.shell_calls.overflow import Overflow
from grid.scheduler.scheduler import Scheduler
from grid.storage.job_blobs import JobData


class Shell:
    """The shell in which the process that `origin` describes runs. Raises GridError."""

    def __init__(self, origin: dict[str, Any]) -> None:
        self._origin = origin
        self._link = Link(origin["shell"])
        self.setup = self._link.session().setup
        """The host's description of the shell job. `slots` is the number of the shell's cores."""

    def join(
        self, setup: wire.Setup, scheduler: Scheduler, data: JobData, nursery: trio.Nursery
    ) -> wire.Setup:
        """Let other machines help, and return the `setup` with the job's and the host's names."""
        export = Export(self.setup, self._origin)
        overflow = Overflow(scheduler, data.store, self._link, export, self.setup)
        scheduler.hooks = dataclasses.replace(scheduler.hooks, opened=overflow.opened)
        data.serve = partial(self._link.serve, data.serve)  # type: ignore[method-assign]
        nursery.start_soon(overflow.run)
        own = self.setup
        return msgspec.structs.replace(
            setup, job=own.job, peer=own.peer, origin=own.origin, name=own.name
        )
