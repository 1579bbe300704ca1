"""Defines a job's trace, the record of what each machine did for the job and when.

A trace consists of *lanes*. Each machine writes its own lane, in memory, and no other machine ever
changes that lane. A newer version of a lane therefore simply replaces an older one, whichever way
it has travelled, and two machines combine their traces by keeping the newer version of each lane.
That is why the trace needs neither the job's log nor a leader. A peer that restarts begins a second
lane.

A lane has a bounded size, however long the job runs. It consists of *spans*, which are periods of
one activity, and of a limited number of single *tasks*. When a lane has too many spans, short
neighbours are merged (see `lane_recorder.py`). Their sums stay exact, and only their times blur.

Peers store and forward lanes in packed form, and only the command line unpacks them. A trace is for
people to read: no decision of the scheduler depends on it, and it is not signed.
"""

from __future__ import annotations

import zlib
from typing import Annotated, Final, TypeAlias

import msgspec

from grid.protocol import codec
from grid.protocol.codec import Bytes20, CodecError, Time

# ---- the kinds of spans ----

TASKS: Final = "tasks"
"""A worker ran `count` tasks. `size` is its peak memory."""
RUNNING: Final = "running"
"""A worker was still running a task when the lane was packed."""
STOPPED: Final = "stopped"
"""A worker was ended during a task, for example because another machine had finished that task."""
MEMORY: Final = "memory"
"""The job's largest busy worker on this machine used `size` bytes, in the task `stage`:`first`."""
LEAD: Final = "lead"
"""The machine was the job's leader."""
SCRIPT: Final = "script"
"""The script ran while none of its calls was unfinished, so that no machine could help."""
INSTALL: Final = "install"
"""The machine installed the job's packages."""
STEAL: Final = "steal"
"""The machine took `count` tasks from a peer."""
RETRY: Final = "retry"
"""The leader queued `count` tasks again that had failed on a peer."""
DOWNLOAD: Final = "download"
"""The machine downloaded `size` bytes of code, arguments or files."""
RESULTS: Final = "results"
"""The leader downloaded `size` bytes of large results from a peer."""
UPLOAD: Final = "upload"
"""The machine waited until the leader had received and logged `size` bytes of its results."""

ROW_KINDS: Final = (TASKS, RUNNING, STOPPED)
"""The kinds of spans whose `track` is a *row*: the number of the worker that ran the tasks. On a
very large machine, several workers share a row.
"""

# ---- the states of single tasks, apart from RUNNING ----

DONE: Final = "done"
RAISED: Final = "raised"
"""The task failed on this machine. Only the leader knows whether it ran again."""
FAILED: Final = "failed"
"""The leader passed the task's failure on to the script, or the task is a command that failed."""
RETRIED: Final = "retried"
"""The leader queued the failed task again."""
OUT_OF_MEMORY: Final = "the task used more memory than its limit"
"""The error of a task that was ended for its memory."""

PACKED_BYTES_MAX: Final = 512 << 10
"""The size limit of a packed lane. A full lane usually takes about 25 KB."""
UNPACKED_BYTES_MAX: Final = 2 << 20
TRACE_BYTES_MAX: Final = 8 << 20
"""The size limit of a trace. The lanes of further machines are left out."""
LANES_MAX: Final = 2_000

Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 53)]
# An `Index` is -1 if it doesn't apply or is unknown.
Index: TypeAlias = Annotated[int, msgspec.Meta(ge=-1, le=1 << 53)]
Track: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=1 << 10)]


class Span(msgspec.Struct, array_like=True, gc=False):
    """A period of one activity. Times count from the beginning of the lane.

    The spans of one kind and track never overlap.
    """

    kind: str
    track: Track
    """The worker's row for the kinds in `ROW_KINDS`, and otherwise an index into `Lane.peers`."""
    start_us: Count
    end_us: Count
    busy_us: Count = 0
    """The duration of the activity itself. A merged span also covers the pauses in between."""
    count: Count = 0
    size: Count = 0
    cpu_us: Count = 0
    wait_us: Count = 0
    """The longest time for which one of the tasks had waited on this machine before it started.
    In an UPLOAD, it is the longest time for which one batch of results was under way.
    """
    failed: Count = 0
    function: Index = -1
    """An index into `Lane.functions`. A merged span names the function that took longest."""
    stage: Index = -1
    first: Index = -1
    """The number of the span's first task in `stage`."""


class Function(msgspec.Struct, array_like=True, gc=False):
    """The sums over all tasks on one machine that called a function of this name."""

    name: str
    tasks: Count = 0
    busy_us: Count = 0
    cpu_us: Count = 0


class Task(msgspec.Struct, array_like=True, gc=False):
    """One run of a task that was slow, has failed, or is running."""

    stage: Count
    index: Count
    function: str
    state: str
    start_us: Count
    elapsed_us: Count
    row: Index = -1
    cpu_us: Count = 0
    start_bytes: Count = 0
    """The worker's memory at the last measurement before the task."""
    peak_bytes: Count = 0
    arguments: str = ""
    error: str = ""
    peer: bytes = b""
    """The machine that ran the task, in the leader's records of FAILED and RETRIED tasks."""


class Lane(codec.Struct, frozen=True):
    """All that one machine has recorded for a job, up to the time `until_us`."""

    name: str
    until_us: Count
    spans: list[Span]
    tasks: list[Task]
    functions: list[Function]
    peers: list[bytes]
    """The peers that spans refer to. The first is empty, and stands for several or unknown ones."""


LaneKey: TypeAlias = tuple[Bytes20, Count]
"""The machine that writes a lane, and a number that tells the lanes of that machine apart."""


class PackedLane(codec.Struct, frozen=True):
    """A version of a lane, in the form in which it is sent and stored."""

    key: LaneKey
    version: Count
    began_s: Time
    """The lane's beginning, on the clock of the machine that holds this value."""
    data: Annotated[bytes, msgspec.Meta(max_length=PACKED_BYTES_MAX)]


def pack(lane: Lane) -> bytes:
    """Encode and compress a lane."""
    return zlib.compress(codec.encode(lane), 1)


def unpack(data: bytes) -> Lane:
    """Return the lane that `pack` has packed. Raises CodecError if the data is invalid."""
    try:
        return codec.decode(zlib.decompressobj().decompress(data, UNPACKED_BYTES_MAX), Lane)
    except zlib.error as error:
        raise CodecError(f"a machine's trace can't be decompressed: {error}") from None


class StoredTrace(codec.Struct, frozen=True):
    """The content of a trace's file."""

    lanes: list[PackedLane]
    is_final: bool


class Trace:
    """The lanes of a job that one machine has collected."""

    def __init__(self, stored: StoredTrace | None = None) -> None:
        self.lanes = {lane.key: lane for lane in stored.lanes} if stored else {}
        self.is_final = stored is not None and stored.is_final
        """True once the lanes have been collected after the job's end."""

    def take(self, lane: PackedLane) -> None:
        """Keep a lane, unless this version or a newer one is known, or it does not fit."""
        old = self.lanes.get(lane.key)
        if (old is not None and old.version >= lane.version) or len(lane.data) > PACKED_BYTES_MAX:
            return
        others = [each for each in self.lanes.values() if each is not old]
        size = sum(len(each.data) for each in others) + len(lane.data)
        if len(others) < LANES_MAX and size <= TRACE_BYTES_MAX:
            self.lanes[lane.key] = lane

    def newer_than(self, known: dict[LaneKey, int]) -> list[PackedLane]:
        """Return the lanes that are missing from `known`, or have a lower version there."""
        return [lane for key, lane in self.lanes.items() if lane.version > known.get(key, -1)]
