"""Collects the results and failures of a worker's tasks, and sends them to the peer.

A worker receives tasks in *bundles* (`wire.Run` messages). A message per result would be too slow.
The results of consecutive tasks are therefore pickled together into a *segment*, and sent in one
`wire.Done`. Each failure has its own `wire.Failed`. We call either message a *report*. If task 2 of
the bundle [0, 5) raises an exception, the peer typically gets:

    Done(tasks 0 and 1)    Failed(task 2)    Done(tasks 3 and 4, final)

A report also carries its tasks' *effects*: the files that they changed, the text that they printed,
their warnings, and their *reads* (notes on the files that they read). Large files stay on this
machine as blobs, and the report only names them.

For each bundle, `tasks.py` calls `begin`, and then `next_tasks` until no task is left. Each task
ends with `add_result`, `fail` or an append to `scalars`. A last `flush` sends what remains.

A result passes through up to three buffers. Each holds earlier tasks than the one before it:

1. `scalars` has numbers and the like, still unpickled. Other results skip this buffer.
2. `_writer` has the pickled results of consecutive tasks, starting at `_first_unreported`. A
   result's position gives its task's index, so `scalars` is moved here before any other result.
3. `_unsent_reports` has finished reports, until `_send_reports` writes them to the socket.
   `_make_done` makes one from `_writer` and `_effects`. Its tasks count as *reported* from then on.

The rules are:

- Each task is reported exactly once, in order. The bundle's last report is marked `final`.
- Results are sent when `FLUSH_NS` has passed or `FLUSH_BYTES` have accumulated.
- A bundle's first failure is sent at once. Later failures of quick tasks are batched like results,
  because sending a message and waking the peer costs more than such a task.
- The worker's background thread (the *clock thread*) sends results too, so that a long task does
  not delay earlier ones. All state is therefore guarded by a lock, with one exception for speed:
  the main thread appends to `scalars` without it.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import shutil
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from types import TracebackType
from typing import Any, Final

from grid.api.errors import GridError, TaskError, cause_of
from grid.api.folders import (
    changes,
    effects,
    log_files,
    outside_writes,
    tmpdir_results,
    touches,
    unsent_messages,
)
from grid.api.folders.effects import Read, TaskEffects, Temporary
from grid.api.folders.folder import Folder
from grid.api.folders.merging import lookups, temporary
from grid.api.pickling import paths, serialize
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.unsendable import unpicklable
from grid.api.pickling.values import OUT_OF_BAND_BYTES, RecordPickler
from grid.api.ref_cache import cache
from grid.api.session import interruptions
from grid.api.session.session import Session
from grid.ipc import file_use, wire
from grid.ipc.attempts import Cause
from grid.ipc.masking import masked
from grid.ipc.segment_format import IN_BLOB
from grid.platform.processes import OwnUsage
from grid.worker.child.error_text import TEXT_MAX, format_traceback, message_of
from grid.worker.child.prints import Prints
from grid.worker.child.stopwatch import Stopwatch

FLUSH_NS: Final = 150_000_000
"""The longest time that results are collected before they are sent, beyond the time that
their bundle should take (see `grid.worker.pace`). A bundle's results thus normally share a message.
"""
FLUSH_BYTES: Final = 48 << 10
"""The size at which collected results are sent. It is this low for two reasons:

- Peers can send up to 64 KiB of results inside a message. A segment of `FLUSH_BYTES` plus one more
  small result still fits.
- Pickle doesn't copy a large buffer, such as an array's data, so the next task could modify it.
  Any result with such a buffer reaches this size, and so is sent or copied before that task runs.
"""
INLINE_BYTES_MAX: Final = 128 << 10
"""The largest segment that is sent through the socket. A larger one is written to a file, and only
its path is sent.

All results pass through the peer. Data that comes through the socket costs the peer two extra
copies. A segment that exceeds the socket's buffer would also wake both processes several times.
"""
STORED_BYTES_MIN: Final = 4 << 20
"""The size from which a result stays on this machine, if `Reporter.stores_results` is set. A
smaller result reaches the leader in a few milliseconds, and the caller then needn't ask for it.
"""
FILE_BYTES_MIN: Final = 1 << 20
"""A task's file of at least this size stays on this machine, and the result only names its blob."""
OUTPUTS: Final = "outputs"
"""The trait of a job whose files stay here. The leader refuses it if the job has no log."""
COPY_BYTES_PER_NS: Final = 0.1
"""The assumed speed of copying a result, which is that of a gigabit network."""
SCALARS_MAX: Final = 1 << 14
"""The maximum number of scalar results in one segment. Each takes at most 9 bytes, except for huge
integers.
"""
FAILED_BYTES_MAX: Final = serialize.EXCEPTION_BYTES_MAX // 2
"""The size limit for a failed task's files, which are sent in one message with its exception."""
HELD_MAX: Final = 32
"""The most reports that wait to be sent together. Before a failure is reported, the peer gets a
record of its task for the job's trace (`wire.Slow`). This limit must stay below the number of such
records that the peer keeps (`grid.worker.tracing.ENDED_MAX`).
"""
QUICK_US: Final = 5_000
"""The failure of a task that has taken longer than this is sent at once."""
NAME_CHARS_MAX: Final = 1_000
SCALAR_TYPES: Final = frozenset({int, float, bool, type(None)})
"""The types of results that are small and immutable. Such results are pickled later, in bulk."""
RECORD_TYPES: Final = frozenset({dict, list, tuple})
assert FLUSH_BYTES <= OUT_OF_BAND_BYTES
assert FLUSH_BYTES < INLINE_BYTES_MAX <= wire.INLINE_BYTES_MAX


class Reporter:
    """Reports the outcome of every task that this worker runs.

    Three indexes divide the current bundle:

        [_run.lo, _first_unreported)        These tasks are reported.
        [_first_unreported, taken_until)    These are handed out. Finished ones wait in the buffers.
        [taken_until, _bundle_end)          `next_tasks` has yet to hand these out.

    `folder` is the worker's private copy of the job's files. Without one, no files are collected.
    """

    scalar_types: frozenset[object] = SCALAR_TYPES
    batches_large_results = False
    """True if the bundle's large results may share a segment. Those of `grid.submit` don't, because
    a call that takes one of them as its argument would have to fetch the whole segment.
    """
    stores_results = False
    """True if the bundle's large results are stored as blobs, and only their names are sent. See
    `grid.api.stages.stored_results`.
    """

    def __init__(
        self,
        session: Session,
        prints: Prints,
        folder: Folder | None = None,
        stopwatch: Stopwatch | None = None,
    ) -> None:
        self.scalars: list[Any] = []
        """Small results that are not pickled yet. Append only values whose type is in
        `scalar_types`, and pass other values to `add_result`.
        """
        self.flush_at_ns = 0
        """The time at which the next flush is due, on the monotonic clock."""
        self._session = session
        self._prints = prints
        self._stopwatch = stopwatch or Stopwatch(memoryview(b""))
        """Times tasks for the job's trace. It must hear of a task's end before the peer does."""
        self._lock = threading.RLock()
        self._run = wire.Run(-1, -1, -1, 0, 0, 0)
        """The current bundle. This value is a placeholder until the first `begin`."""
        self._first_unreported = 0
        """The index of the first task that has not been reported."""
        self._bundle_end = 0
        """The index after the bundle's last task. `give_back` lowers it."""
        self.taken_until = 0
        """The index after the last task that `next_tasks` has handed out and that will run here."""
        self._charged_until_ns = 0
        """A report says how long its tasks took. The next one counts from this time."""
        self._writer = serialize.ResultWriter()
        self._records: RecordPickler | None = None
        """The quick way to pickle results, until one of the bundle's is no record."""
        self._has_objects = False
        """True if `_writer` has a result that is not among the `SCALAR_TYPES`."""
        self._unsent_reports: list[tuple[wire.Done | wire.Failed, list[wire.Buffer]]] = []
        """The reports that are complete, but not sent yet."""
        self._has_failed = False
        """True once a task of this bundle has failed."""
        self._usage = OwnUsage()
        """Measures this process's use of resources, which each report includes."""
        self._folder = folder
        self._effects: dict[int, TaskEffects] = {}
        """The effects of the tasks that have not been reported, by index."""
        self._effects_bytes = 0
        self._sent_reads: set[Read] = set()
        """The reads that were sent for the tasks of this bundle."""
        self._temporary_files = None
        """Finds the files that tasks have left in the temporary folder. The script may have made up
        such a path with `tempfile` on another machine, and then expects the file's contents.
        """
        if folder is not None:
            self._temporary_files = temporary.Entries(
                session.setup, os.stat(folder.copy.base_snapshot).st_mtime_ns
            )
        self._files_collected_until = 0
        """All tasks before this index have ended, and their files have been collected."""

    def begin(self, run: wire.Run) -> None:
        """Start reporting a new bundle, from its first task."""
        with self._lock:
            self._run = run
            self._first_unreported = self.taken_until = run.lo
            self._bundle_end = run.hi
            self._sent_reads.clear()
            # Finding out that a result is no record may cost as much as pickling it.
            are_many = run.hi - run.lo >= serialize.RECORDS_MIN
            self._records = RecordPickler() if are_many else None
            self._has_failed = False
            self._charged_until_ns = time.monotonic_ns()
            self.flush_at_ns = self._charged_until_ns + FLUSH_NS + 1000 * run.expected_us

    def probing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return `call` unchanged.

        In a job submitted with `--verify`, a subclass wraps `call` to observe what the task reads.
        """
        return call

    def next_tasks(self, count: int) -> range:
        """Return the indexes of up to `count` more tasks."""
        with self._lock:
            # The worker asks for more tasks only after it has collected the earlier ones' files.
            self._files_collected_until = self.taken_until
            indexes = range(self.taken_until, min(self.taken_until + count, self._bundle_end))
            self.taken_until = indexes.stop
            return indexes

    def give_back(self, first: int) -> None:
        """End the bundle before task `first`, and return the remaining tasks to the peer."""
        with self._lock:
            if first < self._bundle_end:
                self._send_reports()
                self.taken_until = min(self.taken_until, first)
                self._bundle_end = first
                self._session.channel.send(wire.Returned(self._run.bundle, first))

    def add_result(self, index: int, value: Any) -> None:
        """Pickle and add the result of task `index`. If that fails, report the task as failed."""
        with self._lock:
            if self.scalars:
                self._pickle_scalars()
            self._has_objects = True
            if self._records is not None and type(value) in RECORD_TYPES:
                if record := self._records.dumps(value):
                    self._writer.add_pickled(record)
                    if self._writer.size >= FLUSH_BYTES:
                        self.flush()
                    return
                self._records = None
            # Classes that this result is the first to pickle get ids derived from this task.
            set_namespace(self._session.setup.job, self._run.stage, index)
            large_writer = None
            try:
                if self.stores_results:
                    # A result of that size gets a writer of its own. Any other one gives None.
                    large_writer = self._writer.add_or_separate(value, STORED_BYTES_MIN)
                else:
                    self._writer.add(value)
            except BaseException as error:
                # A task that returns a generator, or whose result runs out of memory here, is
                # reported as having raised `error`. Any other error means that the value can't be
                # pickled.
                if isinstance(value, serialize.GENERATORS):
                    self.fail(index, error, None, Cause.REFUSED)
                    with contextlib.suppress(BaseException):
                        value.close()  # type: ignore[union-attr]
                elif isinstance(error, MemoryError):
                    self.fail(index, error, None)
                else:
                    self._stopwatch.failed(index)
                    self._report_failure(
                        index, "unpicklable", type(error).__name__, unpicklable(value, error), ""
                    )
                return
            if large_writer is not None:
                self._store_result(large_writer)
            elif self._writer.size >= FLUSH_BYTES:
                # A large result may wait for the next task's. `hold` says whether another would
                # fit, and if so copies the buffers that the next task could change.
                may_wait = self.batches_large_results and index + 1 < self._bundle_end
                if not (may_wait and self._writer.hold()):
                    self.flush()

    def _store_result(self, large_writer: serialize.ResultWriter) -> None:
        """Store the one result in `large_writer`, and report its name in a segment of its own."""
        took_ns = time.monotonic_ns() - self._charged_until_ns
        # Send the earlier results, because `_writer` is about to be replaced.
        self.flush()
        parts, size = large_writer.finish()
        try:
            blob_hash = self._session.requests.put(parts, size)
        # The job may have used up its share of this machine's disk. The result itself is then sent.
        except GridError:
            self._writer = large_writer
        else:
            self._writer = serialize.ResultWriter(IN_BLOB)
            # The segment's only value is (the blob's hash, its size, whether computing the result
            # again is faster than copying it).
            self._writer.add((blob_hash, size, took_ns * COPY_BYTES_PER_NS < size))
        self.flush()

    def take_files(self, index: int) -> bool:
        """Collect the files that have changed since this method last ran. Attach them to the result
        of task `index`.

        If that task is already reported, attach them to the first unreported task. Return True if
        any file changed.
        """
        assert self._folder is not None
        assert self._temporary_files is not None
        # The lock keeps the clock thread out between taking the changes and attaching them.
        # Otherwise that thread could find no changes, and send the result without its files.
        with self._lock:
            # During this `take`, the folder can turn large files into blobs of this task.
            self._folder.store_file = partial(self._store_file, max(index, self._first_unreported))
            try:
                task_effects = self._folder.take()
                task_effects.extend(self._take_outside(index))
            finally:
                self._folder.store_file = lambda path, size: None
            # The real reads are attached separately below, so that repeated ones can be left out.
            # Notes on which of the caller's log files the task has changed travel as reads too, and
            # are always sent.
            reads = task_effects.reads
            task_effects.reads = [*log_files.reports(task_effects, touches.current.logs)]
            self.attach(index, task_effects)
            # The caller must know of every task that has both read and changed a file. Such a read
            # is therefore sent even if an earlier task has reported it. A read's `text` is the
            # file's name.
            changed_names = {change.name for change in task_effects.files}
            self._sent_reads.difference_update(read for read in reads if read.text in changed_names)
            self._attach_reads(index, reads)
            # `take` returns the temporary files that this task's Python code has opened.
            self._attach_temporaries(index, temporary_copies := self._temporary_files.take())
        return bool(task_effects or temporary_copies)

    def _attach_temporaries(self, index: int, temporaries: list[Temporary]) -> None:
        self.attach(index, TaskEffects(temporaries=temporaries))

    def _attach_reads(self, index: int, reads: Iterable[Read]) -> None:
        """Attach the reads that no earlier task of this bundle has reported."""
        if new_reads := lookups.to_report(reads, self._sent_reads):
            self.attach(index, TaskEffects(reads=new_reads))

    def _store_file(self, index: int, path: str, size: int) -> tuple[str, int] | None:
        """Store a file of task `index` as a blob on this machine, and return its hash and size.

        Return None if the file must travel inside the result. That is so if it is small, if the
        leader compares results, or if the job has no log from which to compute it again.
        """
        if size < FILE_BYTES_MIN or self._session.setup.verify:
            return None
        requests = self._session.requests
        spooled = requests.spool_path()
        try:
            # This raises GridError if the job has no log.
            requests.need(OUTPUTS)
            # The task may only have renamed a file that is not downloaded yet (a stub). Opening the
            # file downloads it.
            with open(path, "rb"), contextlib.suppress(OSError):
                # A file with another name may be shared, and must not become the store's blob.
                if os.stat(path).st_nlink == 1:
                    os.link(path, spooled)
            if not os.access(spooled, os.F_OK):
                shutil.copyfile(path, spooled)
            size = os.stat(spooled).st_size
            return requests.ask(partial(wire.Put, path=spooled, file_of=index)).text, size
        except (GridError, OSError):
            with contextlib.suppress(OSError):
                os.unlink(spooled)
            return None

    def _take_outside(self, index: int) -> TaskEffects:
        """Collect the writes outside the job's folder. `SeparateReporter` overrides this."""
        return outside_writes.current.take()

    def take_prints(self, index: int) -> bool:
        """Attach new text from stdout to the result of task `index`. Return True if there was any.

        If that task is already reported, attach the text to the first unreported task.
        """
        with self._lock:
            data = self._prints.take()
            if not data:
                return False
            # Text that mentions the worker's folder is decoded, so that the path can be replaced.
            # Other text stays bytes, and a large amount is sent without being copied into the
            # pickle.
            text = paths.relocatable_text(data)
            if len(data) >= OUT_OF_BAND_BYTES and text is data:
                text = pickle.PickleBuffer(data)
            self._effects_for(index, len(data)).printed.append(text)
            return True

    def attach(self, index: int, found: TaskEffects) -> None:
        """Attach effects to the result of task `index`, or else of the first unreported task."""
        if found:
            with self._lock:
                self._effects_for(index, found.size).extend(found)

    def _effects_for(self, index: int, size: int) -> TaskEffects:
        """Return the effects of task `index`, or else of the first unreported task.

        The caller holds the lock, and is about to add `size` bytes to them.
        """
        self._effects_bytes += size
        # A message for each small file would cost more than the file does, so effects wait. A file
        # of `MAP_BYTES` or more is memory-mapped and not copied, so the next task could change its
        # data. A flush is then due at once.
        if self._effects_bytes >= changes.MAP_BYTES:
            self.flush_at_ns = 0
        return self._effects.setdefault(max(index, self._first_unreported), TaskEffects())

    def _pop_effects(self, end: int) -> dict[int, TaskEffects]:
        """Remove and return the effects that are attached to tasks before `end`, by task index."""
        return {index: self._effects.pop(index) for index in [*self._effects] if index < end}

    def _print_error(self, index: int, data: bytes) -> None:
        """Send `data` as a part of the stderr of the task `index`."""
        self._session.channel.send(wire.Print(self._run.stage, index, 2), data)

    def flush(self) -> None:
        """Send the results collected so far.

        Tasks in one worker share the objects from `grid.put`. If a task has modified such an
        object, other tasks' results may be wrong. The worker then exits instead of sending them.
        """
        with self._lock:
            self.flush_at_ns = self._report_results() + FLUSH_NS
            self._send_reports()

    def _send_reports(self) -> None:
        """Write all queued reports to the socket."""
        if not self._unsent_reports:
            return
        # The grid pauses some of a task's system calls, for example to download the file that is
        # being opened. If a signal has interrupted such a call, the task may have gone on without
        # the file. The worker then exits before it sends anything, and the tasks run again.
        interruptions.exit_if_interrupted(self._session)
        *earlier, (last, last_parts) = self._unsent_reports
        self._unsent_reports = []
        # `defer` only buffers a message, so all reports leave with the final `send`.
        for report, parts in earlier:
            self._session.channel.defer(report, *parts)
        self._session.channel.send(last, *last_parts)

    def _report_results(self) -> int:
        """Queue a `wire.Done` for the collected results, if any. Return the present time in ns."""
        with self._lock:
            self._prints.flush()
            if self.scalars:
                self._pickle_scalars()
            count = self._writer.count
            now_ns = self._stopwatch.ended(self._first_unreported + count)
            # `cache` has the objects from `grid.put`. Exit if a task has modified one (see
            # `flush`).
            if cache.needs_verifying and not cache.verify():
                self._session.channel.send(wire.Tainted())
                os._exit(0)
            if cache.overhead_s:
                # The time spent on the cache of shared objects is not charged to the tasks.
                now_ns = time.monotonic_ns()
                self._charged_until_ns = min(
                    now_ns, self._charged_until_ns + int(cache.overhead_s * 1e9)
                )
                cache.overhead_s = 0.0
            if not count:
                return now_ns
            try:
                self._make_done(count, now_ns)
            finally:
                self._writer = serialize.ResultWriter()
            return now_ns

    def _make_done(self, count: int, now_ns: int) -> None:
        """Put the `count` pickled results and their tasks' effects into one `wire.Done`."""
        # 1. Add the effects to the segment. `new` finds the temporary files that `take_files`
        # didn't, such as a program's output. They can't be traced to a task, so the first one gets
        # them.
        if self._temporary_files is not None and (new_temporaries := self._temporary_files.new()):
            self._attach_temporaries(self._first_unreported, new_temporaries)
        # Most jobs leave nothing in `$TMPDIR`, and numbers name no file, so few need a search.
        sender = tmpdir_results.sender
        is_used = self._temporary_files is not None and self._temporary_files.has_seen_any
        if sender and is_used and (self._has_objects or sender.printed):
            found = sender.take(self._writer.pickles())
            self.attach(self._first_unreported, TaskEffects(tmpdir_files=found))
        self._has_objects = False
        lo = self._first_unreported
        self._first_unreported += count
        elapsed_us = (now_ns - self._charged_until_ns) // 1000
        self._charged_until_ns = now_ns
        if self._effects:
            self._effects_bytes = 0
            for index, task_effects in self._pop_effects(self._first_unreported).items():
                self._writer.attach(index - lo, effects.to_wire(task_effects))
        # 2. Say which of the script's files the tasks have used. If none, a flag replaces the list.
        fingerprint = self._file_fingerprint()
        if fingerprint == b"":
            self._writer.flags |= file_use.UNTOUCHED
        parts, size = self._writer.finish()
        if fingerprint:
            parts = [*parts, fingerprint]
            size += len(fingerprint)
        # 3. Put a large segment into a file (`spool`). If that fails, all of its tasks fail.
        path = ""
        if size > INLINE_BYTES_MAX:
            try:
                path = self._session.requests.spool(parts)
                parts = []
            except GridError as error:
                for index in range(lo, lo + count):
                    self._make_failed(
                        index, "failed", "GridError", str(error), "", b"", elapsed_us // count
                    )
                return
        final = lo + count == self._bundle_end
        usage = self._usage.take()
        done = wire.Done(self._run.bundle, lo, lo + count, elapsed_us, final, path, *usage)
        self._queue_report(done, parts, size)

    def _queue_report(
        self, report: wire.Done | wire.Failed, parts: list[wire.Buffer], size: int
    ) -> None:
        """Queue a report. A large one is sent at once, since it may refer to a task's buffers."""
        self._unsent_reports.append((report, parts))
        if report.final or size >= FLUSH_BYTES or len(self._unsent_reports) >= HELD_MAX:
            self._send_reports()

    def _file_fingerprint(self) -> bytes | None:
        """Return the bytes that follow a segment, and say which of the script's files were used.

        If the script is restarted and writes other files, the result is reused only if these are
        unchanged (see `grid.ipc.file_use`).

        Return b"" if the tasks have used none, and None if that is unknown. With `--verify` it is
        always None, because it may differ between the machines whose results are compared.
        """
        return None if self._session.setup.verify else touches.current.file_fingerprint()

    def flush_stale(self) -> None:
        """Send overdue results. The clock thread calls this method.

        Nothing is sent if the finished tasks may have written files that are not attached yet.
        """
        with self._lock:
            self._send_reports()
            # A flush would check the objects from `grid.put` for changes, which is unsafe while a
            # task uses those objects.
            if time.monotonic_ns() < self.flush_at_ns or cache.needs_verifying:
                return
            finished_until = self._first_unreported + self._writer.count + len(self.scalars)
            # Sending is safe if no files are collected at all, if those of all finished tasks are
            # attached, or if nothing has changed. Otherwise the main thread must collect first.
            if (
                self._folder is None
                or finished_until <= self._files_collected_until
                or not self._folder.touched()
            ):
                self.flush()

    def fail(
        self,
        index: int,
        error: BaseException,
        trace: TracebackType | None,
        cause: Cause | None = None,
    ) -> None:
        """Report that task `index` raised `error`."""
        self._stopwatch.failed(index)
        unsent_messages.explain(error, self._session.setup)
        self._report_failure(
            index,
            "raised",
            type(error).__qualname__,
            message_of(error),
            format_traceback(error, trace),
            error,
            # A `TaskError` has the cause of a nested call's failure, which is not this task's.
            cause or (Cause.ERROR if isinstance(error, TaskError) else cause_of(error)),
        )

    def fail_all(self, error: BaseException, message: str, cause: Cause) -> None:
        """Report every task of the bundle as failed, because the bundle could not be loaded."""
        unsent_messages.explain(error, self._session.setup)
        text = format_traceback(error, error.__traceback__)
        for index in range(self._run.lo, self._bundle_end):
            self._report_failure(
                index, "raised", type(error).__qualname__, message, text, error, cause
            )

    def _report_failure(
        self,
        index: int,
        kind: str,
        type_name: str,
        message: str,
        trace: str,
        error: BaseException | None = None,
        cause: Cause = Cause.ERROR,
    ) -> None:
        """Report the earlier results, and then the failure of task `index` with its effects.

        `kind` is a value of `wire.Failure.kind`, such as "raised" or "unpicklable".
        """
        with self._lock:
            self._report_results()
            all_effects = TaskEffects()
            for task_effects in self._pop_effects(index + 1).values():
                all_effects.extend(task_effects)
            # A failure must fit into one message. First move the printed text into blobs, which
            # loses nothing. Drop the files only if that is not enough.
            if all_effects.size > FAILED_BYTES_MAX:
                all_effects.printed = [*map(self._store_text, all_effects.printed)]
            if all_effects.size > FAILED_BYTES_MAX:
                self._drop_files(all_effects)
            if sender := tmpdir_results.sender:
                found = all_effects.tmpdir_files + sender.take([message.encode(errors="replace")])
                room_bytes = FAILED_BYTES_MAX - all_effects.size
                all_effects.tmpdir_files = [*tmpdir_results.within(found, room_bytes)]
            body = serialize.dump_exception(error, effects.to_wire(all_effects))
            if 0 < len(body) < FAILED_BYTES_MAX:
                body += self._file_fingerprint() or b""
            now_ns = time.monotonic_ns()
            elapsed_us = (now_ns - self._charged_until_ns) // 1000
            self._charged_until_ns = now_ns
            self._first_unreported = index + 1
            self._make_failed(
                index,
                kind,
                type_name[:NAME_CHARS_MAX],
                masked(message)[:TEXT_MAX],
                trace,
                body,
                elapsed_us,
                cause,
            )
            if not self._has_failed or elapsed_us > QUICK_US:
                self._has_failed = True
                self._send_reports()

    def _store_text(self, text: Any) -> tuple[str, int]:
        """Store a failed task's printed text as a blob, and return its hash and size."""
        data = memoryview(text.encode("utf-8", "surrogateescape") if type(text) is str else text)
        return self._session.requests.put([data], data.nbytes), data.nbytes

    def _drop_files(self, task_effects: TaskEffects) -> None:
        """Drop the data of the files that a failed task would send, which fails the job."""
        stored = [change for change in task_effects.files if change.is_stored]
        if len(stored) < len(task_effects.files) or task_effects.leftovers:
            task_effects.notices.append(outside_writes.DROPPED)
        # Files that are blobs take no room, and stay. Files outside the job's folder (`temporaries`
        # and `leftovers`) are still named, but lose their data.
        task_effects.files = stored
        task_effects.temporaries = [Temporary(each.report) for each in task_effects.temporaries]
        task_effects.leftovers = [each._replace(data=b"") for each in task_effects.leftovers]

    def _make_failed(
        self,
        index: int,
        kind: str,
        type_name: str,
        message: str,
        trace: str,
        body: bytes,
        elapsed_us: int,
        cause: Cause = Cause.ERROR,
    ) -> None:
        final = index + 1 == self._bundle_end
        usage = self._usage.take()
        failed = wire.Failed(
            self._run.bundle,
            index,
            kind,
            type_name,
            message,
            trace,
            elapsed_us,
            final,
            *usage,
            cause,
        )
        self._queue_report(failed, [body], len(body))

    def _pickle_scalars(self) -> None:
        """Pickle the results in `scalars`. Values that are appended meanwhile stay in the list."""
        values = self.scalars[:]
        self._writer.add_batch(values)
        del self.scalars[: len(values)]
