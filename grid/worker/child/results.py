"""What a worker reports: results, gathered into segments (Done), and failures (Failed).

The results of a bundle leave in order, each once; the frame that ends the bundle is `final`. A
result waits for others until FLUSH_NS have passed or FLUSH_BYTES have gathered. The clock thread
flushes, too, so that a long task doesn't hold back the results before it. Only `tiny` is appended
to without the lock.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from grid.api.errors import GridError, unpicklable
from grid.api.folders import changes, outside_writes, unsent_messages
from grid.api.folders.changes import Change
from grid.api.folders.folder import Folder
from grid.api.pickling import paths, serialize
from grid.api.pickling.classes import set_namespace
from grid.api.pickling.values import OUT_OF_BAND_BYTES
from grid.api.ref_cache import cache
from grid.api.session.session import Session
from grid.ipc import wire
from grid.worker.child.prints import Prints

FLUSH_NS: Final = 50_000_000
"""Results are reported at least this often."""
GIVE_BACK_NS: Final = 250_000_000
"""A Run that takes so long, several times what bundles are made for, was expected to be shorter:
what is not begun goes back, for whoever is free."""
FLUSH_BYTES: Final = 48 << 10
"""And when they are this large: with what a last small one adds, still under the 64 KiB that travel
inside messages. Also so low that no result with an out-of-band buffer, which would still be the
task's memory, is held back."""
INLINE_BYTES_MAX: Final = 128 << 10
"""A larger segment is a file, which the peer hands on by its name. Through the channel each byte
would be copied twice more, by the one process that all results pass, and a segment larger than a
socket's buffer wakes both ends several times."""
TINY_MAX: Final = 1 << 14
"""Scalars in one segment (at most 9 bytes each, but for huge integers)."""
FAILED_BYTES_MAX: Final = serialize.EXCEPTION_BYTES_MAX // 2
"""Files that a failed task left: they travel in a frame with its exception."""
TEXT_MAX: Final = 64 << 10
"""Characters of a traceback or message."""
NAME_CHARS_MAX: Final = 1_000
TINY: Final = frozenset({int, float, bool, type(None)})
"""Results that take next to no room and can't change: gathered without a look."""
assert FLUSH_BYTES <= OUT_OF_BAND_BYTES
assert FLUSH_BYTES < INLINE_BYTES_MAX <= wire.INLINE_BYTES_MAX

_OWN_CODE = str(Path(__file__).parents[2])


class Reporter:
    """The answers to one worker's Runs."""

    tiny_types: frozenset[object] = TINY

    def __init__(self, session: Session, prints: Prints, folder: Folder | None = None) -> None:
        self.tiny: list[Any] = []
        """Append results of TINY types here; `keep` others."""
        self.flush_at_ns = 0
        """When the next flush is due."""
        self._session = session
        self._prints = prints
        self._lock = threading.RLock()
        self._run = wire.Run(-1, -1, -1, 0, 0, 0)
        self._lo = 0
        self._hi = 0
        self._begun = 0
        self._began_ns = 0
        self._since_ns = 0
        self._writer = serialize.ResultWriter()
        self._folder = folder
        self._files: list[tuple[int, list[Change]]] = []
        self._looked = 0
        """The tasks before this one have ended, and what they left in the folder was taken."""

    def begin(self, run: wire.Run) -> None:
        """The next results are this Run's, from its first task on."""
        with self._lock:
            self._run = run
            self._lo = self._begun = run.lo
            self._hi = run.hi
            self._began_ns = self._since_ns = time.monotonic_ns()
            self.flush_at_ns = self._since_ns + FLUSH_NS

    def probing(self, call: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return the call for a Run with `probe`."""
        return call

    def take(self, count: int) -> int:
        """So many tasks more are begun, or as many as are left."""
        with self._lock:
            self._looked = self._begun
            count = min(count, self._hi - self._begun)
            self._begun += count
            return count

    @property
    def last(self) -> int:
        """The last task begun."""
        return self._begun - 1

    def give_back(self) -> None:
        """Called by the clock: return what is not begun of a Run that takes too long."""
        with self._lock:
            now_ns = time.monotonic_ns()
            if self._run.lo < self._begun < self._hi and now_ns - self._began_ns > GIVE_BACK_NS:
                # the delay says nothing about the tasks
                if cache.is_warming_up or cache.overhead_s:
                    return
                self._hi = self._begun
                returned = wire.Returned(
                    self._run.bundle, self._hi, (now_ns - self._since_ns) // 1000
                )
                self._session.channel.send(returned)

    def keep(self, index: int, value: Any) -> None:
        """Add the result of task `index`; if it can't be sent, report that instead."""
        with self._lock:
            if self.tiny:
                self._gather()
            setup, stage = self._session.setup, self._run.stage
            set_namespace(f"{setup.job}/{stage}/{index}")
            try:
                self._writer.add(value)
            except BaseException as error:
                if isinstance(value, serialize.GENERATORS):
                    self.fail(index, error, None)
                    with contextlib.suppress(BaseException):
                        value.close()  # type: ignore[union-attr]
                elif isinstance(error, MemoryError):
                    self.fail(index, error, None)
                else:
                    self._fail(
                        index, "unpicklable", type(error).__name__, unpicklable(value, error), ""
                    )
                return
            if self._writer.size >= FLUSH_BYTES:
                self.flush()

    def take_files(self, index: int) -> bool:
        """Have the result of task `index`, or of the first after it that is not reported yet, bring
        along what has changed in the job's folder since the last look. Returns whether anything
        had."""
        assert self._folder is not None
        # else the clock might see an unchanged folder, and report the result without its files
        with self._lock:
            files = [*self._folder.take(), *self._take_outside(index)]
            self._attach(index, files)
        return bool(files)

    def _take_outside(self, index: int) -> list[Change]:
        return outside_writes.current.take()

    def take_prints(self, index: int) -> bool:
        """The same with what was written to stdout since the last look."""
        with self._lock:
            data = self._prints.take()
            if not data:
                return False
            text = paths.relocatable_text(data)
            if len(data) >= OUT_OF_BAND_BYTES and text is data:
                text = pickle.PickleBuffer(data)
            self._attach(index, [Change("", changes.PRINTED, data=text)])
            return True

    def _attach(self, index: int, files: list[Change]) -> None:
        if files:
            self._files.append((max(index, self._lo), files))
        if changes.size_of(files) >= FLUSH_BYTES:
            self.flush_at_ns = 0

    def _attached(self, end: int) -> dict[int, list[Change]]:
        """Take the changes that go with the results before this one."""
        found: dict[int, list[Change]] = {}
        for index, files in self._files:
            if index < end:
                found.setdefault(index, []).extend(files)
        self._files = [item for item in self._files if item[0] >= end]
        return found

    def flush(self, now_ns: int = 0, printed: bool = True) -> None:
        """Report the results gathered so far. printed: C code may have printed something since
        `take_prints`.
        """
        with self._lock:
            self._prints.flush()
            if self.tiny:
                self._gather()
            count = self._writer.count
            if cache.needs_verifying and not cache.verify():
                self._session.channel.send(wire.Tainted())
                os._exit(0)
            if cache.overhead_s:
                now_ns = time.monotonic_ns()
                self._since_ns = min(now_ns, self._since_ns + int(cache.overhead_s * 1e9))
                cache.overhead_s = 0.0
            now_ns = now_ns or time.monotonic_ns()
            self.flush_at_ns = now_ns + FLUSH_NS
            if not count:
                return
            if printed and not self._prints.noted:  # in one of these tasks or in the one that runs
                self.take_prints(self._lo)
            try:
                self._send(count, now_ns)
            finally:
                self._writer = serialize.ResultWriter()

    def _send(self, count: int, now_ns: int) -> None:
        lo, self._lo = self._lo, self._lo + count
        elapsed_us = (now_ns - self._since_ns) // 1000
        self._since_ns = now_ns
        files = self._attached(self._lo) if self._files else {}
        for index, left in files.items():
            self._writer.attach(index - lo, left)
        parts, size = self._writer.finish()
        path = ""
        if size > INLINE_BYTES_MAX:
            try:
                path, parts = self._session.requests.spool(parts), []
            except GridError as error:
                for index in range(lo, lo + count):
                    self._send_failure(
                        index, "failed", "GridError", str(error), "", b"", elapsed_us // count
                    )
                return
        final = lo + count == self._hi
        self._session.channel.send(
            wire.Done(self._run.bundle, lo, lo + count, elapsed_us, final, path), *parts
        )

    def flush_stale(self) -> None:
        """Called by the clock: report what is due, unless files may have to go with it."""
        with self._lock:
            # A stored object is not compared from this thread while a task may be using it.
            if time.monotonic_ns() < self.flush_at_ns or cache.needs_verifying:
                return
            done = self._lo + self._writer.count + len(self.tiny)
            if self._folder is None or done <= self._looked or not self._folder.touched():
                self.flush()

    def fail(self, index: int, error: BaseException, trace: TracebackType | None) -> None:
        """Report that task `index` raised."""
        unsent_messages.explain(error, self._session.setup)
        self._fail(
            index, "raised", type(error).__qualname__, _message(error), _format(error, trace), error
        )

    def fail_all(self, kind: str, error: BaseException, message: str) -> None:
        """Report that no task of the Run can be run."""
        text = _format(error, error.__traceback__)
        for index in range(self._run.lo, self._run.hi):
            self._fail(
                index,
                kind,
                type(error).__qualname__,
                message,
                text,
                error if kind == "raised" else None,
            )

    def _fail(
        self,
        index: int,
        kind: str,
        type_name: str,
        message: str,
        trace: str,
        error: BaseException | None = None,
    ) -> None:
        with self._lock:
            self.flush()
            files = (
                [change for found in self._attached(index + 1).values() for change in found]
                if self._files
                else []
            )
            if changes.size_of(files) > FAILED_BYTES_MAX:
                files = [
                    self._stored(change) if change.kind == changes.PRINTED else change
                    for change in files
                ]
            if changes.size_of(files) > FAILED_BYTES_MAX:
                text = f"grid: the task failed, and {len(files)} files that it left are too large to come with its error\n"
                self._session.channel.send(wire.Print(self._run.stage, index, 2), text.encode())
                named = [
                    change._replace(data=b"") for change in files if change.kind == changes.LEFT
                ]
                files = [change for change in files if not change.name] + named
            body = serialize.dump_exception(error, files)
            now_ns = time.monotonic_ns()
            elapsed_us = (now_ns - self._since_ns) // 1000
            self._since_ns = now_ns
            self._lo = index + 1
            self._send_failure(
                index, kind, type_name[:NAME_CHARS_MAX], message[:TEXT_MAX], trace, body, elapsed_us
            )

    def _stored(self, printed: Change) -> Change:
        """What a failed task printed, as a blob: an error travels in a frame."""
        data = (
            printed.data.encode("utf-8", "surrogateescape")
            if isinstance(printed.data, str)
            else printed.data
        )
        size = memoryview(data).nbytes
        return printed._replace(
            kind=changes.AWAY, data=(self._session.requests.put([memoryview(data)], size), size)
        )

    def _send_failure(
        self,
        index: int,
        kind: str,
        type_name: str,
        message: str,
        trace: str,
        body: bytes,
        elapsed_us: int,
    ) -> None:
        final = index + 1 == self._hi
        failed = wire.Failed(
            self._run.bundle, index, kind, type_name, message, trace, elapsed_us, final
        )
        self._session.channel.send(failed, body)

    def _gather(self) -> None:
        """Move scalars into the segment. What the main thread adds meanwhile stays in the list."""
        values = self.tiny[:]
        self._writer.add_batch(values)
        del self.tiny[: len(values)]


def _message(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return f"<{type(error).__name__} whose str() fails>"


def _format(error: BaseException, trace: TracebackType | None) -> str:
    """The traceback as text, from the user's first frame on."""
    while trace is not None and trace.tb_frame.f_code.co_filename.startswith(_OWN_CODE):
        trace = trace.tb_next
    try:
        text = "".join(traceback.TracebackException(type(error), error, trace).format())
    except Exception:
        text = f"{type(error).__qualname__}: (its traceback can't be formatted)\n"
    if len(text) > TEXT_MAX:
        text = f"{text[: TEXT_MAX // 2]}\n[...]\n{text[-TEXT_MAX // 2 :]}"
    return text
