"""Prepares a job's script for recording keys and for `--reuse`, just before the script starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from grid.ipc import segment_hints
from grid.ipc.reuse.book import Book
from grid.protocol import codec
from grid.replication.state.events import Noted
from grid.scheduler.reuse.earlier import NAMESPACE, REUSED
from grid.scheduler.reuse.reuser import Reuser

if TYPE_CHECKING:
    from grid.protocol.job import JobSpec
    from grid.scheduler.recorder import EventRecorder
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.storage.copies import CopyManager
    from grid.worker.workspace import Workspace


async def start(
    spec: JobSpec,
    place: Workspace,
    scheduler: Dispatcher,
    recorder: EventRecorder,
    copies: CopyManager | None,
    nursery: trio.Nursery,
) -> None:
    """Update the script's setup, and give the scheduler a `Reuser` if the job has a book.

    Raises PeerError, OSError or CodecError if the book can't be read.
    """
    place.setup = replace(place.setup, logs_keys=True)
    if spec.reuse is None or copies is None:
        return
    path = await place.data.path(spec.reuse.id, spec.reuse.size)
    known = await trio.to_thread.run_sync(lambda: codec.decode(path.read_bytes(), Book))
    recorder.again(Noted(NAMESPACE, known.earlier.namespace.encode()))
    recorder.again(Noted(REUSED, bytes.fromhex(known.job)))
    scheduler.reuser = Reuser(known, scheduler, recorder.again, copies, place.data.counts, nursery)
    place.setup = replace(place.setup, reuse=str(await place.data.lend(path)))
    if not place.setup.replay:
        # Large arguments are known only by their segment's hash, so maps must be cut as before.
        hints = place.spool.path("cuts")
        segment_hints.write(
            hints,
            (
                segment_hints.StageCuts(stage.name, stage.ordered, counts)
                for stage in known.earlier.stages
                if not stage.submitted and (counts := tuple(one.count for one in stage.arguments))
            ),
        )
        place.setup = replace(place.setup, replay=hints)
