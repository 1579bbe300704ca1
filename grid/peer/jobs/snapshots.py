"""Collects the files that a running job has written so far, for `grid result --now`.

A *snapshot* here is a copy of those files on one machine, and is unrelated to Raft's snapshots. The
peer on the user's machine asks the job's leader for one, and then each *helper*, which is another
machine that runs the job's tasks. An answer only lists the files, as a *page* in the format of
`grid.protocol.listing`. The contents are blobs, which the command downloads like those of an ended
job.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

import trio

from dht.core.identity import peer_from_hex
from grid.ipc.answers.following import File, FolderPage
from grid.ipc.control_client import ControlError
from grid.peer.asking import for_each
from grid.protocol import listing
from grid.protocol.errors import in_one_line
from grid.protocol.job import JobId
from grid.scheduler.output import snapshots
from grid.storage import trees
from grid.storage.blobs.blob import StoreFull

if TYPE_CHECKING:
    from grid.ipc.answers.jobs import Description
    from grid.peer.control import Call
    from grid.peer.job_registry import JobRegistry
    from grid.peer.jobs.queries import JobQueries
    from grid.worker.workspace import Services

COPY_S_MAX: Final = 600.0
"""The time that a machine has to copy its files."""


@dataclass
class Snapshots:
    """Takes snapshots of the jobs that run on this machine, one at a time."""

    jobs: JobRegistry
    services: Services
    _lock: trio.Lock = field(default_factory=trio.Lock, init=False)

    async def answer(self, job: JobId) -> tuple[FolderPage, bytes]:
        """Return a snapshot and the page that lists its files. Raises ControlError."""
        async with self._lock:
            workspace = self.services.open.get(job)
            run = self.jobs.running(job)
            if workspace is None:
                return FolderPage(), listing.pack_page([])
            root = run.execution.script_root() if run is not None else None
            try:
                files, left_out = await snapshots.take(workspace, root, self.services.store)
            except (OSError, ValueError, StoreFull, trees.TooDeepError) as error:
                raise ControlError("output", in_one_line(error)) from None
        helpers = run.scheduler.claims.peers() if run and run.scheduler else ()
        return FolderPage(left_out, [peer.hex() for peer in helpers]), listing.pack_page(files)


async def send_all(
    call: Call, queries: JobQueries, job: JobId, description: Description
) -> list[File]:
    """Send a command one event for each machine that runs the job, or a note of its failure.

    Return the files that the events have listed.
    """
    files: list[File] = []
    names = queries.local.jobs.names

    async def ask(machine: str) -> list[str]:
        peer = peer_from_hex(machine)
        params = {"wait_s": COPY_S_MAX}
        try:
            snapshot, page = await queries.ask_peer(peer, job, "snapshot", params)
        except ControlError as error:
            why = f"{error.message}. Try again, or without --now when the job has ended"
            await call.note(f"the job's files on {names([peer])} are left out: {why}")
            return []
        await call.event("snapshot", snapshot, page)
        # The command reports a damaged page.
        with suppress(ValueError):
            files.extend(listing.unpack_page(page))
        return list(snapshot.helpers)

    if description.leader:
        await for_each(ask, await ask(description.leader))
    else:
        await call.note(
            "the job has no leader at the moment, so its newest files are left out: try again later"
        )
    return files
