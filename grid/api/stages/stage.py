"""The base class of stages. It batches the arguments of calls and sends them to the peer.

A stage (`map_stage.py` or `submit_stage.py`) lives in the calling process. The pickled arguments of
consecutive tasks are collected in a segment. To cut a segment means to end it and begin the next.
One or more segments are sent in one message, called a page.

- Pages must arrive in the order of their tasks, so they are sent under the stage's lock.
- A segment is normally cut once it reaches `SEGMENT_BYTES`. A task's arguments are never split.
- In a replay, which is a rerun of the script after a failure, recorded results are reused. They are
  looked up by the bytes of the segment that holds their arguments. A replayed map is therefore cut
  where the earlier run cut it.
- The first task is sent at once. Later tasks are buffered for up to `flusher.FLUSH_S`.
- Results stay pickled until the caller reads them. For flow control, the stage reports how many
  bytes were read. This report is called credit, and lets the peer send that many bytes more.

A stage has two main locks. `_lock` guards sending. A map's items are pickled under this lock, and
pickling runs the user's code. That code may make calls of its own, so `_lock` is reentrant. The
code may also block, so the thread that reads the peer's messages never takes the `_lock` of a map.
`changed` guards the received results and is held only briefly. A thread that needs both locks takes
`_lock` first.
"""

from __future__ import annotations

import contextlib
import functools
import time
import types
from _thread import RLock
from collections import deque
from collections.abc import Callable
from itertools import chain
from typing import Any

from grid.api.call_types import BlobNames, Function, Iterables
from grid.api.channel import open_stages
from grid.api.channel.condition import Condition
from grid.api.errors import GridError
from grid.api.pickling import serialize
from grid.api.pickling.class_table import ClassTable
from grid.api.session.function_table import Fixed
from grid.api.session.session import Session
from grid.api.stages.checked_table import CheckedTable
from grid.ipc import wire

PAGE_READS_MAX = 2048
"""The maximum number of read hints in one page, which keeps the hints under half a megabyte.

A read hint says which stored data a task reads, so that the task can run near that data. A task
without a hint can be placed on any machine.
"""
PAGE_INPUT_READS_MAX = 24_576
"""The maximum number of further hints for input files. They name no holders, so they take 2 MB."""
SEGMENT_BYTES = 64 << 10
"""The size at which a segment is cut. It is small because another machine must fetch a whole
segment to run any of its tasks.
"""
CREDIT_BYTES = 128 << 10
"""The number of result bytes that are read before credit is sent. The peer sends several times this
amount without waiting for credit, so the delay doesn't stall it.
"""


class Stage(open_stages.Stage):
    """The sending side of a stage, which `MapStage` and `SubmitStage` share."""

    asks_for_inputs = False
    """True if tasks fetch their input files by name, as the commands of a batch job do."""

    def __init__(
        self,
        session: Session,
        function: Function,
        given: Iterables,
        name: str,
        ordered: bool,
        options: wire.Options,
        kind: int,
        capture: Callable[[type], Any] | None = None,
    ) -> None:
        """Send `function` to the peer and announce the stage.

        `given` has one iterable per argument of `function`. For a map, these are its inputs. For
        submitted calls, each is a list with one argument of the first call. A task may change its
        copy of the data, and the caller would not see that. `given` is used only to detect such
        changes.

        `ordered` asks for results in the order of the tasks. `kind` is a constant of
        `segment_format` that says how the arguments are packed. `capture` is passed to the
        stage's `ClassTable`.
        """
        if options.gpus:
            session.need("gpus")
        definition = session.functions.define(function, given, pool=options.pool)
        self._lease = definition.lease
        self._function_refs = definition.refs
        description = definition.described
        self.session = session
        self.name = name
        self.sent = 0
        """The number of tasks that were added, including buffered ones. `flushed` counts the tasks
        that have really been sent.
        """
        self.total: int | None = None
        """The final number of tasks, or None while more tasks may be added."""
        self.held = False
        """True while the peer has asked for a pause in sending."""
        self.over = False
        """True once the stage has finished, failed or been cancelled."""
        self.classes = ClassTable(definition.script, capture)
        if type(function) is Fixed and hasattr(function, "standard_pool"):
            self.classes = CheckedTable(function.standard_pool.check, definition.script, capture)
        self.classes.joins_arrays = definition.is_direct
        self._lock = RLock()
        self.changed = Condition()
        self._writer = serialize.SegmentWriter(kind, self.classes)
        self._segments: list[tuple[list[wire.Buffer], int, int, BlobNames]] = []
        """The next page's segments, each as (buffers, bytes, number of tasks, needed blobs)."""
        self._segment_bytes = 0
        self._reads: list[wire.Read] = []
        self._input_reads: list[wire.Read] = []
        self._inputs = None
        setup = session.setup
        # Read hints help only with large inputs. If this machine could download inputs on first use
        # (`fills_placeholders`) but has fetched them in advance, they are known to be small.
        may_be_large = setup.defers_inputs or not setup.fills_placeholders or self.asks_for_inputs
        if setup.inputs and may_be_large and not session.worker:
            # Imported here because most jobs have no large inputs.
            from grid.api.stages.input_reads import InputReads

            self._inputs = InputReads(session)
        self.flushed = 0
        self._flushed_at = 0.0
        self._settled = 0
        """The number of a map's tasks whose result or error has arrived."""
        self._credit = 0
        """The result bytes that were read but not reported yet. `changed` guards this count."""
        self._cuts: deque[int] = deque()
        """In a replay, the number of tasks that each upcoming segment must have to match the
        earlier run. It is empty if no earlier run was recorded.
        """
        self._pairing = session.judge and session.judge.pair(name, description)
        """The earlier job's counterpart of this stage, if the job has `--reuse`."""
        files = definition.files if setup.replay else ()
        self.parameters = _parameters_of(function) if setup.replay else ()
        """In a replay, the names by which a message refers to the tasks' arguments."""
        self.number = session.open_stage(
            self, self._lease.number, name, ordered, options, kind, definition.key, files
        )

    # ---- sending (under the lock) ----

    def _cut(self) -> None:
        """End the current segment, unless it is empty, and queue it for the next page."""
        writer = self._writer
        if writer.count:
            parts, length = writer.finish()
            if writer.reads and len(self._reads) < PAGE_READS_MAX:
                first = self.flushed + sum(count for _, _, count, _ in self._segments)
                self._reads += [
                    (first + read[0], *read[1:])
                    for read in writer.reads[: PAGE_READS_MAX - len(self._reads)]
                ]
            self._segments.append((parts, length, writer.count, writer.refs))
            self._segment_bytes += length
            self._writer = serialize.SegmentWriter(writer.kind, self.classes)
            cuts = self._cuts
            count = writer.count
            while cuts and count >= cuts[0]:
                count -= cuts.popleft()
            # If this segment ended inside a segment of the earlier run, the next segment gets the
            # remaining tasks of that earlier segment.
            if cuts:
                cuts[0] -= count

    def _send_page(self, final: bool = False, cut: bool = True) -> None:
        """Send the queued segments as one page. If `final` is true, no more tasks will follow.

        The current segment is normally cut and sent too. The exception is a replay with `cut` set
        to false. The segment then stays open until it reaches its size in the earlier run.
        """
        if cut or not self._cuts:
            self._cut()
        segments = self._segments
        if not segments and not final:
            return
        self._segments = []
        size = self._segment_bytes
        self._segment_bytes = 0
        buffers, lengths, counts, segment_refs = (
            zip(*segments, strict=True) if segments else ((), (), (), ())
        )
        parts = [*chain.from_iterable(buffers)]
        function_refs = self._function_refs
        refs: tuple[BlobNames, ...] = ()
        if function_refs or any(segment_refs):
            refs = tuple((*function_refs, *blobs) for blobs in segment_refs)
        reads = (*self._reads, *self._input_reads[:PAGE_INPUT_READS_MAX])
        self._reads = []
        self._input_reads = []
        first_task = self.flushed
        if self._pairing:
            verdict = self._pairing.verdict(first_task, zip(buffers, counts, strict=True))
            self.session.send(wire.Reusable(self.number), verdict)
        self.flushed += sum(counts)
        self._flushed_at = time.monotonic()
        path = ""
        is_shared = False
        if size > wire.INLINE_BYTES_MAX:
            path = self.session.shared_memory.write(parts, size)
            is_shared = bool(path)
            try:
                path = path or self.session.requests.spool(parts)
            # Pages must be consecutive, so the stage fails if this page can't be written.
            except GridError as error:
                self.fail(error)
                self.session.stages.remove(self)
                self._send_cancel(str(error))
                raise
            parts = []
        page = wire.Page(
            self.number, first_task, counts, lengths, refs, path, final, is_shared, reads
        )
        self.session.send(page, *parts)
        if final:
            self.total = self.flushed

    def _send_cancel(self, reason: str) -> None:
        """Ask the peer to cancel all tasks of the stage."""
        self.session.send(wire.Cancel(self.number, 0, -1, reason))

    def flush(self) -> None:
        """Send the buffered calls, unless the peer has asked for a pause."""
        if self._writer.count or self._segments:
            with self._lock:
                if not self.held and not self.over and self.total is None:
                    self._send_page()

    # ---- what arrives ----

    def on_throttle(self, hold: bool) -> None:
        """Handle the peer's request to pause sending pages (`hold` is true) or to resume."""
        with self.changed:
            self.held = hold
            self.changed.notify_all()
        if not hold:
            self.session.flusher.soon(self)

    def _give_credit(self, size: int) -> None:
        """Count `size` bytes of results as read, and report them once they reach `CREDIT_BYTES`."""
        with self.changed:
            self._credit += size
            if self._credit < CREDIT_BYTES or self.session.error is not None:
                return
            size = self._credit
            self._credit = 0
        with contextlib.suppress(GridError):
            self.session.send(wire.Consumed(self.number, size))


def _parameters_of(function: Any) -> tuple[str, ...]:
    """Return the names of the positional parameters that a call of `function` fills, if known."""
    bound_count = 0
    while isinstance(function, functools.partial):
        function, bound_count = function.func, bound_count + len(function.args)
    bound_count += isinstance(function, types.MethodType)
    code = getattr(function, "__code__", None)
    return (
        code.co_varnames[bound_count : code.co_argcount] if isinstance(code, types.CodeType) else ()
    )
