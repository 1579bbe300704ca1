"""Sets up the reuse of results on a job's leader, just before the script starts.

The script is told to log a key (a hash) for its calls, so that a later job can recognise them. A
job with `--reuse` also has a `Book`, which is the index of the earlier job's calls and results. The
script gets it to find the unchanged calls, and the scheduler's `Reuser` to fetch their results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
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


def _earlier_cuts(book: Book) -> Iterator[segment_hints.StageCuts]:
    """Yield the number of tasks in each segment, for each `map` of the earlier job."""
    for stage in book.earlier.stages:
        if stage.arguments and not stage.submitted:
            counts = tuple(segment.count for segment in stage.arguments)
            yield segment_hints.StageCuts(stage.name, stage.ordered, counts)


@dataclass
class Reuse(Extension):
    """The extension that records the keys of a job's calls, and serves `--reuse`."""

    scheduler: Dispatcher
    place: Workspace
    nursery: trio.Nursery
    run: Run
    resume_programs: Callable[[Mapping[str, bytes], Iterable[bytes]], None] | None
    """In a resumable job, a function that takes over the snapshots with these notes and holders."""
    _is_first_start: bool = False
    """True if the job repeats a dependent job that has never started, which needs no summary."""

    async def prepare(self) -> None:
        """Update the script's setup, and give the scheduler a `Reuser` if the job has `--reuse`.

        Raises PeerError, OSError or CodecError if the book can't be read.
        """
        scheduler = self.scheduler
        place = self.place
        run = self.run
        place.setup = replace(place.setup, logs_keys=True)
        if run.spec.reuse is None:
            return
        path = await place.data.path(run.spec.reuse.id, run.spec.reuse.size)
        book = await trio.to_thread.run_sync(lambda: codec.decode(path.read_bytes(), Book))
        self._is_first_start = bool(run.spec.after) and not book.earlier.stages
        scheduler.recorder.note(NAMESPACE, book.earlier.namespace.encode())
        scheduler.recorder.note(REUSED, bytes.fromhex(book.job))
        if self.resume_programs is not None:
            self.resume_programs(book.earlier.programs, book.holders)
        scheduler.reuser = Reuser(book, scheduler, run.copies, place.data.counts, self.nursery)
        place.setup = replace(place.setup, reuse=str(await place.data.expose(path)))
        if not place.setup.replay:
            # Large arguments are known only by their segment's hash, so maps must be cut as before.
            hints = place.spool.path("cuts")
            segment_hints.write(hints, _earlier_cuts(book))
            place.setup = replace(place.setup, replay=hints)

    async def conclude(self) -> str:
        """Tell the user how many results were reused."""
        # A resumed program has said what it continues from, and has no result to reuse.
        commands = self.scheduler.commands
        is_told = self.resume_programs is not None and commands is not None and commands.total == 1
        reuser = self.scheduler.reuser
        if reuser and not (self._is_first_start or is_told) and (summary := reuser.summary()):
            self.scheduler.recorder.tell("reuse", summary)
        return ""
