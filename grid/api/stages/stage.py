"""The base class of stages. It batches the arguments of calls and sends them to the peer.

A stage (`map_stage.py` or `submit_stage.py`) lives in the calling process. The pickled arguments of
consecutive tasks are collected in a segment. To cut a segment means to end it and begin the next.
One or more segments are sent in one message, called a page. A task's arguments thus move like this:

    subclass adds a task -> `_writer` (open segment) -> `_cut` -> `_segments` -> `_send_page`

`sent` counts the tasks that have entered this pipeline, and `flushed` those that have left it.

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
from grid.ipc import gpu_memory, wire

PAGE_READS_MAX = 2048
"""The maximum number of read hints in one page, which keeps the hints under half a megabyte.

A read hint says which stored data a task reads, so that the task can run near that data. A task
without a hint can be placed on any machine.
"""
PAGE_INPUT_READS_MAX = 24_576
"""The maximum number of further hints in one page, for the job's input files. These hints don't
list the peers that have the data, so this many take only 2 MB.
"""
SEGMENT_BYTES = 64 << 10
"""The size at which a segment is cut. It is small because another machine must fetch a whole
segment to run any of its tasks.
"""
LONE_INLINE_BYTES_MAX = 128 << 10
"""The arguments of one task don't take the socket above this size. On that way they would be copied
five times, whereas a worker maps shared memory or a file.
"""
CREDIT_BYTES = 128 << 10
"""The number of result bytes that are read before credit is sent. The peer sends several times this
amount without waiting for credit, so the delay doesn't stall it.
"""


class Stage(open_stages.Stage):
    """The sending side of a stage, which `MapStage` and `SubmitStage` share."""

    asks_for_inputs = False
    """True if tasks fetch their input files by name, as the commands of a batch job do."""

    sent = 0
    """The number of tasks that were added, including buffered ones. `flushed` counts the tasks
    that have really been sent.
    """
    total: int | None = None
    """The final number of tasks, or None while more tasks may be added."""
    held = False
    """True while the peer has asked for a pause in sending."""
    over = False
    """True once the stage has finished, failed or been cancelled."""
    flushed = 0
    _flushed_at = 0.0
    _settled = 0
    """The number of a map's tasks whose result or error has arrived."""
    _credit = 0
    """The result bytes that were read but not reported yet. `changed` guards this count."""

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
        # 1. Send the function. `need` makes the leader look for GPUs.
        if options.gpus or (options.tags and gpu_memory.need_in(options.tags)):
            session.need("gpus")
        definition = session.functions.define(function, given, pool=options.pool)
        self._lease = definition.lease
        """While this is held, the function's number stays valid at the peer."""
        self._function_refs = definition.refs
        """The blobs that a worker needs in order to load the function."""
        # `--reuse` recognises an unchanged function by this description (see `reuse/keys.py`).
        description = definition.described
        self.session = session
        self.name = name
        # 2. Prepare to pickle arguments. The table `classes` pickles each of the script's classes
        # once. A call of a standard pool under `--as-is` gets a table that also checks whether the
        # script's globals still equal those that the pool's own processes would see.
        self.classes = ClassTable(definition.script, capture)
        # `Fixed` wraps a pool's function, and has a `standard_pool` only under `--as-is`.
        if type(function) is Fixed and hasattr(function, "standard_pool"):
            self.classes = CheckedTable(function.standard_pool.check, definition.script, capture)
        # Arrays that share memory keep doing so in the user's own calls, but not in a pool's.
        self.classes.joins_arrays = definition.is_direct
        self._lock = RLock()
        self.changed = Condition()
        self._writer = serialize.SegmentWriter(kind, self.classes)
        self._segments: list[tuple[list[wire.Buffer], int, int, BlobNames]] = []
        """The next page's segments, each as (buffers, bytes, number of tasks, needed blobs)."""
        self._segment_bytes = 0
        self._reads: list[wire.Read] = []
        """The next page's read hints for the blobs that the arguments refer to."""
        self._input_reads: list[wire.Read] = []
        """Its hints for the job's input files. The subclasses get these from `_inputs`."""
        self._inputs = None
        setup = session.setup
        # Hints for input files help only if those are large. A machine that can download files on
        # first use (`fills_placeholders`) does so for large inputs (`defers_inputs`). If it has
        # fetched them in advance instead, they are known to be small.
        may_be_large = setup.defers_inputs or not setup.fills_placeholders or self.asks_for_inputs
        if setup.inputs and may_be_large and not session.worker:
            # Imported here because most jobs have no large inputs.
            from grid.api.stages.input_reads import InputReads

            self._inputs = InputReads(session)
        self._cuts: deque[int] = deque()
        """In a replay, the number of tasks that each upcoming segment must have to match the
        earlier run. It is empty if no earlier run was recorded.
        """
        # 3. Announce the stage. `judge` exists only with `--reuse`, and decides which results of an
        # earlier job are still valid.
        self._pairing = session.judge and session.judge.pair(name, description)
        """The earlier job's counterpart of this stage, if the job has `--reuse`."""
        # A replay needs the files that the script has written, to match the stage with its record.
        files = definition.files if setup.replay else ()
        self.parameters = _parameters_of(function) if setup.replay else ()
        """In a replay, the function's parameter names, to tell the user which argument differs."""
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
                # A hint begins with its task's number. The writer counts from the start of its
                # segment, but the peer counts from the start of the stage.
                first = self.flushed + sum(count for _, _, count, _ in self._segments)
                self._reads += [
                    (first + read[0], *read[1:])
                    for read in writer.reads[: PAGE_READS_MAX - len(self._reads)]
                ]
            self._segments.append((parts, length, writer.count, writer.refs))
            self._segment_bytes += length
            self._writer = serialize.SegmentWriter(writer.kind, self.classes)
            # In a replay, deduct this segment's tasks from the recorded sizes. A segment of 5 tasks
            # turns [3, 4, 4] into [2, 4].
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
        # Each segment lists the blobs that its tasks need, including those of the function.
        refs: tuple[BlobNames, ...] = ()
        if function_refs or any(segment_refs):
            refs = tuple((*function_refs, *blobs) for blobs in segment_refs)
        reads = (*self._reads, *self._input_reads[:PAGE_INPUT_READS_MAX])
        self._reads = []
        self._input_reads = []
        first_task = self.flushed
        # With `--reuse`, first tell the peer which of these tasks may take an earlier job's result.
        if self._pairing:
            verdict = self._pairing.verdict(first_task, zip(buffers, counts, strict=True))
            self.session.send(wire.Reusable(self.number), verdict)
        self.flushed += sum(counts)
        self._flushed_at = time.monotonic()
        # A small page follows its message on the socket. A large one is passed by its path: in
        # shared memory if that has room, or else in a file (`spool`).
        path = ""
        is_shared = False
        if size > (LONE_INLINE_BYTES_MAX if counts == (1,) else wire.INLINE_BYTES_MAX):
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
        # The range from 0 to -1 stands for all tasks.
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
