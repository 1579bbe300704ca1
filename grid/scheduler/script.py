"""Holds the process of a job's script, so that it can survive the end of a leader's term.

A *run* (`JobRun`) leads a job for one term, and the next run normally restarts the script. A script
that computes by itself for hours would lose all that work in an election. A later run on the same
machine may therefore adopt the process (see `grid.peer.takeover.kept_scripts`).

That is possible only while the script is *independent*: it has made only requests that leave no
trace in the job's log, such as opening an input file. Submitting a task, saving a checkpoint or
using `grid://` ends its independence.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from grid.scheduler.output.output_files import KeptOutput

if TYPE_CHECKING:
    from grid.scheduler.output.driver_output import DriverOutput
    from grid.worker.processes.pool import Child
    from grid.worker.tenancy import Tenancy


class Script:
    """One start of a script, in the process `driver`.

    `tenancy` owns the script's workspace, and can keep it open between two runs. `pipes` are the
    reading ends of the script's stdout and stderr.
    """

    def __init__(self, tenancy: Tenancy, driver: Child, pipes: list[int]) -> None:
        self.tenancy = tenancy
        self.driver = driver
        self.is_independent = True
        self.is_stopped = False
        """True once the script has had our SIGTERM, so that its exit status is no result."""
        self.output: DriverOutput | None = None
        """The object through which the latest run has recorded the output."""
        self._pipes = pipes
        self._stored: trio.Event | None = None
        """None until `store_once` has begun to store the script's files, and set when it ends."""
        self._kept = KeptOutput(
            (), "the script's output files were lost with its workspace: submit the job again"
        )
        """The stored files. It stays this error if the workspace closes while they are stored."""
        tenancy.nursery.start_soon(self._hold_pipes)

    @property
    def root(self) -> Path:
        """The script's own copy of the job's folder, or else the one that it was given."""
        return Path(self.driver.root or self.tenancy.place.setup.code)

    def terminate(self, grace_s: float) -> None:
        """Send the script's processes SIGTERM, unless they have had it."""
        if not self.is_stopped:
            self.is_stopped = True
            self.driver.terminate(grace_s)

    async def _hold_pipes(self) -> None:
        """Keep the pipes open between two runs. The script blocks if it fills one meanwhile."""
        try:
            await trio.sleep_forever()
        finally:
            while self._pipes:
                os.close(self._pipes.pop())

    def write_to(self, output: DriverOutput) -> None:
        """Pass the script's output to a run, from the first byte that its log lacks."""
        output.open([os.dup(pipe) for pipe in self._pipes], self.output)
        self.output = output

    async def store_once(self, store: Callable[[], Awaitable[KeptOutput]]) -> KeptOutput:
        """Return the files that the script has left.

        Storing moves them, so it can't be repeated, and goes on if this call is cancelled.
        """

        async def run(stored: trio.Event) -> None:
            try:
                self._kept = await store()
            finally:
                stored.set()

        if self._stored is None:
            self._stored = trio.Event()
            self.tenancy.nursery.start_soon(run, self._stored)
        await self._stored.wait()
        # If the workspace has failed, the calling run is cancelled. Raise that cancellation here,
        # or the run would report its files as lost.
        await trio.lowlevel.checkpoint()
        return self._kept
