"""The stage of one call of map, to which `feed.py` adds items and whose results the caller
reads.

Rules this file keeps:

- what arrives stays bytes until it is read;
- a generator that was never begun may be dropped: the calls are made all the same. One that was
  begun and is closed cancels the rest, also when the garbage collector closes it.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import chain, repeat
from typing import Any, NamedTuple

from grid.api.channel.flusher import FLUSH_S
from grid.api.errors import GridError, report_unread
from grid.api.folders import changes, folder
from grid.api.pickling import exceptions, serialize
from grid.api.session import task_output
from grid.api.session.session import Session
from grid.api.stages.outcomes import Failure, Outcome, open_results
from grid.api.stages.stage import SEGMENT_BYTES, Stage
from grid.ipc import segment_format, wire

SEGMENT_TASKS_MAX = 16_384
"""Tasks in a segment whose arguments take almost no bytes."""
STALL_S = 0.1
"""In a replay, an incomplete segment is sent after so long: somebody may wait for its results."""
PLAIN = frozenset({int, float, bool, str, bytes, type(None)})
"""Results that may live as long as their segment. Others are freed when the reader drops them."""
PAGE_BYTES = 512 << 10
"""A page of small segments is sent when it has grown to this, well under wire.INLINE_BYTES_MAX."""


class Results(chain[Any]):
    """What the caller iterates: C code, so that tracebacks lead straight to the task."""

    batches: Generator[Iterable[Any], None, None]

    def close(self) -> None:
        """Give up what is left."""
        self.batches.close()


class Arrived(NamedTuple):
    """Results of tasks [lo, lo + tasks), or the error of task `lo`."""

    lo: int
    tasks: int
    body: bytes | bytearray = b""
    path: str = ""
    """The file that holds the segment in place of `body`."""
    size: int = 0
    """Bytes for which the peer gets credit."""
    skip: int = 0
    """Values of the segment before that of task `lo`."""
    error: Outcome | None = None


class MapStage(Stage):
    """One call of map: fed by `feed.py`, read by the generator that `results` returns."""

    def __init__(
        self,
        session: Session,
        function: Callable[..., Any],
        iterables: tuple[Any, ...],
        name: str,
        ordered: bool,
        options: wire.Options,
        kind: int,
        return_exceptions: bool,
    ) -> None:
        self._call = next(folder.calls)
        self._ready: deque[Arrived] = deque()
        self.input_error: BaseException | None = None
        """What the iterable or pickling an item raised; it comes after the last result."""
        self.waits_for_input = False
        """Whether an iterator is being read, which may take its time for the next item."""
        self.delivered = 0
        """How many results were read."""
        self.run: list[Any] = []
        """Numbers that the feeder took from the iterator, until `take_run` pickles them."""
        self._return_exceptions = return_exceptions
        self._absorbing = False
        self._discarding = False
        self._unwanted = False
        self._failed = 0
        self._has_files = False
        self._files_arrived = False
        """The files that came with the results are in place, but the results are unread."""
        self._lost: GridError | None = None
        """Why files that came with unread results are not in place."""
        self._first_failure: Outcome | None = None
        super().__init__(session, function, iterables, name, ordered, options, kind)
        session.stages.maps.add(self)
        self._cuts = session.stages.recorded_cuts.take(name, ordered)
        self._seen = (-1, 0.0)
        """In a replay: how many tasks there were at the last flush, and since when."""
        if session.callers is not None:
            session.callers.note(self.number)
        session.flusher.start()

    # ---- feeding ---------------------------------------------------------------------------------

    @property
    def full(self) -> bool:
        """Whether the item just added ended a segment."""
        return not self._writer.count

    def add(self, item: Any) -> None:
        """Freeze and add one item; send full segments in time. Raises what pickling raised."""
        with self._lock:
            writer, cuts = self._writer, self._cuts
            before = writer.size
            writer.add(item)
            self.sent += 1
            if not cuts:
                full = writer.size >= SEGMENT_BYTES or writer.count >= SEGMENT_TASKS_MAX
            else:  # where an earlier run cut, or sooner if the segment grows large
                full = writer.count >= cuts[0] or writer.size >= min(
                    2 * SEGMENT_BYTES, before + SEGMENT_BYTES
                )
            if full:
                self._cut()
                self.send_soon()

    @property
    def recorded(self) -> int:
        """How many tasks the segment lacks to be as in an earlier run; 0: that is unknown."""
        with self._lock:
            return max(0, self._cuts[0] - self._writer.count) if self._cuts else 0

    def add_batch(self, items: Sequence[Any], is_last: bool) -> int:
        """Add a segment of items that can't change; return its bytes. The last one goes with
        `closed`.
        """
        with self._lock:
            if self._writer.count:
                self._cut()
            self._writer.add_batch(items)
            self.sent += len(items)
            size = self._writer.size
            self._cut()
            if not is_last:
                self.send_soon()
        return size

    def take_run(self) -> None:
        """Pickle the numbers gathered in `run`."""
        with self._lock:
            left = len(self.run)
            while left and not self.over:
                writer = self._writer
                lacking = self.recorded
                values = self.run[: min(left, lacking or left)]
                count = len(values)
                left -= count
                if not writer.count and count == (lacking or SEGMENT_TASKS_MAX // 2):
                    writer.add_batch(values)
                else:
                    writer.add_scalars(values)
                del self.run[:count]
                self.sent += count
                full = writer.size >= SEGMENT_BYTES or writer.count >= SEGMENT_TASKS_MAX // 2
                if count == lacking or (full and not lacking):
                    self._cut()

    def send_soon(self) -> None:
        """Send the page if it is large, late, or still shares memory with the caller's objects."""
        with self._lock:
            if self.over or not (self._segments or self._writer.count):
                return
            shared = bool(self._segments) and len(self._segments[-1][0]) > 1
            if self.held and not shared:
                return
            if (
                shared
                or self._segment_bytes >= PAGE_BYTES
                or time.monotonic() - self._flushed_at > FLUSH_S
            ):
                self._send_page(cut=False)

    # ---- what arrives ----------------------------------------------------------------------------

    def on_result(
        self, lo: int, hi: int, body: bytes | bytearray, path: str, skip: int = 0
    ) -> None:
        size = len(body)
        if path:
            with contextlib.suppress(OSError), open(path, "rb") as file:
                size = os.fstat(file.fileno()).st_size
                self._has_files |= serialize.has_files(file.read(segment_format.HEAD.size))
        elif not self._has_files:
            self._has_files = serialize.has_files(body)
        self._arrive(Arrived(lo, hi - lo, body, path, size, skip))

    def on_failure(self, failure: wire.Failure, body: bytes | bytearray) -> None:
        error = Failure(failure, body)
        self._first_failure = self._first_failure or error
        self._arrive(
            Arrived(failure.index, 1, body if serialize.has_files(body) else b"", error=error)
        )

    def _arrive(self, arrived: Arrived) -> None:
        with self.changed:
            if self._discarding or self.over:
                self._drop(arrived)
            else:
                self._ready.append(arrived)
            self._settled += arrived.tasks
            credit = self._absorbing or self._discarding
            self._check_over()
            self.changed.notify_all()
        if credit and arrived.size:
            self._give_credit(arrived.size)

    def _drop(self, arrived: Arrived) -> None:
        if self._discarding:
            try:
                self._arrive_files(arrived)
            except GridError as error:
                self._lost = error
        if arrived.error is not None:
            self._failed += 1
        elif arrived.path:
            self.session.requests.unlink(arrived.path)

    def _drop_all(self) -> int:
        """Drop what was not read; return how many bytes that were."""
        size = sum(arrived.size for arrived in self._ready)
        while self._ready:
            self._drop(self._ready.popleft())
        return size

    def _check_over(self) -> None:
        if self.total is not None and self._settled >= self.total and not self.over:
            self.over = True
            self.session.stages.remove(self)
            if (self._first_failure or self._has_files) and not self.reading:
                self.session.stages.remember(self, self._has_files)

    def on_cancelled(self, lo: int, hi: int) -> None:
        error = concurrent.futures.CancelledError(f"{self.name} was cancelled")
        with self.changed:
            if hi < 0 or self.total is None or hi >= self.total or hi - lo > 1:
                self._end(error)
            else:
                self._arrive(Arrived(lo, 1, error=Outcome(error=error)))

    def fail(self, error: GridError) -> None:
        self._end(error)

    def _end(self, error: BaseException | None) -> None:
        with self.changed:
            if not self.over:
                self.over = True
                if error is not None and self.input_error is None:
                    self.input_error = error
            self.changed.notify_all()
        self.session.stages.remove(self)

    def closed(self, error: BaseException | None) -> None:
        """The input has ended; `error`: because it raised."""
        with self._lock:
            if self.over:
                return
            self.take_run()
            self.input_error = error or self.input_error
            self._send_page(final=True)
        with self.changed:
            self._check_over()
            if self.over:
                self.changed.notify_all()

    # ---- reading ---------------------------------------------------------------------------------

    @property
    def unread(self) -> bool:
        """Whether results are to come, or wait for their reader."""
        return not self.over or (bool(self._ready) and not self._unwanted)

    def results(self, deadline: float | None = None) -> Results:
        """Return what the caller iterates; TimeoutError comes at the `deadline` (monotonic)."""
        batches = self._batches(deadline)
        results: Any = Results.from_iterable(batches)
        results.batches = batches
        return results  # type: ignore[no-any-return]

    def _batches(self, deadline: float | None) -> Generator[Iterable[Any], None, None]:
        self.reading = True
        try:
            while True:
                arrived = self._take(deadline)
                if arrived is None:
                    break
                if arrived.error is not None:
                    self._hand_over(arrived)
                    error = arrived.error.load(arrived.lo)[1]
                    assert error is not None
                    if self._return_exceptions and isinstance(error, Exception):
                        yield (error,)
                        continue
                    self.cancel("an error was raised and the rest is not wanted")
                    yield map(exceptions.throw, (exceptions.adopt(error),))
                    return
                lo, skip = arrived.lo, arrived.skip
                data = open_results(self.session.requests, arrived.body, arrived.path)
                files = {} if self._files_arrived else serialize.files_in(data)
                values = serialize.load_results(data, skip, skip + arrived.tasks)
                del arrived, data
                if files:
                    yield self._with_files(values, files, skip, lo)
                elif type(values) is list and type(values[0]) not in PLAIN:
                    values.reverse()
                    yield map(values.pop, repeat(-1, len(values)))
                else:
                    yield values
                del values
            if self.input_error is not None:
                yield map(exceptions.throw, (exceptions.adopt(self.input_error),))
        except GeneratorExit:
            # The garbage collector may have closed it, in the middle of anything: the flusher's
            # thread cancels the rest.
            self._unwanted = True
            self.session.flusher.soon(self)
            raise
        except BaseException:
            self.cancel("an error was raised and the rest is not wanted")
            raise

    def _take(self, deadline: float | None) -> Arrived | None:
        """Wait for what is to be read next; None at the end."""
        ready = self._ready  # in the order in which the reader wants them: the peer sees to that
        if not ready:
            left_s = None if deadline is None else deadline - time.monotonic()
            if not self.session.wait(self.changed, lambda: ready or self.over, left_s):
                raise TimeoutError(f"no result of {self.name} in time")
        with self.changed:
            if not ready:
                return None
            arrived = ready.popleft()
            self.delivered += arrived.tasks
            self.changed.notify_all()
        if arrived.size and not self._absorbing:
            self._give_credit(arrived.size)
        return arrived

    def _with_files(
        self, values: Sequence[Any], files: dict[int, list[changes.Change]], skip: int, lo: int
    ) -> Iterable[Any]:
        """Yield each result after its files are in place and its task's prints are shown."""
        for offset, value in enumerate(values):
            if offset + skip in files:
                task_output.arrive(files[offset + skip], (self._call, lo + offset))
                task_output.show((self._call, lo + offset))
            yield value

    def _hand_over(self, arrived: Arrived) -> None:
        """Put the files of these tasks in place and write what the tasks printed."""
        for key in self._arrive_files(arrived):
            task_output.show(key)

    def _arrive_files(self, arrived: Arrived) -> list[changes.Key]:
        """Put the files of these tasks in place; return the tasks that had any."""
        if self._files_arrived:
            return []
        data = serialize.map_file(arrived.path) if arrived.path else arrived.body
        keys = []
        for position, found in sorted(serialize.files_in(data).items()):
            if arrived.skip <= position < arrived.skip + arrived.tasks:
                keys.append((self._call, arrived.lo + position - arrived.skip))
                task_output.arrive(found, keys[-1])
        return keys

    # ---- the end ---------------------------------------------------------------------------------

    def flush(self) -> None:
        if self._unwanted and not self.over:
            self.cancel("its results are not wanted any more")
            return
        if self.waits_for_input and not self.over:
            self.session.flusher.soon(self)
            if time.monotonic() - self._flushed_at < 2 * FLUSH_S:
                return  # few large pages cost less than many small ones
        if self.run:
            self.take_run()
        if not self._cuts:
            super().flush()
        elif self._writer.count or self._segments:
            self._flush_recorded()

    def _flush_recorded(self) -> None:
        """In a replay: send complete segments, and an incomplete one if the input stalls."""
        with self._lock:
            if self.held or self.over or self.total is not None:
                return
            now, (seen, since) = time.monotonic(), self._seen
            if seen != self.sent:
                self._seen = self.sent, now
            stalled = seen == self.sent and now - since > STALL_S
            if self._segments or stalled:
                self._send_page(cut=stalled)

    def cancel(self, reason: str) -> None:
        with self.changed:
            if self.over:
                return
            self._end(concurrent.futures.CancelledError(f"{self.name} was cancelled: {reason}"))
            self._drop_all()
        with contextlib.suppress(GridError):
            self.session.send(wire.Cancel(self.number, 0, -1, reason))

    def absorb(self) -> None:
        """Wait until the stage is over, keeping what arrives for a later reader."""
        with self.changed:
            self._absorbing = True
            size = sum(arrived.size for arrived in self._ready)
        self._give_credit(size)
        self.session.wait(self.changed, lambda: self.over)
        for arrived in list(self._ready):
            self._hand_over(arrived)
        self._files_arrived = True

    def finish(self) -> None:
        if self.reading:
            self.cancel("the script ended before it read all results")
            return
        with self.changed:
            self._discarding = True
            size = self._drop_all()
        self._give_credit(size)
        self.session.wait(self.changed, lambda: self.over)
        if self._lost is not None:
            raise self._lost
        if self._failed or self.input_error not in (None, self.session.error):
            first = (
                self.input_error if self._first_failure is None else self._first_failure.load(0)[1]
            )
            report_unread(self._failed, self.name, first)
            self._failed, self.input_error = 0, None  # `finish` may be called again
