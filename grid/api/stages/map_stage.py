"""`MapStage`, which sends the items of one `grid.map` to the peer and yields the results.

Items and results take this path, on which three threads may be at work at once:

1. The feeder thread (`feed.py`) calls `add` for each item, and `closed` after the last. Items are
   pickled into the open *segment*, which holds the arguments of consecutive tasks. A full segment
   is *cut* (ended), and one or more cut segments are sent in a message called a *page*.
2. The thread that reads the peer's messages calls `on_result` or `on_failure`. These queue batches
   of results in `_ready`, still pickled.
3. The caller iterates over `results()`, which unpickles each batch. If a result comes with files
   that its task wrote, or text that it printed, these are written just before it is yielded.

A background thread, the *flusher*, calls `flush` so that buffered items leave if the input pauses.

Flow control. The peer sends only a limited number of result bytes until the stage acknowledges them
(`_give_credit`). When that happens depends on how the map is consumed:

- Normally each batch is acknowledged when the caller reads it. If the caller begins to read, and
  the iterator is then closed or garbage collected, the remaining calls are cancelled.
- `absorb` lets a pool or an executor wait for all tasks before the results are read. It
  acknowledges results on arrival, and keeps them.
- `finish` deals with a map that is unread when the script or task ends. All calls still run. It
  acknowledges results on arrival, writes their files, and drops them.

Replays. After a failure the script runs again, and recorded results are looked up by the bytes of
their arguments' segment. A replay must therefore cut its segments where the earlier run did.
`_cuts` has the numbers of tasks in that run's remaining segments, and is otherwise empty. With
`_cuts == [1, 500]`, for example, the next segments are cut after 1 item and after 500 more.

The base class (`stage.py`) defines the rest of the state:

    _writer, _segments    the open segment, and the cut ones that wait for the next page
    sent, flushed         the numbers of tasks that were added, and that have really left
    total                 the final number of tasks, or None until the input ends
    _settled              the number of tasks whose result or error has arrived
    held                  the peer has asked for a pause in sending
    over                  the stage has finished, failed or been cancelled
    _lock, changed        the lock for sending, and the condition that guards arrived results
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import os
import time
from collections import deque
from collections.abc import Generator, Iterable, Sequence
from itertools import chain, repeat
from typing import Any, NamedTuple

from grid.api.call_types import Body, Deadline, Function, Iterables
from grid.api.channel.flusher import FLUSH_S
from grid.api.errors import GridError, report_unread
from grid.api.folders import changes, effects
from grid.api.folders.merging import siblings
from grid.api.pickling import exceptions, serialize, unsendable
from grid.api.session import refusals, task_output
from grid.api.session.session import Session
from grid.api.stages.outcomes import Failure, Outcome, open_results
from grid.api.stages.previews import Preview
from grid.api.stages.stage import PAGE_INPUT_READS_MAX, SEGMENT_BYTES, Stage
from grid.ipc import segment_format, wire

SEGMENT_TASKS_MAX = 16_384
"""The largest number of tasks in a segment. It matters when arguments take very few bytes."""
RECORDS_MIN = 16
"""A segment with this many items has small ones, so the next are worth trying as a batch."""
STALL_S = 0.1
"""The time without new items after which a replay sends an incomplete segment. Waiting for the
segment to fill could deadlock, because the input iterator may itself be waiting for that segment's
results.
"""
FIRST_STALL_S = 2.0
"""A map's first stall may last this long while a new leader replays the script. The input may
merely be slow, and the results of running tasks count only if their segment is cut as before.
"""
PLAIN = frozenset({int, float, bool, str, bytes, type(None)})
"""Results arrive in batches. Results of these types may stay in memory until the caller has read
the whole batch. For any other type, the stage drops its reference when it yields the result. The
result is then freed as soon as the caller is done with it.
"""
PAGE_BYTES = 512 << 10
"""The size at which a page of small segments is sent. It is well below `wire.INLINE_BYTES_MAX`, so
that the page fits into one message.
"""


class Results(chain[Any]):
    """The iterator that `grid.map` returns.

    It is an `itertools.chain`, which is written in C and so adds no frame to a task's traceback.
    """

    batches: Generator[Iterable[Any], None, None]

    def close(self) -> None:
        """Cancel the remaining calls, if reading has begun."""
        self.batches.close()


class Arrived(NamedTuple):
    """The pickled results of the tasks [lo, lo + tasks), or the error of the task `lo`."""

    lo: int
    tasks: int
    body: Body = b""
    path: str = ""
    """The file that holds the results, if they are not in `body`."""
    size: int = 0
    """The number of bytes to acknowledge to the peer, for flow control."""
    skip: int = 0
    """The number of values at the start of the data that belong to tasks before `lo`."""
    error: Outcome | None = None


class MapStage(Stage):
    """The tasks of one `map`. `feed.py` adds the items, and `results` yields the results."""

    def __init__(
        self,
        session: Session,
        function: Function,
        iterables: Iterables,
        name: str,
        ordered: bool,
        options: wire.Options,
        kind: int,
        return_exceptions: bool,
    ) -> None:
        self._ready: deque[Arrived] = deque()
        self.input_error: BaseException | None = None
        """The error to raise after the last result. It comes from the iterable, from pickling an
        item, or from the failure or cancellation of the whole stage.
        """
        self.waits_for_input = False
        """True while the feeder reads from an iterator, which may block before its next item."""
        self.expected: int | None = None
        """The length of the input, if it is known before all items have been added."""
        self.delivered = 0
        """The number of results that the caller has taken."""
        self.pending_numbers: list[Any] = []
        """The items that the feeder has taken from the iterator but that are not pickled yet. Only
        numbers are buffered here, and `pickle_numbers` pickles them together.
        """
        self._return_exceptions = return_exceptions
        self.may_stop_early = True
        """If True, a task's `StopIteration` ends the results without an error, as it does in the
        built-in `map`. Otherwise it becomes a `RuntimeError`, as in the standard executors.
        """
        self._absorbing = False
        """True once `absorb` was called. The stage then acknowledges each result on arrival, as if
        the caller had read it. This keeps the peer sending while the caller is not reading.
        """
        self._discarding = False
        """True once `finish` was called for an unread map. Arriving results are then dropped."""
        self._unwanted = False
        """True once the caller has closed the iterator. The next `flush` cancels the stage."""
        self._unread_failures = 0
        """The number of errors that were dropped unread. `finish` reports them."""
        self._failures_arrived = 0
        self._has_files = False
        """True if any result has come with files or printed text."""
        self._files_written = False
        """True if `absorb` has already written the files that came with the results."""
        self._files_error: GridError | None = None
        """The error that occurred while the files of unread results were being written, if any."""
        self._first_failure: Outcome | None = None
        # This sends the function and announces the stage, which gets its `number`. `kind` says how
        # each item holds its call's arguments (see `segment_format`).
        super().__init__(session, function, iterables, name, ordered, options, kind)
        self._call = next(siblings.calls)
        """This map's position among the process's calls. Tasks' files are merged in that order."""
        session.stages.maps.add(self)
        self._cuts = session.stages.recorded_cuts.take(name, ordered)
        # A *preview* is a replay's prefetch of the recorded results of a map that had a single
        # segment (see `_send_page`). There is none in a job with `--reuse`, which is the only kind
        # of job that has a `session.judge`.
        self._is_previewable = ordered and len(self._cuts) == 1 and not session.judge
        if self._cuts:
            # Act as if a page had just left, so that the first one waits for `FLUSH_S`. A replay
            # cuts a segment before it knows that the input ends there too. Without the wait, each
            # small map would need a second page to report its end.
            self._flushed_at = time.monotonic()
        self._stall_s = STALL_S if session.judge else FIRST_STALL_S
        """The time without new items after which a replay gives up on completing a segment."""
        self._last_growth = (-1, 0.0)
        """The number of tasks at the last flush of a replay, and when that number last changed."""
        # After `grid.connect`, remember where the output of this map's tasks is to be shown.
        if session.callers is not None:
            session.callers.note(self.number)
        session.flusher.start()

    # ---- feeding ----

    @property
    def is_segment_empty(self) -> bool:
        """True if the current segment is empty, which means the last item completed a segment."""
        return not self._writer.count

    def add(self, *items: Any) -> int:
        """Pickle and add items up to the end of a segment, and return how many were added.

        A page is sent if one is due. Pickling errors propagate.
        """
        with self._lock:
            writer = self._writer
            first = self.sent
            cuts = self._cuts
            # A replay ends the segment where the earlier run did, or sooner if it grows too large:
            # to twice the usual size, or by the usual size through one item alone.
            count_max = cuts[0] if cuts else SEGMENT_TASKS_MAX
            size_max = 2 * SEGMENT_BYTES if cuts else SEGMENT_BYTES
            inputs = self._inputs if self._inputs and self._inputs.is_looking else None
            # This leaves the item that ends the segment to the loop.
            if len(items) > 1 and writer.count >= RECORDS_MIN and inputs is None:
                self.sent += writer.add_records(items[: count_max - writer.count - 1], size_max)
            for item in items[self.sent - first :]:
                old_size = writer.size
                try:
                    writer.add(item)
                except Exception as error:
                    unsendable.note_argument(error, {f"items[{self.sent}]": item})
                    raise
                # Note the input files that the item names, so that its task can run near them.
                if inputs is not None:
                    self._input_reads += inputs.of(self.sent, item)
                self.sent += 1
                size = writer.size
                if (
                    writer.count >= count_max
                    or size >= size_max
                    or size - old_size >= SEGMENT_BYTES
                ):
                    self._cut()
                    self.send_soon()
                    break
            return self.sent - first

    @property
    def tasks_until_cut(self) -> int:
        """The number of tasks that the current segment still needs in a replay.

        With these tasks, the segment ends where it ended in the earlier run. The number is 0 if the
        record of that run has no further segment.
        """
        with self._lock:
            return max(0, self._cuts[0] - self._writer.count) if self._cuts else 0

    def add_batch(self, items: Sequence[Any], is_last: bool) -> int:
        """Add `items` as a segment of their own, and return its size in bytes.

        If `is_last` is true, the segment is left for `closed` to send with the final page.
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

    def pickle_numbers(self) -> None:
        """Move the numbers in `pending_numbers` into segments.

        The feeder appends to that list without the lock, perhaps while another thread is in here.
        We therefore take only the numbers that are there at the start, and remove them in place.
        """
        with self._lock:
            remaining = len(self.pending_numbers)
            while remaining and not self.over:
                writer = self._writer
                until_cut = self.tasks_until_cut
                values = self.pending_numbers[: min(remaining, until_cut or remaining)]
                count = len(values)
                remaining -= count
                # Numbers that fill a segment by themselves are pickled at once. Others wait in the
                # writer for more. Outside a replay, a segment of such numbers is full at half of
                # `SEGMENT_TASKS_MAX`, which is the feeder's largest batch.
                if not writer.count and count == (until_cut or SEGMENT_TASKS_MAX // 2):
                    writer.add_batch(values)
                else:
                    writer.add_scalars(values)
                del self.pending_numbers[:count]
                self.sent += count
                is_full = writer.size >= SEGMENT_BYTES or writer.count >= SEGMENT_TASKS_MAX // 2
                if count == until_cut or (is_full and not until_cut):
                    self._cut()

    def send_soon(self) -> None:
        """Send the page if it is large or overdue.

        A page may share memory with the caller's objects, such as large arrays. Such a page is sent
        at once, before the caller can change those objects.
        """
        with self._lock:
            if self.over or not (self._segments or self._writer.count):
                return
            # Each of `_segments` is (buffers, bytes, number of tasks, needed blobs). A segment of
            # several buffers may refer to large arguments without copying them.
            last_buffers = self._segments[-1][0] if self._segments else ()
            shares_memory = len(last_buffers) > 1
            if self.held and not shares_memory:
                return
            # The third condition leaves room in the page for the input files of one more segment.
            if (
                shares_memory
                or self._segment_bytes >= PAGE_BYTES
                or len(self._input_reads) >= PAGE_INPUT_READS_MAX - SEGMENT_TASKS_MAX
                or time.monotonic() - self._flushed_at > FLUSH_S
            ):
                self._send_page(cut=False)

    def _send_page(self, final: bool = False, cut: bool = True) -> None:
        """Send a page, unless it is a whole map whose recorded results were prefetched.

        A replayed script fetches the recorded arguments and results of its next small maps in
        advance, to save a round trip for each (see `previews.py`). If this map's first page is also
        its last, and has exactly the recorded arguments, we deliver those results ourselves.

        `final` means that no more tasks will follow. The open segment is normally cut and sent too,
        but in a replay `cut=False` leaves it open to reach its recorded size.
        """
        session = self.session
        previews = session.stages.previews
        # Only the first page of a map in a replayed script can have been prefetched.
        # `session.worker` means that a task has made this map, and not the script.
        if self.flushed or session.worker or not session.setup.replay:
            super()._send_page(final, cut)
            return
        preview = previews.get(self.name) or previews.setdefault(self.name, Preview())
        arguments = None
        if final and self._is_previewable:
            self._cut()
            if len(self._segments) == 1 and self._segment_bytes <= SEGMENT_BYTES:
                buffers, _, _, _ = self._segments[0]
                arguments = b"".join(buffers)
        # `take` returns the recorded map if it has this function (`_lease`) and these arguments. It
        # is called even without `arguments`: the peer will then look this map up itself, so the
        # maps that were prefetched must be dropped.
        with preview.lock:
            if (recorded_map := preview.take(session, self.number, self._lease, arguments)) is None:
                super()._send_page(final, cut)
                return
        # The arguments match the recorded ones, so nothing is sent.
        self._segments, self.total = [], self.sent
        for lo, hi, skip, body in recorded_map.results:
            self.on_result(lo, hi, bytearray(body), "", skip)

    # ---- what arrives ----

    def on_result(self, lo: int, hi: int, body: Body, path: str, skip: int = 0) -> None:
        """Take the pickled results of the tasks [lo, hi). `Arrived` explains the arguments."""
        size = len(body)
        if path:
            with contextlib.suppress(OSError), open(path, "rb") as file:
                size = os.fstat(file.fileno()).st_size
                self._has_files |= serialize.has_files(file.read(segment_format.HEAD.size))
        elif not self._has_files:
            self._has_files = serialize.has_files(body)
        self._arrive(Arrived(lo, hi - lo, body, path, size, skip))

    def on_failure(self, failure: wire.Failure, body: Body) -> None:
        error = Failure(failure, body)
        self._first_failure = self._first_failure or error
        self._arrive(
            Arrived(failure.index, 1, body if serialize.has_files(body) else b"", error=error)
        )

    def _arrive(self, arrived: Arrived) -> None:
        """Queue a batch for the caller, or drop it if nobody will read it."""
        with self.changed:
            if self._discarding or self.over:
                self._drop(arrived)
            else:
                self._ready.append(arrived)
            self._settled += arrived.tasks
            self._failures_arrived += arrived.error is not None
            gives_credit = self._absorbing or self._discarding
            self._check_over()
            self.changed.notify_all()
        if gives_credit and arrived.size:
            self._give_credit(arrived.size)

    def _drop(self, arrived: Arrived) -> None:
        """Free results that nobody will read. After `finish`, write their tasks' files first."""
        if self._discarding:
            try:
                self._arrive_files(arrived)
            except GridError as error:
                self._files_error = error
        if arrived.error is not None:
            self._unread_failures += 1
        elif arrived.path:
            self.session.requests.unlink(arrived.path)

    def _drop_all(self) -> int:
        """Drop all unread results, and return their size in bytes."""
        size = sum(arrived.size for arrived in self._ready)
        while self._ready:
            self._drop(self._ready.popleft())
        return size

    def _check_over(self) -> None:
        """End the stage if its input has ended and every task's result or error has arrived."""
        if self.total is not None and self._settled >= self.total and not self.over:
            self.over = True
            self.session.stages.remove(self)
            # `reading` is true once the caller has asked for a result. If it never does, `finish`
            # must still report the errors and write the files, so the session remembers the stage
            # until then. `_batches` makes it forget the stage.
            if (self._first_failure or self._has_files) and not self.reading:
                self.session.stages.remember(self, self._has_files)

    def on_cancelled(self, lo: int, hi: int) -> None:
        error = concurrent.futures.CancelledError(f"{self.name} was cancelled")
        with self.changed:
            # The map goes on only if a single task is cancelled, and is known not to be the last.
            # A negative `hi` means all remaining tasks.
            if hi < 0 or self.total is None or hi >= self.total or hi - lo > 1:
                self.fail(error)
            else:
                self._arrive(Arrived(lo, 1, error=Outcome(error=error)))

    def fail(self, error: BaseException) -> None:
        """End the stage. The caller gets `error` after the results that have already arrived."""
        with self.changed:
            if not self.over:
                self.over = True
                if self.input_error is None:
                    self.input_error = error
            self.changed.notify_all()
        self.session.stages.remove(self)

    def closed(self, error: BaseException | None) -> None:
        """Send the final page, because the input has ended. `error` is the exception that the input
        raised, if any.
        """
        with self._lock:
            if self.over:
                return
            self.pickle_numbers()
            self.input_error = error or self.input_error
            self._send_page(final=True)
        with self.changed:
            self._check_over()
            self.changed.notify_all()

    # ---- reading ----

    @property
    def unread(self) -> bool:
        """True if more results will arrive or unread results are waiting.

        Waiting results don't count once the caller has closed the iterator.
        """
        return not self.over or (bool(self._ready) and not self._unwanted)

    @property
    def has_ended(self) -> bool:
        """True if no more results will arrive, or the caller has closed the iterator."""
        return self.over or self._unwanted

    @property
    def arrivals(self) -> tuple[int, int]:
        """The numbers of results and of errors that have arrived."""
        with self.changed:
            return self._settled - self._failures_arrived, self._failures_arrived

    def results(self, deadline: Deadline = None) -> Results:
        """Return the iterator of the results.

        It raises TimeoutError if it is still waiting for a result at the monotonic time `deadline`.
        """
        batches = self._batches(deadline)
        results: Any = Results.from_iterable(batches)
        results.batches = batches
        return results  # type: ignore[no-any-return]

    def _batches(self, deadline: Deadline) -> Generator[Iterable[Any], None, None]:
        """Yield one iterable for each batch of results. `Results` chains them together."""
        with self.changed:
            self.reading = True
        self.session.stages.forget(self)
        try:
            while True:
                arrived = self._take(deadline)
                if arrived is None:
                    break
                if arrived.error is not None:
                    self._write_effects(arrived)
                    # `load` unpickles the outcome as a pair (value, error).
                    error = arrived.error.load(arrived.lo)[1]
                    assert error is not None
                    if self._return_exceptions and isinstance(error, Exception):
                        yield (error,)
                        continue
                    self.cancel("an error was raised, so the remaining results are not wanted")
                    if isinstance(error, StopIteration) and not self.may_stop_early:
                        raise RuntimeError("a task raised StopIteration") from error
                    # The error is raised when `Results` iterates over this batch, so the traceback
                    # doesn't include this generator. `adopt` chains it to any exception that the
                    # caller is handling, as after a local call.
                    yield map(exceptions.throw, (exceptions.adopt(error),))
                    return
                # Each `del` below keeps this suspended generator from holding on to large results.
                lo = arrived.lo
                skip = arrived.skip
                data = open_results(self.session.requests, arrived.body, arrived.path)
                # A task's *effects* are the files that it wrote and the text that it printed.
                effects_by_position = {} if self._files_written else effects.in_segment(data)
                values = serialize.load_results(data, skip, skip + arrived.tasks)
                del arrived, data
                if effects_by_position:
                    yield self._with_files(values, effects_by_position, skip, lo)
                elif type(values) is list and type(values[0]) not in PLAIN:
                    # Popping each result drops our reference to it (see `PLAIN`).
                    values.reverse()
                    yield map(values.pop, repeat(-1, len(values)))
                else:
                    yield values
                del values
            if self.input_error is not None:
                yield map(exceptions.throw, (exceptions.adopt(self.input_error),))
        except GeneratorExit:
            # The garbage collector can close this generator at any point, even while this thread
            # holds a lock. We therefore leave the cancellation to `flush`, which a background
            # thread will call soon.
            self._unwanted = True
            self.session.flusher.soon(self)
            raise
        except BaseException as failure:
            self.cancel("an error was raised, so the remaining results are not wanted")
            # The message says it all, and a notebook would show the source of each of our frames.
            if isinstance(failure, GridError):
                failure.__traceback__ = None
            raise

    def _take(self, deadline: Deadline) -> Arrived | None:
        """Wait for the next batch of results and return it. Return None if there are no more."""
        # No sorting is needed, because the peer sends the results in the order in which the caller
        # should get them.
        ready = self._ready
        if not ready and not self.over:
            left_s = None if deadline is None else deadline - time.monotonic()
            if not self.session.wait(self.changed, lambda: ready or self.over, left_s):
                raise TimeoutError(
                    f"no result of {self.name} arrived in time: give the map a longer timeout"
                )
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
        self,
        values: Sequence[Any],
        effects_by_position: dict[int, effects.TaskEffects],
        skip: int,
        lo: int,
    ) -> Iterable[Any]:
        """Yield each result after writing the files and the printed text of its task.

        Positions count from the start of the batch's data. `values[0]` has the position `skip`,
        and belongs to the task `lo`.
        """
        for offset, value in enumerate(values):
            if offset + skip in effects_by_position:
                # `arrive` writes the files and keeps the text, which `show` then prints.
                task_output.arrive(effects_by_position[offset + skip], (self._call, lo + offset))
                task_output.show((self._call, lo + offset))
            yield value

    def _write_effects(self, arrived: Arrived) -> None:
        """Write the files and the printed text of the tasks in `arrived`."""
        for key in self._arrive_files(arrived):
            task_output.show(key)

    def _arrive_files(self, arrived: Arrived) -> list[changes.Key]:
        """Write the files of the tasks in `arrived`, and keep their text for `task_output.show`.

        Return a key for each task that has files or printed text. The key holds this map's position
        among the process's calls to the grid, and the task's index in the map.
        """
        if self._files_written:
            return []
        data = serialize.map_file(arrived.path) if arrived.path else arrived.body
        keys = []
        for position, task_effects in sorted(effects.in_segment(data).items()):
            if arrived.skip <= position < arrived.skip + arrived.tasks:
                keys.append((self._call, arrived.lo + position - arrived.skip))
                task_output.arrive(task_effects, keys[-1])
        return keys

    # ---- the end ----

    def flush(self) -> None:
        """Send the buffered items, or cancel the map if the caller has closed its iterator."""
        if self._unwanted and not self.over:
            self.cancel("its results are not wanted any more")
            return
        if self.waits_for_input and not self.over:
            self.session.flusher.soon(self)
            if time.monotonic() - self._flushed_at < 2 * FLUSH_S:
                # Wait for more items, because a few large pages cost less than many small ones.
                return
        if self.pending_numbers:
            self.pickle_numbers()
        if not self._cuts:
            super().flush()
        elif self._writer.count or self._segments:
            self._flush_in_replay()

    def _flush_in_replay(self) -> None:
        """Flush during a replay: send complete segments, and a partial one if input stalls."""
        with self._lock:
            if self.held or self.over or self.total is not None:
                return
            now = time.monotonic()
            last_count, last_growth_at = self._last_growth
            if last_count != self.sent:
                self._last_growth = self.sent, now
            is_stalled = last_count == self.sent and now - last_growth_at > self._stall_s
            if is_stalled:
                self._stall_s = STALL_S
            if self._segments or is_stalled:
                self._send_page(cut=is_stalled)

    def cancel(self, reason: str) -> None:
        """Drop the unread results and cancel the remaining tasks, unless the stage is over."""
        with self.changed:
            if self.over:
                return
            self.fail(concurrent.futures.CancelledError(f"{self.name} was cancelled: {reason}"))
            self._drop_all()
        with contextlib.suppress(GridError):
            self._send_cancel(reason)

    def abort(self, error: Exception) -> None:
        """Cancel the remaining tasks. The caller gets `error` after the results that it has."""
        if not self.over:
            self.fail(error)
            with contextlib.suppress(GridError):
                self._send_cancel(str(error))

    def absorb(self) -> None:
        """Wait for all tasks and write their files and printed text, but keep the results."""
        with self.changed:
            self._absorbing = True
            size = sum(arrived.size for arrived in self._ready)
        self._give_credit(size)
        self.session.wait(self.changed, lambda: self.over)
        for arrived in list(self._ready):
            self._write_effects(arrived)
        self._files_written = True

    def finish(self) -> None:
        """Wind the map up, because the script or task that made it is ending.

        A partly read map is cancelled. An unread one runs to its end, and its failures are reported
        on stderr. Raises GridError if its tasks' files can't be written.
        """
        if self.reading:
            self.cancel("the script ended before it read all results")
            return
        with self.changed:
            self._discarding = True
            size = self._drop_all()
        self._give_credit(size)
        self.session.wait(self.changed, lambda: self.over)
        if self._files_error is not None:
            raise self._files_error
        # A failure of the whole session is left to `Session.finish`.
        if self._unread_failures or self.input_error not in (None, self.session.error):
            first_error = (
                self.input_error if self._first_failure is None else self._first_failure.load(0)[1]
            )
            # If the grid itself caused this error, `refusals` would otherwise print it again.
            refusals.shown(first_error)
            report_unread(self._unread_failures, self.name, first_error)
            # `finish` may be called again, and must not report the errors twice.
            self._unread_failures = 0
            self.input_error = None
