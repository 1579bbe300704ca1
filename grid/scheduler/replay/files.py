"""What a script asks of grid:// is recorded, and answered from the record when it runs anew.

Otherwise a replay would see other listings, find its own lock taken, and clear a folder again that
its finished tasks have filled. Rules:
- equal requests get their recorded answers in order; a change that is on record is not made again;
- a change is made only when all that led to it is committed, and answered when it is itself;
- a change that is not on record voids what the record says of its paths.
Contents are not recorded: they are read by their hash.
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
"""Listings are recorded until the answers take so much of each snapshot: about 80,000 files."""
CHANGES_BYTES_MAX: Final = 2 * LISTINGS_BYTES_MAX
"""Changes for longer, as it does more harm to repeat them."""


class RecordedFiles:
    """The requests of one run of a script. loop: the number of its last `grid.resume`."""

    def __init__(self, job_state: JobState, recorder: EventRecorder, data: JobData) -> None:
        self.loop = -1
        self._job_state = job_state
        self._recorder = recorder
        self._data = data
        self._bytes = sum(map(_size, job_state.answers))
        self._changed: set[str] = set()
        self._recorded: dict[tuple[int, bytes], deque[FilesAnswered]] = {}
        for event in job_state.answers:
            self._recorded.setdefault((event.loop, event.request), deque()).append(event)
        self._named = {path for event in job_state.answers for path in event.paths}
        if self._bytes >= LISTINGS_BYTES_MAX:
            recorder.tell(
                "files",
                "the script runs again, and not all that it did in grid:// is on record: check its files",
            )

    async def serve(
        self, post: Callable[[wire.ToChild], None], message: wire.Files, body: bytes
    ) -> None:
        """Answer the script, unless another peer leads by then."""
        try:
            with contextlib.suppress(NotLeadingError):
                post(wire.Reply(message.id, text=await self._answer(body)))
        except Exception as error:  # the script's one line, never the peer's end
            post(wire.Reply(message.id, error=in_one_line(error)))

    def forget(self) -> None:
        """A checkpoint, or the script's end, has made the rest of this loop's answers useless."""
        for key in [key for key in self._recorded if key[0] <= self.loop]:
            for event in self._recorded.pop(key):
                if event.change and self._changed.isdisjoint(event.paths):
                    text = f"the script changed grid://{event.paths[0]} before its leader was lost, but not when it ran again"
                    self._recorder.tell(
                        "files left",
                        f"{text}: check that folder, and use the same names in each run",
                    )
        self._bytes = sum(map(_size, self._job_state.answers))

    async def _answer(self, body: bytes) -> str:
        ask, exchange, request = (
            self._data.files,
            self._data.exchange,
            file_requests.decoder.decode(body),
        )
        assert ask is not None
        assert exchange is not None
        if not (paths := _paths(request)):
            return await ask(body)
        digest, staged = blake3(body), []
        if isinstance(request, file_requests.Write):
            digest = blake3(repr((paths, request.overwrite)).encode())
            staged = [name for _, name in request.files]
            # a lock is the same whichever machine's name is in it
            for path in staged if request.overwrite else ():
                with exchange.open(path) as file:
                    await trio.to_thread.run_sync(
                        hash_into, digest, file, os.fstat(file.fileno()).st_size
                    )
        key = self.loop, digest.digest(DIGEST_BYTES)
        if self._recorded.get(key) and self._changed.isdisjoint(paths):
            event = self._recorded[key].popleft()
            # the script may read what it has written, though grid:// has freed that since
            for path in staged:
                await self._data.take(path)
            return zlib.decompressobj().decompress(event.answer, frames.HEADER_BYTES_MAX).decode()
        if change := not isinstance(request, file_requests.List):
            self._changed |= self._named.intersection(paths)
            await self._recorder.flushed()
        answer = await ask(body)
        if self._bytes < (CHANGES_BYTES_MAX if change else LISTINGS_BYTES_MAX):
            event = FilesAnswered(*key, paths, change, zlib.compress(answer.encode(), 1))
            self._bytes += _size(event)
            self._recorder.again(event)
        if change:
            await self._recorder.flushed()
        return answer


def _paths(request: file_requests.Request) -> tuple[str, ...]:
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
    return 2 * DIGEST_BYTES + len(event.answer) + sum(map(len, event.paths))
