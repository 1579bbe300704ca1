"""The local channel: frames between a peer and one child process (a driver or a worker), over a
Unix stream.

A frame (see `frames.py`) has the msgpack of one message below as its header. Its body is opaque
bytes: pickles that only children open, the peer never looks into them. Rules this file keeps:

- no I/O and no third-party import but msgspec: user processes import it;
- field order is the wire format: fields are only ever added at the end, with a default.

Indexes are task numbers in their stage, ranges are half open `[lo, hi)`, durations say their unit
in their name.
"""

from __future__ import annotations

import struct
from functools import reduce
from operator import or_

import msgspec

from grid import msgpack
from grid.ipc.frames import Buffer as Buffer

INLINE_BYTES_MAX = 1 << 20
"""A body above this is written to the spool folder and named by `path` instead."""
NAMES_SUFFIX = ".names"
"""After a blob's hex name: the folder in the spool where children link it under its files'
names.
"""

PROGRESS = struct.Struct("<qqqq")
"""A worker's progress cell in shared memory: the running task or -1, its start (monotonic ns), its
bundle's number, the last task that ended."""


CALLS = 2
"""A stage's `kind`: calls that are submitted one by one."""

SAVES = "saves"
"""In the reply to `Resume`: the job has a log, so its checkpoints are saved."""

# The kinds of `Failed`: what became of a task that has no result.
DIED = "died"
"""Its worker process died. The task may not be to blame: it runs again, whatever the retries."""
TIMEOUT = "timeout"
MEMORY = "memory"

Read = tuple[int, str, int, bool, tuple[str, ...]]
"""A task, a blob's hex name, how many of its bytes the task reads, whether those are all, and hex
ids of peers that have it."""
RESERVED_BYTES = 1 << 44
"""Added to the kernel's limit on memory, which counts address space: allocators and threads reserve
several times what they use, and Rust aborts when it is refused. The peer still holds the worker to
what it really uses.
"""


class Message(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Base of all messages on the local channel."""


class ToChild(Message, frozen=True):
    """What a peer says to its children."""


class FromChild(Message, frozen=True):
    """What a child says to its peer."""


class Options(Message, frozen=True):
    """Options of one stage. None means: the job's default."""

    retries: int | None = None
    task_timeout_s: float | None = None
    cpus: int | None = None
    memory_bytes: int | None = None
    tags: tuple[str, ...] = ()
    pure: bool = True


class Walls(Message, frozen=True):
    """What a process knows of its sandbox, to explain errors."""

    facades: tuple[str, ...]  # folders that hold only the way to what is shown
    private: tuple[str, ...]  # the job's own, in place of the machine's: /tmp, the home
    network: bool
    mounted: tuple[str, ...] = ()  # what lies in private folders, but is no part of them
    id: str = ""  # which no other sandbox has


# ---- peer → child --------------------------------------------------------------------------------


class Setup(ToChild, tag=1, frozen=True):
    """First frame to every child: what it is and which job it serves."""

    role: str  # "driver" or "worker"
    job: str  # hex
    job_name: str
    peer: str  # hex
    seed: int
    script: str  # absolute path of the script in the job's code folder ("" for a connected driver)
    argv: tuple[str, ...]
    workdir: str
    spool: str  # folder on the blob store's disk for bodies that are too large for a frame
    inputs: str = ""  # folder that holds (or will hold) the job's input files
    options: Options = Options()
    env: dict[str, str] = {}
    epoch: int = 1
    name: str = ""  # the peer's name
    replay: str = ""  # file: how an earlier run cut its maps (grid.ipc.segment_hints)
    code: str = ""  # this process's own copy of the job's files; "": it works in the user's folders
    # what is copied to `code`; for a connected driver: its folder's name in there
    picture: str = ""
    shared_bytes: int = 0  # memory that a driver may share with the workers for large pages
    left: tuple[str, ...] = ()  # folders that were not sent, relative to `workdir`
    inherited: bytes = b""  # under `python job.py`: settings of the script's process
    # the peer keeps prints; else it only shows those of long tasks while they run
    logged: bool = True
    # file: names of what lies beside the script at home and was not sent (JSON), relative to `code`
    unsent: str = ""
    away: bool = False  # this is another machine than the submitter's
    origin: str = ""  # hex: the peer that the job was submitted to
    home: str = ""  # of this peer; "": it is an embedded one
    walls: Walls | None = None  # None: this process is in no sandbox
    lent: str = ""  # the read-only folder with the job's blobs; "": they are read in the store
    verify: bool = False  # results will be compared task by task
    sealed: tuple[str, ...] = ()  # the variables of `env` whose values are kept out of pickles


class Function(ToChild, tag=2, frozen=True):
    """To a worker, once, before the first Run that names it. body: the pickled function `fn`."""

    fn: int


class Forget(ToChild, tag=16, frozen=True):
    """To a worker: no Run names the function `fn` any more."""

    fn: int


class LimitMemory(ToChild, tag=18, frozen=True):
    """Have the kernel refuse the worker's next tasks more than `size` bytes; 0 means no limit."""

    size: int


class Run(ToChild, tag=3, frozen=True):
    """Run tasks [lo, hi) of a stage; body (or the file at path): one segment whose first item is
    task `first`.

    A worker answers with Done and Failed frames that together cover [lo, hi), except for what it
    returns, exactly once; the last of them is `final`.
    """

    bundle: int
    stage: int
    fn: int
    first: int
    lo: int
    hi: int
    attempt: int = 0
    path: str = ""
    timed: bool = False  # a task's time is limited: the progress cell must say when each began
    shared: bool = False  # path is shared memory: answer Unmapped, too
    # this field and the next are unused, and keep the later ones in their places
    reserved: int = -1
    reserved_too: int = 0
    threads: int = 0  # that numerical libraries may start for a task; 0: any number
    probe: bool = False  # results have differed: report what the tasks read that varies
    checks_late: bool = False  # tasks may get a stored object unchecked: see `grid.api.ref_cache`


class Result(ToChild, tag=4, frozen=True):
    """To a driver or waiting worker: tasks [lo, hi) are done; body (or file): one result segment (a
    list of values).

    The receiver owns the file at `path` for as long as the child lives (hard link or copy),
    read-only. Ordered stages get their results in index order, others as they come.
    """

    stage: int
    lo: int
    hi: int
    path: str = ""
    skip: int = 0  # values of the segment before that of task lo; others may follow that of hi - 1


class Failure(ToChild, tag=5, frozen=True):
    """To a driver or waiting worker: a task failed for good. body: pickled exception, or empty."""

    stage: int
    index: int
    kind: str  # raised | died | timeout | memory | unpicklable | failed
    type_name: str
    message: str
    traceback: str


class Cancelled(ToChild, tag=6, frozen=True):
    """To a driver or waiting worker: tasks of [lo, hi) that were not reported yet never will be."""

    stage: int
    lo: int
    hi: int


class Reply(ToChild, tag=7, frozen=True):
    """Answer to the request with this id. error: "" on success, else one line for the user."""

    id: int
    error: str = ""
    text: str = ""
    path: str = ""


class Throttle(ToChild, tag=9, frozen=True):
    """To a producer: hold back (True) or resume (False) further pages of this stage."""

    stage: int
    hold: bool


class Revoke(ToChild, tag=10, frozen=True):
    """To a worker: return this bundle (answer: Returned) unless it was begun."""

    bundle: int


class Compare(ToChild, tag=11, frozen=True):
    """To a replayed driver: which of the items [first, first + count) are the same although their
    bytes differ?

    body: the recorded segment (its first `old_bytes` bytes), then the one that the driver has just
    sent; both hold `count` items. The answer, Same, comes when it is known; other frames don't wait
    for it.
    """

    id: int  # the asker's own number
    stage: int  # the driver's own number for it
    first: int
    count: int
    old_bytes: int


class Released(ToChild, tag=13, frozen=True):
    """To a driver: the peer needs this shared memory no longer. reusable: no process maps it."""

    path: str
    reusable: bool


class Broken(ToChild, tag=17, frozen=True):
    """To the driver of an embedded grid: no task can run. reason: one line for the user."""

    reason: str


class Printed(ToChild, tag=15, frozen=True):
    """To a connected driver: task `index` of a stage (the peer's number) wrote body, whole lines.

    `made_by`: the driver's number for that stage or, for a nested one, for the stage of the driver
    from which it descends.
    """

    stage: int
    index: int
    made_by: int


# ---- child → peer --------------------------------------------------------------------------------


class Ready(FromChild, tag=20, frozen=True):
    """First frame of every child."""

    pid: int
    python: str  # "3.11.7"


class Define(FromChild, tag=21, frozen=True):
    """body: a pickled function; `fn` is the child's own number for it, used by its stages."""

    fn: int
    name: str  # qualified name, for people
    same: bytes = b""  # 32 bytes that name it in every run of the script; b"": its hash does


class Stage(FromChild, tag=22, frozen=True):
    """A stage opens. Stage numbers are the child's own, from 0; the peer maps those of nested
    calls.

    For a nested stage `parent_stage` and `parent_index` are the running task's, as given in its
    Run; the driver's stages have parent_stage = -1. `kind` is that of all its segments (see
    `serialize`): 0 one argument per item, 1 a tuple of arguments, 2 submitted calls.
    """

    stage: int
    fn: int
    name: str
    ordered: bool
    options: Options = Options()
    parent_stage: int = -1
    parent_index: int = -1
    kind: int = 0


class Page(FromChild, tag=23, frozen=True):
    """Consecutive tasks of a stage, from index `first`; body (or file): the segments' bytes one
    after the other.

    counts[i] tasks and lengths[i] bytes make segment i; refs[i] names (hex BLAKE3) the blobs its
    tasks will read, so that they can be fetched before it runs. `final` closes the stage: no page
    follows this one, which may be empty.
    """

    stage: int
    first: int
    counts: tuple[int, ...]
    lengths: tuple[int, ...]
    refs: tuple[tuple[str, ...], ...] = ()
    path: str = ""
    final: bool = False
    shared: bool = False  # path is shared memory, which the driver keeps until it is Released
    reads: tuple[Read, ...] = ()  # so that tasks can run where their data is


class Cancel(FromChild, tag=25, frozen=True):
    """Tasks [lo, hi) are no longer wanted; hi = -1: nor any after them. `reason` is for people."""

    stage: int
    lo: int = 0
    hi: int = -1
    reason: str = ""


class Consumed(FromChild, tag=26, frozen=True):
    """The reader took this many bytes of results, so the peer may send as many more."""

    stage: int
    size: int


class Done(FromChild, tag=27, frozen=True):
    """Worker: tasks [lo, hi) of a bundle are done. body (or file): one result segment."""

    bundle: int
    lo: int
    hi: int
    elapsed_us: int
    final: bool
    path: str = ""


class Failed(FromChild, tag=28, frozen=True):
    """Worker: task `index` of a bundle failed. body: pickled exception, or empty."""

    bundle: int
    index: int
    kind: str
    type_name: str
    message: str
    traceback: str
    elapsed_us: int
    final: bool


class Print(FromChild, tag=29, frozen=True):
    """Worker: the task wrote body to its stdout (1) or stderr (2)."""

    stage: int
    index: int
    fd: int


class Waiting(FromChild, tag=30, frozen=True):
    """Worker: the task waits for calls of its own (True) or goes on: its slot is free meanwhile."""

    blocked: bool


class Put(FromChild, tag=31, frozen=True):
    """Store body (or adopt the file at path) as a blob; Reply.text is its hex BLAKE3."""

    id: int
    path: str = ""


class Fetch(FromChild, tag=32, frozen=True):
    """Make this blob readable here; Reply.path is a read-only file that stays for the job.

    With `into`, only `length` bytes from `offset` on are wanted. Unless the whole blob is at hand,
    they are written to that new file in the spool folder, which Reply.path then names and the child
    owns.
    """

    id: int
    ref: str
    size: int
    holders: tuple[str, ...] = ()  # hex ids of peers to ask first
    offset: int = 0
    length: int = 0
    into: str = ""
    name: str = ""  # the blob is lent already (`Setup.lent`), and wanted under this name, too


class Discard(FromChild, tag=47, frozen=True):
    """Driver: nothing will read these blobs (hex), each of which undoes one Put. No answer."""

    blobs: tuple[str, ...]


class OpenInput(FromChild, tag=33, frozen=True):
    """Make an input file readable here, by its name in the manifest; Reply.path is its path."""

    id: int
    name: str


class ListInputs(FromChild, tag=34, frozen=True):
    """Reply.path names a file with the job's input manifest: a JSON list of [name, size]."""

    id: int


class Files(FromChild, tag=60, frozen=True):
    """The body is a request about grid:// (`file_requests.py`); Reply.text is the answer."""

    id: int


class CountSlots(FromChild, tag=39, frozen=True):
    """Reply.text says how many slots the peers have that answer."""

    id: int


class Need(FromChild, tag=61, frozen=True):
    """The job needs this feature from now on. The Reply comes when it may be used."""

    id: int
    feature: str


class Resume(FromChild, tag=45, frozen=True):
    """Driver: a loop begins. Reply.path names a file with its last checkpoint's body, if any."""

    id: int


class Checkpoint(FromChild, tag=46, frozen=True):
    """Driver: body replaces all since the last Resume. Functions are defined anew after it."""

    id: int
    blobs: tuple[bytes, ...] = ()  # that body names
    used: tuple[bytes, ...] = ()  # others that this process may yet use


class Returned(FromChild, tag=35, frozen=True):
    """Worker: the tasks from `lo` on (-1: all) of a bundle go back, none of which was begun: it was
    revoked, or takes too long.

    `elapsed_us`: time spent so far on the tasks before them that are not reported yet. If there are
    none, this ends the bundle.
    """

    bundle: int
    lo: int = -1
    elapsed_us: int = 0


class Same(FromChild, tag=36, frozen=True):
    """Driver: the answer to a Compare: the ranges [lo, hi) of items that are the same."""

    id: int
    ranges: tuple[tuple[int, int], ...] = ()


class Unmapped(FromChild, tag=37, frozen=True):
    """Worker: a `shared` bundle is over. clean: this process maps its arguments no longer."""

    bundle: int
    clean: bool


class Tainted(FromChild, tag=49, frozen=True):
    """The worker ends, because one task may have seen another's change to a stored object.

    The tasks that it has not reported must run again, without `Run.checks_late`.
    """


class Unlink(FromChild, tag=48, frozen=True):
    """Remove the file of a Result: in the sandbox its folder is read-only. No answer."""

    path: str


to_child_decoder: msgpack.Decoder[ToChild] = msgpack.Decoder(reduce(or_, ToChild.__subclasses__()))
from_child_decoder: msgpack.Decoder[FromChild] = msgpack.Decoder(
    reduce(or_, FromChild.__subclasses__())
)
