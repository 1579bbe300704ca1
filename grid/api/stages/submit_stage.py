"""Calls that are submitted one by one: their stage and their futures.

Rules this file keeps:

- the first call of a burst is sent at once by the calling thread, later ones travel together;
- a call's arguments are frozen before `submit` returns;
- futures are settled outside the stage's lock;
- in a worker's main thread, whoever waits on a future reads the channel meanwhile, be it in
  `result`, `concurrent.futures.wait` or `as_completed`.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import threading
import time
from collections.abc import Callable
from typing import Any

from grid.api import prints, wire
from grid.api.analysis.captures import Captures
from grid.api.channel.flusher import FLUSH_S
from grid.api.errors import GridError
from grid.api.folders import folder
from grid.api.pickling import exceptions, serialize
from grid.api.pickling.values import Pickled, pickle_call
from grid.api.session import Session
from grid.api.stages.futures import OrderedFuture
from grid.api.stages.stage import SEGMENT_BYTES, Stage, exception_of, open_results

PENDING_BYTES_MAX = 64 << 20
"""How much may be held back when the peer wants no more for now; then `submit` waits."""


class SubmitStage(Stage):
    """Calls of one function that were submitted one by one."""

    def __init__(
        self, session: Session, function: Callable[..., Any], args: tuple[Any, ...], name: str, options: wire.Options
    ) -> None:
        """`args`: all arguments of the first call."""
        self._futures: dict[int, GridFuture] = {}
        self._telling = 0  # how many threads settle futures, which runs callbacks
        super().__init__(session, function, tuple([arg] for arg in args), name, False, options, serialize.CALL)
        self._table.watch(Captures)
        self._first_at = 0.0
        session.flusher.start()

    @property
    def idle(self) -> bool:
        """Whether all its calls are done."""
        return not self._futures

    def classes_changed(self) -> bool:
        """Whether a class of earlier arguments has changed: later calls need another stage."""
        return self._table.changed()

    def submit(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> GridFuture | None:
        """Freeze the arguments and send the call soon; return None if the stage is closed."""
        if self.session.callers is not None:
            self.session.callers.note(self.number)
        future = TaskFuture(self) if self.session.worker else GridFuture(self)
        item = pickle_call(args, kwargs, self._table)
        large = False
        if type(item) is not bytes:
            assert isinstance(item, Pickled)
            large = item.size > wire.INLINE_BYTES_MAX
            if not large:
                item.freeze()
        if self.held and self._segment_bytes > PENDING_BYTES_MAX:
            self.session.reading.wait(self.changed, lambda: not self.held or self.over)
        with self._lock:
            if self.session.error is not None:
                raise self.session.error
            if self.over or self.total is not None:
                return None
            if large and not self.held:
                self._send_page()
            future._index = index = self.sent
            self.sent = index + 1
            self._futures[index] = future
            writer = self._writer
            writer.add_pickled(item)
            if large and self.held:
                assert isinstance(item, Pickled)
                item.freeze()
            now = time.monotonic()
            if writer.count == 1:
                self._first_at = now
                due = large or len(self._futures) == 1 or now - self._flushed_at > FLUSH_S
            else:
                due = large or writer.size >= SEGMENT_BYTES or now - self._first_at > FLUSH_S
            if due:
                if self.held:
                    self._cut()
                else:
                    self._send_page()
                return future
            first = writer.count == 1
        if first:
            self.session.flusher.soon(self)
        return future

    def on_result(self, lo: int, hi: int, body: bytes | bytearray, path: str, skip: int = 0) -> None:
        self._telling += 1
        futures = [self._futures.pop(index, None) for index in range(lo, hi)]
        data = open_results(self.session, body, path)
        self._give_credit(len(data))
        if any(futures):
            lost = self._arrive_files(futures, data, skip)
            try:
                values = serialize.load_results(data, skip, skip + len(futures))
            except Exception:
                self._settle_singly(futures, data, skip)
            else:
                for future, value in zip(futures, values, strict=True):
                    if future is not None:
                        future.settle(value, lost)
        self._told()

    def _arrive_files(self, futures: list[GridFuture | None], data: wire.Buffer, skip: int) -> GridError | None:
        """Put the files of these tasks in place; return what went wrong."""
        try:
            for position, found in serialize.files_in(data).items():
                if skip <= position < skip + len(futures) and (future := futures[position - skip]) is not None:
                    prints.arrive(found, (future.call, 0))
        except GridError as error:
            return error
        return None

    def _settle_singly(self, futures: list[GridFuture | None], data: wire.Buffer, skip: int) -> None:
        """Load results one by one, for one of them can't be loaded: the others must not suffer."""
        for offset, future in enumerate(futures, start=skip):
            if future is not None:
                try:
                    value = serialize.load_results(data, offset, offset + 1)[0]
                except Exception as error:
                    future.settle(None, error)
                else:
                    future.settle(value)

    def _told(self) -> None:
        """Futures are settled and their callbacks have run."""
        self._telling -= 1
        if not self._futures:
            self._notify_idle()

    def _notify_idle(self) -> None:
        with self._lock:
            if self._futures or self._telling:
                return
            if self.total is not None and not self.over:
                self.over = True
                self.session.close_stage(self)
            self.changed.notify_all()

    def on_failure(self, failure: wire.Failure, body: bytes | bytearray) -> None:
        self._telling += 1
        future = self._futures.pop(failure.index, None)
        if future is not None:
            error = exception_of(failure, body)
            future.settle(None, self._arrive_files([future], body, 0) or error)
        self._told()

    def on_cancelled(self, lo: int, hi: int) -> None:
        self._telling += 1
        for index in range(lo, hi):
            future = self._futures.pop(index, None)
            if future is not None:
                future.withdraw()
        self._told()

    def cancel_one(self, index: int) -> None:
        """Nobody wants this call any more."""
        if self._futures.pop(index, None) is None or self.session.error is not None:
            return
        with contextlib.suppress(GridError):
            self.flush()
            self.session.send(wire.Cancel(self.number, index, index + 1, "cancelled by the script"))
        if not self._futures:
            self._notify_idle()

    def fail(self, error: GridError) -> None:
        for future in self._end():
            future.settle(None, error)

    def cancel(self, reason: str) -> None:
        with self.changed:
            if self.over:
                return
            futures = self._end()
        self.session.close_stage(self)
        for future in futures:
            future.withdraw()
        self.session.send(wire.Cancel(self.number, 0, -1, reason))

    def _end(self) -> list[GridFuture]:
        with self.changed:
            self.over = True
            futures = list(self._futures.values())
            self._futures.clear()
            self.changed.notify_all()
            return futures

    def close(self) -> None:
        """No more calls come; those under way go on."""
        with self._lock:
            if self.total is None and not self.over:
                self._send_page(final=True)
                if not self._futures:
                    self._notify_idle()

    def finish(self) -> None:
        if self.over:
            return
        self.flush()
        while self._writer.count or self._segments:  # held back
            self.session.reading.wait(self.changed, lambda: not self.held or self.over)
            if self.over:
                return
            self.flush()
        self.session.reading.wait(self.changed, lambda: not (self._futures or self._telling) or self.over)
        self.close()


class GridFuture(OrderedFuture):
    """The future of one call. It is pending until it is done: nobody here knows whether it runs."""

    def __init__(self, stage: SubmitStage) -> None:
        super().__init__()
        self._stage = stage
        self._index = -1
        self.call = next(folder.calls)

    def __hash__(self) -> int:
        return hash((self._stage.number, self._index))

    def result(self, timeout: float | None = None) -> Any:
        """As concurrent.futures.Future.result."""
        error = super().exception(self._hurry(timeout))
        if error is None:
            return self._result
        try:
            exceptions.throw(exceptions.adopt(error))
        finally:
            del self, error  # the error's traceback holds this frame

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """As concurrent.futures.Future.exception."""
        return super().exception(self._hurry(timeout))

    def _hurry(self, timeout_s: float | None) -> float:
        """Send the call and wait; return how long to wait after that, which is no longer."""
        if not super().done():
            self._stage.flush()
            self._stage.session.reading.wait(self._condition, super().done, timeout_s)
        return 0

    def cancel(self) -> bool:
        """Cancel the call, also when it runs already; False if it is done."""
        if not self.withdraw():
            return False
        self._stage.cancel_one(self._index)
        return True


class TaskFuture(GridFuture):
    """The future of a call that a task made: a worker reads its channel only while it waits."""

    def __init__(self, stage: SubmitStage) -> None:
        super().__init__(stage)
        self._waiters = _Waiters(stage)

    def done(self) -> bool:
        """As concurrent.futures.Future.done."""
        return super().done() or self._stage.session.reading.poll(super().done)

    def add_done_callback(self, fn: Callable[[concurrent.futures.Future[Any]], object]) -> None:
        """As concurrent.futures.Future.add_done_callback."""
        if not super().done():
            self._stage.session.reading.start()
        super().add_done_callback(fn)


class _Waiters(list[Any]):
    """The waiters of a future (see concurrent.futures._base), made to wait as a worker must."""

    def __init__(self, stage: SubmitStage) -> None:
        super().__init__()
        self._stage = stage

    def append(self, waiter: Any) -> None:
        super().append(waiter)
        self._stage.flush()
        if type(getattr(waiter, "event", None)) is threading.Event and not waiter.event.is_set():
            waiter.event = _PumpedEvent(self._stage.session)


class _PumpedEvent(threading.Event):
    """An event whose waiter reads the channel meanwhile."""

    def __init__(self, session: Session) -> None:
        super().__init__()
        self._session = session

    def wait(self, timeout: float | None = None) -> bool:
        return self._session.reading.wait(self._cond, self.is_set, timeout)  # type: ignore[attr-defined]
