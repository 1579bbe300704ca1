"""What both kinds of stages share: calls become segments, segments are sent in pages.

Rules this file keeps:

- pages of a stage are consecutive and sent under its lock; a segment ends at SEGMENT_BYTES or after
  one item, but a replayed map is cut where an earlier run cut it, as long as there is a record;
- the first task of a stage is sent at once, later ones together, none later than flusher.FLUSH_S;
- a stage has two locks. `_lock` guards sending. A map's items are pickled under it, which runs the
  user's code, so it is reentrant and the reader never takes a map's. `changed` guards what has
  arrived and is held only for moments. Whoever needs both takes `_lock` first;
- results are kept as bytes until they are read; then the peer may send as many more.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable
from itertools import chain
from threading import Condition, RLock
from typing import Any

from grid.api.channel import open_stages
from grid.api.errors import GridError
from grid.api.pickling import serialize
from grid.api.pickling.class_table import ClassTable
from grid.api.session.session import Session
from grid.ipc import wire

PAGE_READS_MAX = 2048
"""Told with one page: under half a megabyte of its header. Further tasks run anywhere."""
SEGMENT_BYTES = 64 << 10
"""A segment is the least that another peer fetches."""
CREDIT_BYTES = 128 << 10
"""How many bytes are read before the peer is told; it sends several times as many ahead."""


class Stage(open_stages.Stage):
    """What both kinds of stages share. `total` is None while more calls may come."""

    def __init__(
        self,
        session: Session,
        function: Callable[..., Any],
        given: tuple[Any, ...],
        name: str,
        ordered: bool,
        options: wire.Options,
        kind: int,
    ) -> None:
        """`given`: collections of the arguments, as far as they are known."""
        fn, self._function_refs, script = session.functions.define(function, given)
        self.session = session
        self.name = name
        self.sent = 0
        """How many tasks were added; `_flushed` of them were sent."""
        self.total: int | None = None
        self.held = False
        self.over = False
        self._kind = kind
        self._table = ClassTable(script)
        self._lock = RLock()
        self.changed = Condition(RLock())
        self._writer = serialize.SegmentWriter(kind, self._table)
        self._segments: list[tuple[list[wire.Buffer], int, int, tuple[str, ...]]] = []
        self._segment_bytes = 0
        self._reads: list[wire.Read] = []
        self._flushed = 0
        self._flushed_at = 0.0
        self._settled = 0
        self._credit = 0
        # its own: a caller that submits would be held up for each result
        self._credit_lock = RLock()
        self._cuts: deque[int] = deque()
        """How many tasks the next segments lack to be as in an earlier run, as far as that is
        known.
        """
        self.number = session.open_stage(self, fn, name, ordered, options, kind)

    # ---- sending (under the lock) ----------------------------------------------------------------

    def _cut(self) -> None:
        """Close the segment being written."""
        writer = self._writer
        if writer.count:
            parts, length = writer.finish()
            if writer.reads and len(self._reads) < PAGE_READS_MAX:
                first = self._flushed + sum(count for _, _, count, _ in self._segments)
                self._reads += [
                    (first + read[0], *read[1:])
                    for read in writer.reads[: PAGE_READS_MAX - len(self._reads)]
                ]
            self._segments.append((parts, length, writer.count, writer.refs))
            self._segment_bytes += length
            self._writer = serialize.SegmentWriter(self._kind, self._table)
            cuts, count = self._cuts, writer.count
            while cuts and count >= cuts[0]:
                count -= cuts.popleft()
            if cuts:  # it was cut too early, for the input paused
                cuts[0] -= count

    def _send_page(self, final: bool = False, cut: bool = True) -> None:
        """Send the segments as one page; `final` closes the stage, `cut` adds an unfinished one."""
        if cut or not self._cuts:
            self._cut()
        segments = self._segments
        if not segments and not final:
            return
        self._segments = []
        size, self._segment_bytes = self._segment_bytes, 0
        buffers, lengths, counts, named = (
            zip(*segments, strict=True) if segments else ((), (), (), ())
        )
        parts = [*chain.from_iterable(buffers)]
        refs: tuple[tuple[str, ...], ...] = ()
        if self._function_refs or any(named):
            refs = tuple((*self._function_refs, *each) for each in named)
        reads, self._reads = tuple(self._reads), []
        first = self._flushed
        self._flushed += sum(counts)
        self._flushed_at = time.monotonic()
        if size > wire.INLINE_BYTES_MAX:
            path = self.session.shared_memory.write(parts, size)
            shared = bool(path)
            try:
                path = path or self.session.requests.spool(parts)
            # Pages are consecutive, so the stage can't go on without this one.
            except GridError as error:
                self.fail(error)
                self.session.stages.remove(self)
                self.session.send(wire.Cancel(self.number, 0, -1, str(error)))
                raise
            self.session.send(
                wire.Page(self.number, first, counts, lengths, refs, path, final, shared, reads)
            )
        else:
            self.session.send(
                wire.Page(self.number, first, counts, lengths, refs, "", final, False, reads),
                *parts,
            )
        if final:
            self.total = self._flushed

    def flush(self) -> None:
        """Send what waits, unless the peer says hold."""
        if self._writer.count or self._segments:
            with self._lock:
                if not self.held and not self.over and self.total is None:
                    self._send_page()

    # ---- what arrives ----------------------------------------------------------------------------

    def on_throttle(self, hold: bool) -> None:
        """The peer wants no pages for now, or wants them again."""
        with self.changed:
            self.held = hold
            self.changed.notify_all()
        if not hold:
            self.session.flusher.soon(self)

    def _give_credit(self, size: int) -> None:
        with self._credit_lock:
            self._credit += size
            if self._credit < CREDIT_BYTES or self.session.error is not None:
                return
            size, self._credit = self._credit, 0
        with contextlib.suppress(GridError):
            self.session.send(wire.Consumed(self.number, size))
