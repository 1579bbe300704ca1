"""Copies a script's stdout and stderr from their pipes into the job's replicated log.

The *driver* is the process that runs the script, and this module runs in the peer that started it.
Users should see each line once, even if the job's leader changes. There are two such cases:

- The script *restarts* under the new leader, and prints its earlier output again. A filter for each
  stream drops what the log already has (`grid.scheduler.replay.output`). If the first run printed
  "epoch 1" and "epoch 2", the second run's output is recorded from "epoch 3" on.
- The script's process survives, and the next leader on this machine *adopts* it (see
  `grid.scheduler.script`). It prints nothing again, but the last lines that it printed may never
  have been committed. The uncommitted end of each stream is therefore kept in a `_Tail`, from which
  the next leader records it again.

`fd` is always 1 for stdout or 2 for stderr. The grid inserts notices of its own into the log's
stderr. `JobState.told` has their byte ranges, and they don't count as the script's output.

Both `copy` and `drain` read the pipes. Neither yields to other coroutines between reading bytes and
passing them to the filter, or between taking bytes from the filter and passing them to the
`EventRecorder`, which writes the log. The two therefore can't reorder the output.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from functools import partial
from typing import TYPE_CHECKING, Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import msgspec
import trio

from grid.ipc import wire
from grid.ipc.errors import FRESH_LINE
from grid.ipc.masking import MaskedStream
from grid.ipc.mentions import MENTION_BYTES_MAX, mentioned
from grid.platform.pipes import enlarge
from grid.scheduler.extension import Extension
from grid.scheduler.replay.output import ReplayedOutput
from grid.scheduler.replay.shown_lines import clock_readings

if TYPE_CHECKING:
    from grid.replication.state.job_state import JobState
    from grid.scheduler.recorder import EventRecorder
    from grid.storage.job_output import JobLog, JobOutput

READ_INTERVAL_S: Final = 0.003
"""The average time between small reads of a pipe. Each read becomes an event in the log, which
costs as much as printing hundreds of lines, so a script that prints fast has its lines gathered in
the pipe.
"""
FLOOD_BYTES: Final = 16 << 10
"""A read of this size shows that the script prints faster than anybody reads."""
FLOOD_INTERVAL_S: Final = 0.02
"""The pause after such a read. The pipe is first enlarged, so that the script needn't wait."""
BURST_S: Final = 0.1
"""Unused intervals add up to at most this time, so a few lines in a row are all read at once."""
PIPE_BYTES_MAX: Final = 1 << 20
"""The maximum capacity of a pipe. One read of this size therefore empties the pipe."""
TAIL_BYTES: Final = 2 << 10
"""This much of the end of stderr is kept, which is enough for the last lines of a traceback."""
HOLD_S: Final = 1.0
"""An unfinished line can't be compared with earlier lines. It waits this long for its end, and is
then shown, because it may be a progress bar.
"""
FETCH_STALLED_S: Final = 10.0
"""The script waits for earlier output that this peer lacks until none has arrived for this long."""
FINISH_S: Final = 5.0
"""The time that a comparison gets to finish when `copy` is cancelled. The rest is then shown."""
UNSAFE_BYTES_MAX: Final = 16 << 20
"""This much of each stream is kept for a later run. It is twice the log's uncommitted backlog."""
SEARCHED_BYTES: Final = 1 << 20
"""The output is searched in pieces of this size, so that the peer's other work can go on."""


@dataclass
class _Tail:
    """The end of a stream, which a later leader's log may lack."""

    first: int
    """The offset of `data[0]` in the log's stream, not counting the grid's notices."""
    data: bytearray = field(default_factory=bytearray)
    has_ended: bool = False
    """True once the pipe's end has been handled, which an adopting run must not do again."""

    def forget_before(self, at: int) -> None:
        """Drop the bytes before position `at`, and all but the last `UNSAFE_BYTES_MAX`."""
        count = max(0, at - self.first, len(self.data) - UNSAFE_BYTES_MAX)
        del self.data[:count]
        self.first += count


def _script_length(job_state: JobState, fd: int) -> int:
    """Return the committed length of a stream, without the grid's notices."""
    notices = job_state.told.values() if fd == 2 else ()
    return job_state.output_length[fd] - sum(hi - lo for lo, hi in notices)


def _with_fresh_lines(data: bytes, earlier: bytes) -> bytes:
    """Replace each `FRESH_LINE` in a piece of stderr, which follows the bytes `earlier`."""
    result, *parts = data.split(FRESH_LINE)
    for part in parts:
        is_mid_line = (result or earlier)[-1:] not in (b"", b"\n")
        result += b"\n" + part if is_mid_line else part
    return result


def _search(log: JobLog, tail: bytes, folders: list[bytes], names: set[bytes]) -> set[bytes]:
    """Return the names that a stream mentions, whose end is `tail`. The call blocks."""
    found: set[bytes] = set()
    for start in range(0, log.length, SEARCHED_BYTES):
        found.update(mentioned(log.read(start, SEARCHED_BYTES + MENTION_BYTES_MAX), folders, names))
    overlap = log.read(max(log.length - MENTION_BYTES_MAX, 0), MENTION_BYTES_MAX)
    return found.union(mentioned(overlap + tail, folders, names))


class DriverOutput(Extension):
    """The output of one run of a script. `earlier_output` is that of earlier runs.

    `start`, `prepare` and `open` are called first, and `copy` then runs for each stream.
    `script_ended` and `conclude` are called at the end (see `Extension`). Checkpoints use `drain`,
    `behind` and `skip_to`.

    Bytes pass from a pipe (`_receive`) through a filter (`_compare`) into the log (`_record`). Each
    stream has its own filter, a `ReplayedOutput`, whose `feed` returns only the bytes that users
    have not seen. On a first run it passes everything. This class reads the filter's state:

    - `is_repeating`: all output so far equals the earlier output, of which more remains.
    - `differs`: the output has deviated, after which it is compared line by line.
    - `is_comparing`: one of these two comparisons is still going on.
    - `may_repeat`: in either mode, some earlier output has not been reached yet.
    - `pending`: the bytes that await a decision, usually half a line. `flush` passes them
      unchecked.
    - `is_busy`: `feed` has stopped early to let other trio tasks run, and must be called again.
    """

    def __init__(
        self,
        recorder: EventRecorder,
        job_state: JobState,
        earlier_output: JobOutput,
        disk_failed: Callable[[OSError], None],
        secret_forms: Sequence[str] = (),
    ) -> None:
        self._recorder = recorder
        self._job_state = job_state
        self._earlier_output = earlier_output
        self._disk_failed = disk_failed
        self._pipes: dict[int, trio.lowlevel.FdStream] = {}
        self._filters: dict[int, ReplayedOutput] = {}
        self._tails: dict[int, _Tail] = {}
        self._masked_stderr = MaskedStream(secret_forms)
        self.last_stderr = b""
        """The end of this run's stderr, including the lines that were dropped as repetitions."""
        self.behind = False
        """True if the script was still repeating earlier output at the last call of `drain`. No
        checkpoint is saved then, because it could discard results on which that output depends.
        """
        self._repetitions = {1: 0, 2: 0}
        """Each filter's count of the repetitions that it had dropped, at the last `drain`."""
        self._held_since_s = {1: 0.0, 2: 0.0}
        """The time at which each stream's unfinished line began."""
        self._zone: tzinfo = UTC
        self._has_reported_difference = False
        self._has_failed = False
        """True if output could not be read or recorded. This run then ends, and records no more."""
        self.requests = {wire.FindPrinted: self._find_printed}

    def start(self, zone: str) -> Extension:
        """Take the script's variable TZ, by which timestamps are recognised, and return self."""
        # If the zone has no known name, lines with its local time are shown again.
        with contextlib.suppress(ZoneInfoNotFoundError, ValueError, OSError):
            self._zone = ZoneInfo(zone.removeprefix(":"))
        return self

    async def prepare(self) -> None:
        """Wait while this peer is fetching earlier output, which the comparison needs.

        `earlier_output.filling` is that download, or None. The wait ends if the download makes no
        progress for `FETCH_STALLED_S`.
        """
        earlier_output = self._earlier_output
        least_missing = math.inf
        with trio.move_on_after(FETCH_STALLED_S) as timeout:
            while earlier_output.filling is not None and (missing := self._missing_bytes()):
                if missing < least_missing:
                    least_missing, timeout.deadline = missing, trio.current_time() + FETCH_STALLED_S
                await earlier_output.updated.park()

    def open(self, pipes: list[int], earlier: DriverOutput | None = None) -> None:
        """Take the reading ends of the script's stdout and stderr. Call this before `copy`.

        If this run has adopted the script's process, `earlier` is the previous run's reader. Its
        `can_continue` must have returned True for this log.
        """
        for fd, pipe in enumerate(pipes, start=1):
            self._pipes[fd] = trio.lowlevel.FdStream(pipe)
            notices = self._job_state.told.values() if fd == 2 else ()
            length = self._job_state.output_length[fd]
            read = partial(self._read_earlier, fd)
            self._filters[fd] = ReplayedOutput(length, read, notices)
            self._tails[fd] = _Tail(_script_length(self._job_state, fd))
        # An adopted script doesn't start over, so its filters carry on. Output that the previous
        # run has read, but that never reached this log, is recorded again from the tails.
        if earlier is not None:
            self._filters, self._tails = earlier._filters, earlier._tails
            self._masked_stderr = earlier._masked_stderr
            self.last_stderr = earlier.last_stderr
            for fd, tail in self._tails.items():
                unlogged_bytes = tail.data[_script_length(self._job_state, fd) - tail.first :]
                self._recorder.add_output(fd, bytes(unlogged_bytes))

    @property
    def is_catching_up(self) -> bool:
        """True while the script repeats output that users have already seen."""
        return any(each.is_repeating for fd, each in self._filters.items() if fd == 1)

    def can_continue(self, job_state: JobState) -> bool:
        """Return True if the tails still hold all output that is missing from `job_state`."""
        return not self._has_failed and all(
            0 <= _script_length(job_state, fd) - tail.first <= len(tail.data)
            for fd, tail in self._tails.items()
        )

    async def copy(self, fd: int) -> None:
        """Record stdout (if `fd` is 1) or stderr (if it is 2) until the pipe is closed."""
        stream_filter = self._filters[fd]
        async with self._pipes[fd] as pipe:
            try:
                # An adopted filter may have been interrupted in the middle of a comparison.
                if stream_filter.is_busy:
                    await self._compare(fd, b"")
                read_at_s = -math.inf
                while data := await self._receive(fd, pipe):
                    now_s = trio.current_time()
                    await self._compare(fd, data)
                    if len(data) < FLOOD_BYTES:
                        read_at_s = max(read_at_s, now_s - BURST_S) + READ_INTERVAL_S
                        await trio.sleep_until(read_at_s)
                    elif len(data) < enlarge(pipe.fileno(), PIPE_BYTES_MAX) // 2:
                        await trio.sleep_until(now_s + FLOOD_INTERVAL_S)
                if not self._tails[fd].has_ended:
                    await self._compare(fd, b"", releases=True)
                    self._tails[fd].has_ended = True
                    await self._record(fd, stream_filter.end())
            except trio.Cancelled:
                # Comparing and replicating can be slow, so the last output of an ended script may
                # still be in the pipe. Record it, unless this peer has `lost` the leadership.
                if self._recorder.lost:
                    raise
                rest = self._read_pipe(fd)
                if rest or stream_filter.differs or self._masked_stderr.undecided:
                    with trio.CancelScope(relative_deadline=FINISH_S, shield=True):
                        await self._compare(fd, rest, releases=True)
                    await self._record(fd, stream_filter.flush())
                raise

    async def drain(self) -> None:
        """Record everything that the script has written so far, without waiting for more."""
        for fd, stream_filter in self._filters.items():
            await self._compare(fd, self._read_pipe(fd), releases=True)
            await self._record(fd, stream_filter.flush())
        self._report_difference()
        # The script is behind if its stdout is a proper prefix of the earlier one. Other earlier
        # output, such as another machine's warning, may never be repeated. It counts only if the
        # script has repeated something on that stream since the last call.
        self.behind = self._filters[1].is_repeating or any(
            stream_filter.may_repeat and stream_filter.repetitions > self._repetitions[fd]
            for fd, stream_filter in self._filters.items()
        )
        self._repetitions = {
            fd: stream_filter.repetitions for fd, stream_filter in self._filters.items()
        }

    async def _find_printed(
        self, post: Callable[[wire.ToChild], None], request: wire.FindPrinted, body: bytes
    ) -> None:
        """Answer even if the term ends meanwhile, because the script may outlive it."""
        names: list[bytes] = []
        found: set[bytes] = set()
        try:
            folders, names = msgspec.msgpack.decode(body, type=tuple[list[bytes], list[bytes]])
            await self.drain()
            for fd, tail in self._tails.items():
                # The tail has what is not in the file yet.
                log, end = self._earlier_output.log(fd), bytes(tail.data)
                found |= await trio.to_thread.run_sync(_search, log, end, folders, set(names))
        except (msgspec.DecodeError, OSError):
            pass
        finally:
            post(wire.Reply(request.id, text="".join("y" if n in found else "n" for n in names)))

    def skip_to(self, lengths: tuple[int, int]) -> None:
        """Continue from a checkpoint (a saved state of the script). Call `drain` first.

        `lengths` are the lengths that stdout and stderr had at the checkpoint.
        """
        for stream_filter, length in zip(self._filters.values(), lengths, strict=True):
            stream_filter.skip_to(length)

    def script_ended(self, is_clean: bool) -> None:
        """Report a difference at once if the run is cut short, because `conclude` won't follow."""
        if not is_clean:
            self._report_difference()

    async def conclude(self) -> str:
        """Notify the user of any difference. Output that is shorter than before counts as one.

        The result is always "", which means that the difference doesn't fail the job.
        """
        for stream_filter in self._filters.values():
            stream_filter.differs |= stream_filter.is_repeating
        self._report_difference()
        return ""

    async def _receive(self, fd: int, pipe: trio.lowlevel.FdStream) -> bytes:
        """Return the pipe's next bytes, or b"" at its end. Show a line that has waited too long."""
        stream_filter = self._filters[fd]
        while stream_filter.pending:
            with trio.move_on_at(self._held_since_s[fd] + HOLD_S):
                return bytes(await pipe.receive_some(PIPE_BYTES_MAX))
            # This peer may have been too busy to read the end of the line in time.
            await self._compare(fd, self._read_pipe(fd))
            if trio.current_time() >= self._held_since_s[fd] + HOLD_S:
                await self._record(fd, stream_filter.flush())
        return bytes(await pipe.receive_some(PIPE_BYTES_MAX))

    def _read_pipe(self, fd: int) -> bytes:
        """Return all that is in the pipe, without waiting."""
        try:
            return os.read(self._pipes[fd].fileno(), PIPE_BYTES_MAX)
        except OSError:  # The pipe is empty or closed.
            return b""

    def _read_earlier(self, fd: int, offset: int, size: int) -> bytes:
        try:
            return self._earlier_output.log(fd).read(offset, size)
        except OSError as error:
            self._has_failed = True
            self._disk_failed(error)
            return b""

    async def _compare(self, fd: int, data: bytes, releases: bool = False) -> None:
        """Record what is new in `data`. The peer's other tasks run between the steps.

        Secrets are masked first, because the earlier output has masks too. An end of stderr that
        may be the beginning of a secret waits for the next call, unless `releases` is True.
        """
        if fd == 2:
            data = _with_fresh_lines(self._masked_stderr.feed(data, releases), self.last_stderr)
            self.last_stderr = (self.last_stderr + data)[-TAIL_BYTES:]
        stream_filter = self._filters[fd]
        # The wait of `HOLD_S` starts again only with a new line, and not when a held line grows.
        begins_line = not stream_filter.pending or b"\n" in data
        # With these spellings of the current time, the filter recognises a line that differs from
        # an earlier one only in its timestamp.
        readings = clock_readings(time.time(), self._zone) if stream_filter.is_comparing else ()
        await self._record(fd, stream_filter.feed(data, readings))
        while stream_filter.is_busy:
            await trio.lowlevel.checkpoint()
            await self._record(fd, stream_filter.feed(b"", readings))
        if begins_line:
            self._held_since_s[fd] = trio.current_time()

    async def _record(self, fd: int, data: bytes) -> None:
        """Append `data` to the job's log, and keep it in the stream's tail until it is safe."""
        if self._has_failed:
            return
        tail = self._tails[fd]
        state = self._job_state
        tail.data += data
        # Committed output is safe to forget, unless the log is provisional: it then continues
        # without most of its former replicas, and their version of the log may still replace it.
        # With position 0, only the limit on the tail's size applies.
        tail.forget_before(0 if state.provisional else _script_length(state, fd))
        try:
            await self._recorder.output(fd, data)
        except OSError as error:
            # Later bytes might find room again, and would then follow a gap that nobody can see.
            self._has_failed = True
            self._disk_failed(error)
        # The notice goes to stderr, where it should not split one of the script's lines.
        if not self._filters[2].is_mid_line:
            self._report_difference()

    def _missing_bytes(self) -> int:
        return sum(hi - lo for fd in (1, 2) for lo, hi in self._earlier_output.log(fd).missing())

    def _report_difference(self) -> None:
        """Tell the user, once, if this run's output differs from that of earlier runs."""
        differs = any(stream_filter.differs for stream_filter in self._filters.values())
        if differs and not self._has_reported_difference and not self._has_failed:
            self._has_reported_difference = True
            what = (
                "some of its earlier output is unavailable"
                if self._missing_bytes()
                else "printed different output than before"
            )
            # `tell` shows one notice for each key in a job. The key is "stdout" for both streams.
            self._recorder.tell(
                "stdout",
                f"the script was run again after the job's leader was lost, and {what}, "
                "so some lines may appear twice. No action is needed",
            )
