"""Prepares a job's script for recording keys and for `--reuse`, just before the script starts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from grid.ipc import segment_hints
from grid.ipc.reuse.book import Book
from grid.protocol import codec
from grid.scheduler.extension import Extension, Run
from grid.scheduler.reuse.earlier import NAMESPACE, REUSED
from grid.scheduler.reuse.reuser import Reuser

if TYPE_CHECKING:
    from grid.scheduler.tasks.dispatcher import Dispatcher
    from grid.worker.workspace import Workspace


@dataclass
class Reuse(Extension):
    """The extension that records the keys of a job's calls, and serves `--reuse`."""

    scheduler: Dispatcher
    place: Workspace
    nursery: trio.Nursery
    run: Run
    _is_first_start: bool = False
    """True if the job repeats a step that has never started, which needs no summary."""

    async def prepare(self) -> None:
        """Update the script's setup, and give the scheduler a `Reuser` if the job has a book.

        Raises PeerError, OSError or CodecError if the book can't be read.
        """
        scheduler, place, run = self.scheduler, self.place, self.run
        place.setup = replace(place.setup, logs_keys=True)
        if run.spec.reuse is None:
            return
        path = await place.data.path(run.spec.reuse.id, run.spec.reuse.size)
        known = await trio.to_thread.run_sync(lambda: codec.decode(path.read_bytes(), Book))
        self._is_first_start = bool(run.spec.after) and not known.earlier.stages
        scheduler.recorder.note(NAMESPACE, known.earlier.namespace.encode())
        scheduler.recorder.note(REUSED, bytes.fromhex(known.job))
        scheduler.reuser = Reuser(known, scheduler, run.copies, place.data.counts, self.nursery)
        place.setup = replace(place.setup, reuse=str(await place.data.lend(path)))
        if not place.setup.replay:
            # Large arguments are known only by their segment's hash, so maps must be cut as before.
            hints = place.spool.path("cuts")
            segment_hints.write(
                hints,
                (
                    segment_hints.StageCuts(stage.name, stage.ordered, counts)
                    for stage in known.earlier.stages
                    if not stage.submitted
                    and (counts := tuple(one.count for one in stage.arguments))
                ),
            )
            place.setup = replace(place.setup, replay=hints)

    def conclude(self) -> str:
        """Tell the user how many results were reused."""
        if (reuser := self.scheduler.reuser) is not None and not self._is_first_start:
            self.scheduler.recorder.tell("reuse", reuser.summary())
        return ""
