"""Records a script's requests to the shared file system grid://, and replays their answers.

When a job's leader dies, the new leader runs the script again from the start. If the script's
requests were simply repeated, it would see different listings, find its own lock taken, and clear a
folder that its finished tasks have already filled. The leader therefore writes each answer to the
job's log, and the restarted script gets the recorded answers.

- Equal requests get their recorded answers in order. A recorded change is not made again.
- A change is made only after the job's earlier events, such as task results, are committed to the
  log. A restarted script then gets the same earlier results, and so reaches the same request. The
  script gets the answer only after that answer is committed too.
- If the script makes a change that is not in the record, the recorded answers about the same paths
  are not used any more.

The contents of files need no record, because they are read by their hash.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio
from blake3 import blake3

from grid.ipc import file_requests, frames, wire
from grid.protocol.errors import NotLeadingError, in_one_line
from grid.replication.state.events import DIGEST_BYTES, FilesAnswered
from grid.storage.payload import hash_into

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import EventRecorder
    from grid.storage.job_blobs import JobData

LISTINGS_BYTES_MAX: Final = 4 << 20
"""The total size of recorded answers at which listings stop being recorded.

There is a limit because every snapshot of the log contains all recorded answers. The limit is
enough for about 80,000 files.
"""
CHANGES_BYTES_MAX: Final = 2 * LISTINGS_BYTES_MAX
"""The total size of recorded answers at which changes stop being recorded. This limit is higher,
because repeating a change does more harm than repeating a listing.
"""


class RecordedFiles:
    """Serves the grid:// requests of one run of a script."""

    def __init__(self, job_state: JobState, recorder: EventRecorder, data: JobData) -> None:
        self.loop = -1
        """The number of the script's latest call of `grid.resume`, or -1 before the first call. A
        script calls `grid.resume` before a loop that saves checkpoints. A checkpoint is a saved
        state from which a restarted script continues.
        """
        self._job_state = job_state
        self._recorder = recorder
        self._data = data
        self._recorded_bytes = sum(map(_size, job_state.answers))
        self._diverged_paths: set[str] = set()
        """The paths that this run has changed in a way that is not in the record. Their recorded
        answers are obsolete.
        """
        self._unused_answers: dict[tuple[int, bytes], deque[FilesAnswered]] = {}
        """The unused answers, oldest first, by (`loop`, hash of the request)."""
        for event in job_state.answers:
            self._unused_answers.setdefault((event.loop, event.request), deque()).append(event)
        self._recorded_paths = {path for event in job_state.answers for path in event.paths}
        """The paths that occur in any recorded answer."""

    def warn_if_incomplete(self) -> None:
        """Tell the user if an earlier run made more requests than could be recorded."""
        if self._recorded_bytes >= LISTINGS_BYTES_MAX:
            self._recorder.tell(
                "files",
                "the script runs again, but some of its requests to grid:// were not recorded, "
                "so it may repeat changes or see newer files there. "
                "When the job has ended, check its files in grid://",
            )

    async def serve(
        self, post: Callable[[wire.ToChild], None], message: wire.Files, body: bytes
    ) -> None:
        """Answer a request through `post`, unless this peer has stopped being the job's leader."""
        try:
            with contextlib.suppress(NotLeadingError):
                post(wire.Reply(message.id, text=await self._answer(body)))
        # A failed request becomes an error in the script. It must never stop the peer.
        except Exception as error:
            post(wire.Reply(message.id, error=in_one_line(error)))

    def forget(self) -> None:
        """Drop the unused answers that were recorded up to the end of the script's current loop.

        A loop is the part of the script from one `grid.resume` to the next. Call this after the
        loop has saved a checkpoint, or when the script has ended.

        The user is warned if the earlier run made a change that this run has not repeated.
        """
        for key in [key for key in self._unused_answers if key[0] <= self.loop]:
            for event in self._unused_answers.pop(key):
                if event.change and self._diverged_paths.isdisjoint(event.paths):
                    text = (
                        f"the script changed grid://{event.paths[0]} before its leader was lost, "
                        "but not when it ran again"
                    )
                    self._recorder.tell(
                        "files left",
                        f"{text}: check that folder, and use the same file names in each run",
                    )
        self._recorded_bytes = sum(map(_size, self._job_state.answers))

    async def _answer(self, body: bytes) -> str:
        """Return the recorded answer to a request, or else carry it out and record the answer."""
        # `execute` carries out an encoded request on grid://. `exchange` is the folder in which the
        # script has left the contents that it wants written, as *staged* files.
        execute = self._data.files
        exchange = self._data.exchange
        request = file_requests.decoder.decode(body)
        assert execute is not None
        assert exchange is not None
        if not (paths := _paths(request)):
            return await execute(body)
        digest = blake3(body)
        staged_files = []
        if isinstance(request, file_requests.Write):
            digest = blake3(repr((paths, request.overwrite)).encode())
            staged_files = [name for _, name in request.files]
            # Scripts take a lock by writing a file that must not exist yet. Such a file may contain
            # the machine's name, which differs on a new leader. The hash that identifies the
            # request therefore leaves out the file's contents. That way, the request still matches
            # its record.
            for staged_file in staged_files if request.overwrite else ():
                with exchange.open(staged_file) as file:
                    await trio.to_thread.run_sync(
                        hash_into, digest, file, os.fstat(file.fileno()).st_size
                    )
        key = self.loop, digest.digest(DIGEST_BYTES)
        if self._unused_answers.get(key) and self._diverged_paths.isdisjoint(paths):
            event = self._unused_answers[key].popleft()
            # The script may read back what it has written, although grid:// may have freed those
            # bytes since the first run. So `take` stores the staged files as blobs of the job.
            for staged_file in staged_files:
                await self._data.take(staged_file)
            return zlib.decompressobj().decompress(event.answer, frames.HEADER_BYTES_MAX).decode()
        if is_change := not isinstance(request, file_requests.List):
            self._diverged_paths |= self._recorded_paths.intersection(paths)
            # `flushed` waits until all events so far are committed to the job's log.
            await self._recorder.flushed()
        answer = await execute(body)
        if self._recorded_bytes < (CHANGES_BYTES_MAX if is_change else LISTINGS_BYTES_MAX):
            event = FilesAnswered(*key, paths, is_change, zlib.compress(answer.encode(), 1))
            self._recorded_bytes += _size(event)
            self._recorder.record(event)
        if is_change:
            await self._recorder.flushed()
        return answer


def _paths(request: file_requests.Request) -> tuple[str, ...]:
    """Return the paths that a request lists or changes. A request without paths isn't recorded."""
    match request:
        case file_requests.List(path):
            return (path,)
        case file_requests.Write(files):
            return tuple(path for path, _ in files)
        case file_requests.Remove(paths):
            return paths
        case file_requests.Rename(source, target):
            return source, target
    return ()


def _size(event: FilesAnswered) -> int:
    """Estimate the number of bytes that the event takes in a snapshot of the log."""
    return 2 * DIGEST_BYTES + len(event.answer) + sum(map(len, event.paths))
