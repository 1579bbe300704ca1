"""Copies a script's stdout and stderr from their pipes into the job's replicated log.

The *driver* is the process that runs the script, and this module runs in the peer that started it.
When another peer takes a job over, it runs the script again. Output that an earlier run has already
produced is then not recorded a second time (`grid.scheduler.replay.output`).

Both `copy` and `drain` read the pipes. Neither yields to other coroutines between reading bytes and
passing them to the `EventRecorder`, which writes the log. The two therefore can't reorder the
output.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio

from grid.scheduler.replay.output import ReplayedOutput

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import EventRecorder
    from grid.storage.job_output import JobOutput

READ_BYTES: Final = 64 << 10
PIPE_BYTES_MAX: Final = 1 << 20
"""The maximum capacity of a pipe. One read of this size therefore empties the pipe."""
TAIL_BYTES: Final = 2 << 10
"""This much of the end of stderr is kept, which is enough for the last lines of a traceback."""


class DriverOutput:
    """The output of one run of a script. `shown` holds the output of earlier runs."""

    def __init__(
        self,
        recorder: EventRecorder,
        job_state: JobState,
        shown: JobOutput,
        disk_failed: Callable[[OSError], None],
    ) -> None:
        self._recorder = recorder
        self._job_state = job_state
        self._shown = shown
        self._disk_failed = disk_failed
        self._pipes: dict[int, trio.lowlevel.FdStream] = {}
        self._replayed: dict[int, ReplayedOutput] = {}
        self.last_stderr = b""
        """The end of this run's stderr, including the lines that were dropped as repetitions."""

    def open(self, pipes: list[int]) -> None:
        """Take the reading ends of the script's stdout and stderr. Call this method first."""
        for fd, pipe in enumerate(pipes, start=1):
            self._pipes[fd] = trio.lowlevel.FdStream(pipe)
            notices = self._job_state.told.values() if fd == 2 else ()
            length, read = self._recorder.length[fd], self._shown.log(fd).read
            self._replayed[fd] = ReplayedOutput(length, read, notices)

    async def copy(self, fd: int) -> None:
        """Record stdout (if `fd` is 1) or stderr (if it is 2) until the pipe is closed."""
        async with self._pipes[fd] as pipe:
            while data := await pipe.receive_some(READ_BYTES):
                await self._record(fd, bytes(data))
        self._replayed[fd].end()
        self._tell_difference()

    async def drain(self) -> None:
        """Record everything that the script has written so far, without waiting for more."""
        for fd, pipe in self._pipes.items():
            # Reading fails if the pipe is empty or closed.
            with contextlib.suppress(OSError):
                await self._record(fd, os.read(pipe.fileno(), PIPE_BYTES_MAX))

    @property
    def behind(self) -> bool:
        """True while the script is still repeating the stdout of an earlier run."""
        stdout = self._replayed[1]
        return stdout.at < stdout.length and not stdout.differs

    def skip_to(self, lengths: tuple[int, int]) -> None:
        """Continue from a checkpoint (a saved state of the script).

        `lengths` are the lengths that stdout and stderr had at the checkpoint.
        """
        self._tell_difference()
        for replayed, length in zip(self._replayed.values(), lengths, strict=True):
            replayed.skip_to(length)

    async def _record(self, fd: int, data: bytes) -> None:
        if fd == 2:
            self.last_stderr = (self.last_stderr + data)[-TAIL_BYTES:]
        try:
            await self._recorder.output(fd, self._replayed[fd].feed(data))
        except OSError as error:
            self._disk_failed(error)

    def _tell_difference(self) -> None:
        if self._replayed[1].differs:
            self._recorder.tell(
                "stdout",
                "the script was run again after the job's leader was lost, "
                "and printed different output than before",
            )
