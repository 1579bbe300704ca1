"""Defines the messages between a peer and its child processes.

A child is either the *driver*, which runs a job's script, or a *worker*, which runs tasks. Each
child talks to the peer over its own Unix socket. Tasks are numbered from 0 within their stage, and
a range [lo, hi) includes lo but not hi. A blob's hash is written in hex. The messages use these
terms:

- A *segment* holds the pickled arguments, or the pickled results, of consecutive tasks.
- A *bundle* is the range of tasks that a worker receives in one `Run` message.
- The *spool* is a folder through which the peer and its children exchange large data.
- An *actor* is an object that lives in one long task, and whose methods other processes call. A
  caller numbers its calls to actors from 0, and that number is a call's *position*.
- In a *replay*, a new leader runs the script again, and answers its calls from the job's log.

For example, a `grid.map` causes these messages, after each child's `Ready` and `Setup`:

    driver → peer   Define (the function), Stage (opens the map), Page (arguments, once or more)
    peer → worker   Function, Run (one bundle)
    worker → peer   Done (results), or Failed
    peer → driver   Result, or Failure if the task will not be retried

All other messages serve single features, and can be read on their own.

A task may itself call `grid.map`, which creates a *nested* stage. Its worker then sends and
receives the same messages about that stage as the driver would.

Each message is sent as the header of a frame (see `frames.py`). The frame's *body* holds raw bytes,
usually pickles, which the peer never unpickles. A child's message with a field `id` is a request,
which the peer answers with a `Reply` that has the same id.

A running peer may start children of a newer release. Messages are encoded as arrays, so fields may
only be added at the end, with a default. Users' processes import this module, so it must not import
any third-party package except msgspec.
"""

from __future__ import annotations

import enum
import struct
from functools import reduce
from operator import or_
from typing import Any

import msgspec

from grid import msgpack
from grid.ipc.attempts import Cause, cause_in
from grid.ipc.frames import Buffer as Buffer

INLINE_BYTES_MAX = 1 << 20
"""The largest body that is sent through the socket. A larger one is written to a file in the spool,
and the message's `path` names that file.
"""
NAMES_SUFFIX = ".names"
"""A blob's hash plus this suffix is the name of a folder with links to the blob. The links let a
task open the blob under its original file names.
"""

PROGRESS = struct.Struct("<qqqq")
"""A worker reports its progress to the peer through shared memory with this layout:

1. The running task, or -1.
2. That task's start time in monotonic nanoseconds.
3. The number of that task's bundle.
4. The last task that ended.
"""
RECALL = struct.Struct("<qq")
"""The peer *recalls* (takes back) a worker's unstarted tasks by writing two bundle numbers into
the same shared memory, after `PROGRESS`:

1. The first bundle that is recalled. It keeps its first task, so that the worker makes progress.
2. The last bundle that is recalled.

`grid.worker.recall` has the protocol.
"""


CALLS = 2
"""The value of `Stage.kind` for a stage whose calls are submitted one by one."""

ACTOR_CALLS = -2
"""A pseudo stage number, which stands for all of a process's calls to actors."""
ACTOR_PREFIX = "actor "
"""The name of a stage whose one task is an actor starts with this."""
CHECK_STAGE = "(check of libraries)"
"""The name of a stage in which `--as-is` compares a library's variables with a worker's. It is no
work of the user's, so descriptions and traces leave it out.
"""
ACTOR_FRAME_BYTES = 32 << 10
ACTOR_ITEM_BYTES = 48
"""A message with calls or answers is sent once it has `ACTOR_FRAME_BYTES`. Each call, answer and
blob in it counts as `ACTOR_ITEM_BYTES`, besides its data.
"""
STORED_PARCEL = b"stored"
"""The data of a `Parcel` whose value is in its first blob."""
Caller = tuple[int, int, int]
"""Identifies the caller of an actor as (stage, task, call). The first two are as in `Run`, or -1
for the driver. If the task is itself an actor, `call` is the number of the call that it is running.
"""

SAVES = "saves"
"""The peer answers `Resume` with this `Reply.text` if it can save the job's checkpoints. It can do
so only if the job has a log (a stored record of its calls and results). A checkpoint is a saved
state from which the script can resume.
"""

# These are the values of `Failed.kind` for a task that was ended before it could return or raise.
DIED = "died"
"""The task's worker process died. The task may not be the cause, so it runs again even if the user
has asked for no retries.
"""
UNSENT = "unsent"
"""The task has read a file that was not sent, which fails the job even if the error is caught."""
TIMEOUT = "timeout"
MEMORY = "memory"

Read = tuple[int, str, int, bool, tuple[str, ...]]
"""Describes one task's read from a blob. The fields are:

1. The task's number.
2. The blob's hash.
3. The number of bytes that the task will read.
4. True if the task reads the whole blob.
5. The hex ids of the peers that store the blob.
"""
UNREAD_STDIN = "/dev/null"
"""This `Setup.stdin_path` says that the user's stdin may have had input, which was not sent."""
AS_IS = "GRID_AS_IS"
"""This variable is in `Setup.env` if the job was submitted with `--as-is`."""
FEWER_TASKS_FD, STOPPED_TASKS_FD, WAITING_TASKS_FD = 3, 4, 5
"""These values of `Print.fd` are not file descriptors. They mark a machine's notices that it runs
fewer tasks for lack of memory, has stopped tasks for that reason, or has too many waiting tasks.

A leader with a log adds each notice to the script's stderr once. Any other leader shows it like a
task's stderr.
"""
LONG_RUN_S = 600.0
"""A program that loses this much work is told of `--resumable`."""
WROTE_FILES_FD = 6
"""A `Print` with this value and no text says that a long command has written files."""
UNUSED_GPU_FD, RETURNED_GPU_FD = 7, 8
"""These values mark the notices that a task hasn't used its GPU, and that a machine has taken a GPU
back.
"""
LOCAL_POOL_FD = 9
"""With this value, a script tells its leader why a process pool stays local under `--as-is`."""
MACHINE_NOTICES = FEWER_TASKS_FD, STOPPED_TASKS_FD, WAITING_TASKS_FD, RETURNED_GPU_FD
"""The notices that are shown once for each machine."""
UNUSED_GPU_KEY = "unused GPU"
"""The key in a job's log that limits the warnings about unused GPUs to one."""
RESERVED_BYTES = 1 << 44
"""The amount that is added to a task's memory limit when the kernel enforces the limit.

The kernel counts address space, and allocators and threads reserve several times as much address
space as they use. Without this margin their reservations would fail, which aborts Rust code. The
peer separately limits the memory that the worker really uses.
"""


class Message(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The base class of all messages between a peer and its children."""


class ToChild(Message, frozen=True):
    """The base class of the messages that a peer sends to a child."""


class FromChild(Message, frozen=True):
    """The base class of the messages that a child sends to its peer."""


OwnFile = tuple[str, int, bool]
"""Describes a file that the script has written, as (name, checksum, is_always_used). The flag makes
results depend on the file even if no worker has seen a task open it (see `file_use.py`).
"""


class Options(Message, frozen=True):
    """The options of one stage. A value of None selects the job's default."""

    retries: int | None = None
    task_timeout_s: float | None = None
    cpus: int | None = None
    memory_bytes: int | None = None
    tags: tuple[str, ...] = ()
    """The labels, such as "gpu", that a machine must have to run the tasks."""
    pure: bool = True
    """True if the tasks have no side effects, so that running extra copies of them is harmless."""
    gpus: float | None = None
    limit: tuple[int, int] | None = None
    """For the calls of an executor with `max_workers`: (the executor's number, `max_workers`)."""
    pool: tuple[int, ...] = ()
    """The key of the executor that makes the calls. Only the caller's own process uses it."""
    per_machine: tuple[int, int] | None = None
    """For a process pool under `--as-is`: (its number, the most calls that one machine runs)."""

    def __reduce__(self) -> tuple[Any, ...]:
        # A task's function may refer to the result of `grid.options`, whose pickle is then part of
        # the function's identity. To keep that the same in all releases, `gpus` is left out unless
        # it is used. Only an executor's private options have the last three fields.
        fields = msgspec.structs.astuple(self)[:-3]
        return Options, fields if self.gpus is not None else fields[:-1]


class SandboxInfo(Message, frozen=True):
    """A description of the sandbox in which a child runs.

    The description enforces nothing. The child uses it to explain errors and to track files.
    """

    facades: tuple[str, ...]
    """Read-only folders that exist in the sandbox only as the parents of mounted paths."""
    private: tuple[str, ...]
    """Folders, such as /tmp and the user's home, that the sandbox replaces with the job's own."""
    network: bool
    """True if the sandbox allows network access."""
    mounted: tuple[str, ...] = ()
    """Paths that are mounted inside the private folders, and so are not private themselves."""
    id: str = ""
    """A random id that distinguishes this sandbox from all others."""
    warnings: tuple[str, ...] = ()
    """The reasons why files of a share may look missing here, which the job's user must hear."""


class Parcel(Message, frozen=True, omit_defaults=True):
    """A pickled argument list, answer or snapshot of an actor. See `grid.api.actors.parcels`."""

    data: bytes
    blobs: tuple[tuple[bytes, int], ...] = ()
    """The hash and the size of each blob that the value needs."""
    error: tuple[str, ...] = ()
    """If the outcome is an exception, this holds its `kind`, `type_name`, `message` and
    `traceback`, as in `Failure`.
    """
    printed: bytes = b""
    """In an answer, the method's text on stdout, or `STORED_PARCEL` if the last blob has it."""


ANSWERED_AHEAD = Parcel(b"")
"""Replaces the arguments of a call that the script has answered from an `ActorAhead`."""


# ---- peer → child ----


class JobKind(enum.StrEnum):
    """The way in which a job was submitted. `grid.protocol.job.kind_of` reads it from a spec."""

    SCRIPT = "script"
    """A Python script or module of `grid submit`."""
    SESSION = "session"
    """A process that has called `grid.connect()`. It has no script, and sends no data files."""
    COMMANDS = "commands"
    """Programs or shell scripts, which a generated script runs."""
    QUERY = "query"
    """A query of `grid sql`, which a generated script runs."""


PROGRAM = "program"
"""The role of a Python program that runs as a command (see `grid.worker.child.program`)."""


class Setup(ToChild, tag=1, frozen=True):
    """The first message to every child, which gives the child its role and describes its job."""

    role: str
    """Either "driver" or "worker". In the copy that a worker gives a program, it is `PROGRAM`."""
    job: str
    """The job's id in hex."""
    job_name: str
    peer: str
    """The id of this machine's peer in hex."""
    seed: int
    script: str
    """The script's absolute path. It may be empty for a job of `grid.connect()`. The driver of such
    a job is the user's own process, such as a notebook.
    """
    argv: tuple[str, ...]
    workdir: str
    """The folder in which the script starts."""
    spool: str
    """The folder for bodies that are too large for the socket. It is on the blobs' disk."""
    inputs: str = ""
    """The folder that holds, or will hold, the job's input files."""
    options: Options = Options()
    """Unused. It remains so that the later fields keep their positions."""
    env: dict[str, str] = {}
    """The environment variables that the child must set."""
    epoch: int = 1
    """The number of the job's current term of leadership. It rises when a peer takes over."""
    name: str = ""
    """The name of this machine's peer."""
    replay: str = ""
    """The path of a file, or "" on the script's first run. The file records how an earlier run
    divided its tasks into segments (see `segment_hints.py`).
    """
    code: str = ""
    """The folder for this child's own copy of the job's files, or "" if the child works directly in
    the user's folders.
    """
    base_snapshot: str = ""
    """The folder with the job's files as they were submitted. The child copies this folder to
    `code`. For the driver of `grid.connect()`, it is instead the path of the working folder within
    the job's files.
    """
    shared_bytes: int = 0
    """The amount of shared memory that a driver may use to pass large arguments to workers."""
    inherited: bytes = b""
    """The script's process-wide settings, such as its warning filters, encoded for workers to
    apply. This is used only if the user ran the script directly, with `python job.py`.
    """
    logged: bool = True
    """True if the peer stores the text that tasks print. If it is false, the peer stores nothing.
    It then displays only what long-running tasks print while they are still running.
    """
    unsent: str = ""
    """The path of the listing of the user's unsent files (`grid.ipc.project_listing`), or ""."""
    is_remote: bool = False
    """True if this is not the machine from which the job was submitted."""
    origin: str = ""
    """The hex id of the peer to which the job was submitted."""
    home: str = ""
    """The folder in which this machine's peer keeps its state. The value is "" for the temporary
    peer that a script starts when it is run directly, with `python job.py`.
    """
    sandbox: SandboxInfo | None = None
    """The description of the child's sandbox, or None if the child is not in a sandbox."""
    loans_folder: str = ""
    """A read-only folder for a sandboxed child. The peer fills it with links to the blobs that the
    child needs. The value is "" if the child reads the peer's blob store directly.
    """
    verify: bool = False
    """True if results will be compared between machines, task by task (`--verify`)."""
    sealed: tuple[str, ...] = ()
    """The names of the secret variables in `env`. Their values must be kept out of pickles."""
    pinned: dict[str, str] = {}
    """The environment variables that assign GPUs. They override `env` and a task's caller."""
    models: str = ""
    """The folder with the job's Hugging Face cache, or "" if no model travels with the job."""
    traces: bool = False
    """True if workers describe single tasks with `Slow`."""
    logs_keys: bool = False
    """True if the peer writes `Stage.key` to the job's log, so that later jobs can reuse it."""
    reuse: str = ""
    """With `--reuse`, the path of the earlier job's index (`grid.ipc.reuse.book`), or else ""."""
    fills_placeholders: bool = False
    """True if the peer can fetch files on demand (see `grid.platform.stubs`)."""
    defers_inputs: bool = False
    """True if the job's input files begin as stubs: sparse files that are filled when opened."""
    limits_calls: bool = False
    """True if the peer enforces `Options.limit` for this job's driver."""
    placeholders: str = ""
    """The folder of the job's table of stubs, or "" if the child may create none."""
    script_copy_bytes: int = 1 << 30
    """The size of the copies of input files for which this machine has room in the script."""
    worker_copy_bytes: int = 1 << 30
    """The same size for each worker."""
    notes_reads: bool = True
    """True if results say which files their tasks have read (see `grid.api.folders.merging`)."""
    in_place: bool = False
    """True if `workdir` is the user's own folder, which the job's machines share. `code` then has
    none of the user's files.
    """
    kind: JobKind | None = None
    """The job's kind, or None for a script that was run directly."""
    keeps_records: bool = False
    """True if finished commands are recorded in the job's folder (`grid.api.commands.records`)."""
    stdin_path: str = ""
    """The file in the working folder that the script, or each command, reads as its stdin."""
    slots: int = 1
    """The number of this machine's slots, and at least 1. A slot normally runs one task."""
    watchers_max: int = 64
    """The number of the job's workers here that may have an inotify instance."""
    foreign_ports: set[tuple[int, int]] | None = None
    """The socket types and ports of the servers that ran on this machine before the job. They are
    given only if the child must warn when it uses the network (see `network_use.py`).
    """
    is_resumable: bool = False
    """True if the job's commands continue from their files (see `grid.api.commands.resumable`)."""
    counts_work: bool = False
    """True if the peer answers `CountWork`, and the job may run short calls outside of tasks."""
    grace_s: float = 30.0
    """The job's time between SIGTERM and SIGKILL, which `grid submit --grace` may lengthen."""
    is_shell: bool = False
    """True in a shell job, whose command runs under `grid.worker.child.shell`."""
    draws: bytes | None = None
    """The body of the job's latest `SaveDraws`, or None if the peer doesn't answer that request."""
    shell_task: tuple[int, int] = (-1, -1)
    """The stage and the index of a shell job's own task. This field and the next two are set only
    for a process that connects from inside that shell. Its `slots` are the shell's cores.
    """
    tags: tuple[str, ...] = ()
    """The tags of the machine on which the shell runs."""
    has_gpus: bool = False
    """True if the shell may use a GPU."""
    scratch: str = ""
    """The parent of the folders for `grid.scratch`, if the spool has other users too."""
    tmpdir: str = ""
    """The folder for temporary files that was made for this job alone, or "" if there is none."""
    machine_tmpdir: str = ""
    """The machine's folder for temporary files, if `tmpdir` lies in it."""
    is_strict: bool = False
    """True if the open of a placeholder must fail (see `grid.worker.child.placeholders`)."""
    has_placeholders: bool = False
    """True if the unsent files exist in `code`. The child sets this once they are watched."""


class Function(ToChild, tag=2, frozen=True):
    """Sends function number `fn` to a worker. The body is the pickled function.

    This message precedes the first `Run` that uses the function.
    """

    fn: int


class Forget(ToChild, tag=16, frozen=True):
    """Notifies a worker that no further `Run` will use the function numbered `fn`."""

    fn: int


class ImportEarly(ToChild, tag=21, frozen=True):
    """Orders a new worker to import the script's packages (see `child/early_imports.py`)."""

    threads: int
    """The number of threads that numerical libraries may start, as in `Run`."""


class DumpStack(ToChild, tag=19, frozen=True):
    """Orders a process to write where its threads are (see `grid.worker.child.stacks`)."""


class Stop(ToChild, tag=20, frozen=True):
    """Orders a worker to send its command SIGTERM, or tells a batch job's script of such an order.

    With `keeps_output`, the job is being ended, and the worker reports what the command has left.
    Otherwise the command will run again, and the worker exits.
    """

    keeps_output: bool
    grace_s: float = 30.0
    """The time after which the worker kills a command that has not ended."""


class LimitMemory(ToChild, tag=18, frozen=True):
    """Orders a worker to set a kernel limit on the memory of its next tasks.

    `size` is the limit in bytes, or 0 for no limit.
    """

    size: int


class Run(ToChild, tag=3, frozen=True):
    """Orders a worker to run the tasks [lo, hi) of a stage with the function numbered `fn`.

    The body is one segment of arguments. The worker reports each task exactly once, in `Done`,
    `Failed` or `Returned`. The last `Done` or `Failed` of the bundle has `final` set.
    """

    bundle: int
    """The number by which the worker's answers refer to this message."""
    stage: int
    fn: int
    first: int
    """The number of the segment's first task."""
    lo: int
    hi: int
    attempt: int = 0
    """The number of earlier runs of these tasks. For shell commands, only failed runs count."""
    path: str = ""
    """The file that holds the segment, if it is not in the body."""
    timed: bool = False
    """True if the tasks have a timeout. The worker then records each start (see `PROGRESS`)."""
    shared: bool = False
    """True if `path` is shared memory. The worker must then also answer with `Unmapped`."""
    reserved: int = -1
    """Unused, like the next field. Both remain so that the later fields keep their positions."""
    reserved_too: int = 0
    threads: int = 0
    """The number of threads that numerical libraries may start for a task, or 0 for no limit."""
    probe: bool = False
    """True if the tasks' results have differed between machines. The worker must then report
    whether the tasks read anything that varies, such as the clock.
    """
    checks_late: bool = False
    """True if tasks may share one copy of an object from `grid.put`. The copy is checked for
    changes only after the tasks have run. See `grid.api.ref_cache`.
    """
    stores_results: bool = False
    """True if the large results of submitted calls stay on this machine. See
    `grid.api.stages.stored_results`.
    """
    seed: int = 0
    """If not 0, the tasks' seeds are derived from this number instead of from `stage`."""
    expected_us: int = 0
    """The estimated run time of the bundle, for which the worker may hold its results back."""
    slow_us: int = 0
    """A task that succeeds in less than this time need not be reported with `Slow`."""


class Result(ToChild, tag=4, frozen=True):
    """Delivers the results of the tasks [lo, hi) to the child that created their stage.

    The body is one segment of results. An ordered stage gets its results in the order of the tasks,
    and any other stage gets them as they finish.
    """

    stage: int
    lo: int
    hi: int
    path: str = ""
    """The file that holds the segment, if it is not in the body. It is read-only, and belongs to
    the child for as long as the child lives.
    """
    skip: int = 0
    """The number of values in the segment that precede the result of task `lo`. The segment may
    also have extra values at its end.
    """


class Failure(ToChild, tag=5, frozen=True):
    """Reports that a task has failed and will not be retried. It goes to the stage's creator.

    The body is the pickled exception, or empty.
    """

    stage: int
    index: int
    kind: str
    """One of "raised", "died", "timeout", "memory", "unsent", "unpicklable" and "failed"."""
    type_name: str
    message: str
    traceback: str
    cause: Cause | None = None
    """A stored failure lacks this, and gets it from its message."""

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "cause", self.cause or cause_in(self.message))


class Cancelled(ToChild, tag=6, frozen=True):
    """Reports that the unreported tasks in [lo, hi) were cancelled.

    It goes to the child that created the stage.
    """

    stage: int
    lo: int
    hi: int


class Reply(ToChild, tag=7, frozen=True):
    """The peer's answer to the request with this `id`.

    `error` is empty on success, and otherwise is a one-line message for the user. Each request's
    docstring gives the meaning of `text` and `path`.
    """

    id: int
    error: str = ""
    text: str = ""
    path: str = ""
    warning: str = ""
    """A message for the user about an answer that may be incomplete."""
    cause: Cause = Cause.ERROR
    """The cause of the `error`, if there is one."""


class Throttle(ToChild, tag=9, frozen=True):
    """Orders a child to pause sending a stage's tasks if `hold` is true, or else to resume."""

    stage: int
    hold: bool


class Revoke(ToChild, tag=10, frozen=True):
    """Asks a worker to give back a bundle with `Returned`, unless the worker has started it."""

    bundle: int


class Compare(ToChild, tag=11, frozen=True):
    """Asks the driver which tasks have the same arguments as in an earlier run of the script.

    When another peer takes over a job, it runs the script again. Equal arguments may then be
    pickled to different bytes, and the peer cannot unpickle them to check. The body holds the
    recorded segment, of `old_bytes` bytes, followed by the segment that the driver has just sent.
    Both hold `count` tasks, starting at `first`. The driver answers with `Same`, and may send other
    messages before that.
    """

    id: int
    """The number that the peer has chosen for this question."""
    stage: int
    """The driver's own number for the stage."""
    first: int
    count: int
    old_bytes: int


class Released(ToChild, tag=13, frozen=True):
    """Notifies the driver that the peer is finished with the shared memory at `path`.

    `reusable` is true if no other process still maps the memory, so that the driver may overwrite
    it.
    """

    path: str
    reusable: bool


class Broken(ToChild, tag=17, frozen=True):
    """Notifies a script that no task can run. `reason` is for the user.

    This is sent only to a script that was started directly, with `python job.py`.
    """

    reason: str


class Printed(ToChild, tag=15, frozen=True):
    """Sends a task's printed text to the driver of `grid.connect()`. The body holds whole lines."""

    stage: int
    """The peer's number for the task's stage."""
    index: int
    """The task's number in that stage."""
    made_by: int
    """The driver's own number for the stage. For a nested stage, it is the number of the outermost
    enclosing stage, which the driver created.
    """


class ActorAnswers(ToChild, tag=90, frozen=True):
    """Delivers answers of actors to their caller, each with the position of its call."""

    answers: tuple[tuple[int, Parcel], ...]


class ActorAhead(ToChild, tag=89, frozen=True):
    """Gives a replayed script the digests and recorded answers of its calls from `first` on.

    A call's *digest* is a short hash of its actor, method and arguments, by which a repeated call
    is recognized. The script answers the calls itself as it makes them, in order, and reports them
    afterwards with `ANSWERED_AHEAD` in place of their arguments.
    """

    first: int
    calls: tuple[tuple[bytes, Parcel], ...]


class ActorStalled(ToChild, tag=91, frozen=True):
    """Asks a task that waits for an actor to give up its slot, which an actor may need."""


class ActorStart(ToChild, tag=92, frozen=True):
    """Answers `ActorServe` with the number of the first call, and the object's state before it.

    Without a `snapshot`, the object is made by its constructor.
    """

    first: int
    snapshot: Parcel | None
    credit: int = 0
    """The bytes of answers (`data` and `printed`) that the actor may send before it needs more
    credit.
    """


class ActorWork(ToChild, tag=93, frozen=True):
    """Sends an actor its next calls, each with its earlier answer if it has one.

    If `save` is true, the actor must then send an `ActorSnapshot`.
    """

    calls: tuple[tuple[Parcel, Parcel | None], ...]
    save: bool = False
    credit: int = 0
    """The bytes that are added to `ActorStart.credit`."""


# ---- child → peer ----


class Ready(FromChild, tag=20, frozen=True):
    """The first message from every child, which reports that the child has started."""

    pid: int
    python: str
    """The child's version of Python, such as "3.11.7"."""


class Define(FromChild, tag=21, frozen=True):
    """Sends the peer a pickled function as the body, before any `Stage` that uses it."""

    fn: int
    """The number that the child has chosen for the function."""
    name: str
    """The function's qualified name, which is shown to users."""
    same: bytes = b""
    """A 32-byte id of the function that is the same in every run of the script. It is empty if the
    hash of the pickle can serve as that id.
    """
    code: int = 0
    """A hash that is equal for functions which differ only in their values, or 0 if unknown. The
    peer expects the tasks of such functions to take about equally long.
    """


class Stage(FromChild, tag=22, frozen=True):
    """Opens a stage whose tasks call the function numbered `fn`. The tasks follow in `Page`s."""

    stage: int
    """The child's own number for the stage, counted from 0. The peer renumbers nested stages."""
    fn: int
    name: str
    ordered: bool
    """True if the results must be delivered in the order of the tasks."""
    options: Options = Options()
    parent_stage: int = -1
    """The stage of the task that opens this nested stage, as in `Run`, or -1 for the driver."""
    parent_index: int = -1
    """The number of the task that opens this nested stage, or -1 for the driver."""
    kind: int = 0
    """The form of each task's arguments: 0 for a single argument, 1 for a tuple of arguments, and 2
    for a submitted call. See `segment_format.py`.
    """
    place: tuple[int, int] | None = None
    """For a nested stage, the third item of its task's `Caller`, and the number of stages that this
    caller has opened before. These are the same in every attempt at the task.
    """
    key: bytes = b""
    """The digests by which a later job recognises the stage (see `grid.api.reuse.keys`). A
    `file_use.KeyTail` may follow them.
    """
    files: tuple[OwnFile, ...] = ()
    """In a replay, the files that the script has written so far."""


class Reusable(FromChild, tag=110, frozen=True):
    """With `--reuse`, says which calls of the next `Page` equal those of the earlier job.

    The body is a `book.Verdict`.
    """

    stage: int


class Page(FromChild, tag=23, frozen=True):
    """Sends the peer the arguments of consecutive tasks of a stage, starting with task `first`.

    The body holds several segments, one after the other. In a job with the trait "futures", a
    page may skip tasks, even if it is empty. That *reserves* them, and a later page brings their
    arguments, perhaps after the final one.
    """

    stage: int
    first: int
    counts: tuple[int, ...]
    """The number of tasks in each segment."""
    lengths: tuple[int, ...]
    """The size of each segment in bytes."""
    refs: tuple[tuple[str, ...], ...] = ()
    """The blobs that each segment's tasks will read, so that they can be downloaded in advance."""
    path: str = ""
    """The file that holds the segments, if they are not in the body."""
    final: bool = False
    """True for the stage's last page, which may be empty."""
    shared: bool = False
    """True if `path` is shared memory, which the driver must keep until it receives `Released`."""
    reads: tuple[Read, ...] = ()
    """The blobs that individual tasks will read, so that they can run where their data is."""


class Cancel(FromChild, tag=25, frozen=True):
    """Cancels the tasks [lo, hi) of a stage. If `hi` is -1, the range has no upper end.

    `reason` is shown to users.
    """

    stage: int
    lo: int = 0
    hi: int = -1
    reason: str = ""


class Consumed(FromChild, tag=26, frozen=True):
    """Reports that the child has read `size` bytes of a stage's results, so more may be sent."""

    stage: int
    size: int


class Done(FromChild, tag=27, frozen=True):
    """A worker's report that the tasks [lo, hi) of a bundle have succeeded.

    The body, or the file at `path`, is one segment of results. `final` marks the bundle's last
    report.
    """

    bundle: int
    lo: int
    hi: int
    elapsed_us: int
    final: bool
    path: str = ""
    cpu_us: int = 0
    """The CPU time of the worker and of its ended subprocesses since the last report."""
    peak_bytes: int = 0
    """The worker's highest memory use so far, if that has risen since the last report."""


class Failed(FromChild, tag=28, frozen=True):
    """A worker's report that the task numbered `index` has failed.

    The body is the pickled exception, or empty. `kind` is as in `Failure`, and `final` marks the
    bundle's last report.
    """

    bundle: int
    index: int
    kind: str
    type_name: str
    message: str
    traceback: str
    elapsed_us: int
    final: bool
    cpu_us: int = 0
    peak_bytes: int = 0
    cause: Cause = Cause.ERROR


class Slow(FromChild, tag=62, frozen=True):
    """Describes a single task for the job's trace, before the task is reported.

    A worker may send this before a task starts and while it runs. It sends it with `has_ended` when
    a slow or failed task ends.
    """

    bundle: int
    index: int
    arguments: str
    """A short text of the task's arguments, in which the values of `--env` are masked."""
    elapsed_us: int
    has_ended: bool
    cpu_us: int = 0
    error: str = ""
    """The failure of a task that returns a result all the same, as a shell command does."""


class Print(FromChild, tag=29, frozen=True):
    """Sends a task's printed text to the peer as the body. `fd` is 1 for stdout, 2 for stderr."""

    stage: int
    index: int
    fd: int
    earlier: tuple[tuple[int, int, int, bytes], ...] = ()
    """The texts that precede this one, each as (stage, index, fd, text). They share the message,
    because a message costs far more than a short task does.
    """


class Waiting(FromChild, tag=30, frozen=True):
    """Reports that a worker's task has begun to wait for a nested stage (`blocked` is true), or has
    stopped waiting.

    While the task waits, the peer may run another task on the task's core.
    """

    blocked: bool
    keeps_memory: bool = False
    """True if the memory that the task has asked for stays reserved meanwhile."""


class Put(FromChild, tag=31, frozen=True):
    """Asks to store the body, or the file at `path`, as a blob. `Reply.text` is its hash."""

    id: int
    path: str = ""
    is_result: bool = False
    """True if `path` is the file of a `Result`, which stays in place."""
    file_of: int = -1
    """If `path` is a file that a task has written into the job's folder, the index of that task."""


class Fetch(FromChild, tag=32, frozen=True):
    """Asks the peer to make the blob with the hash `ref` readable on this machine.

    `Reply.path` is a read-only file that lasts as long as the job.
    """

    id: int
    ref: str
    size: int
    holders: tuple[str, ...] = ()
    """The hex ids of the peers from which to try downloading the blob first."""
    offset: int = 0
    length: int = 0
    into: str = ""
    """The name of a new file in the spool. It is set if the child needs only the `length` bytes
    that start at `offset`.

    Unless the whole blob is already on this machine, the peer writes those bytes to that file.
    `Reply.path` then names the file, and the child owns it.
    """
    name: str = ""
    """If this is set, the peer creates a link to the blob with this file name. A sandboxed child
    can't create the link itself, because `Setup.loans_folder` is read-only. The blob must already
    be in that folder.
    """


class Discard(FromChild, tag=47, frozen=True):
    """Notifies the peer that the driver will not read these blobs again. There is no reply.

    Each entry undoes one `Put` of that blob.
    """

    blobs: tuple[str, ...]


class Arrived(FromChild, tag=50, frozen=True):
    """Tells the peer that a task's large file is now in the driver's folder. There is no reply."""

    name: str
    blob: bytes


class OpenInput(FromChild, tag=33, frozen=True):
    """Asks the peer to make the input file `name` readable on this machine, at `Reply.path`.

    The name is the one that the reply to `ListInputs` gives.
    """

    id: int
    name: str


class ListInputs(FromChild, tag=34, frozen=True):
    """Asks for the job's input files.

    `Reply.path` names a JSON file with one list `[name, size, ...]` for each input file.
    """

    id: int


class Files(FromChild, tag=60, frozen=True):
    """Carries a request to the grid's shared file system (grid://).

    The body is the request (see `file_requests.py`), and `Reply.text` is the answer.
    """

    id: int


class SaveDraws(FromChild, tag=141, frozen=True):
    """Asks the leader to keep the body for a replay (see `grid.api.analysis.recorded_draws`)."""

    id: int


class FindPrinted(FromChild, tag=142, frozen=True):
    """Asks the leader which entries of a folder the script's output mentions (see `mentions.py`).

    The body is the pair [paths of the folder, names]. `Reply.text` has "y" or "n" for each name.
    """

    id: int


class CountSlots(FromChild, tag=39, frozen=True):
    """Asks how many tasks the reachable peers can run at once. `Reply.text` is that number."""

    id: int


class CountWork(FromChild, tag=71, frozen=True):
    """Asks how many tasks have run under this leader, and for how many microseconds in all.

    `Reply.text` has the two numbers, with a space between them.
    """

    id: int


class CountEnded(FromChild, tag=70, frozen=True):
    """Asks how many tasks of one of the child's stages have ended, for a progress bar.

    `Reply.text` is the number of successes, a space, and the number of failures. If the request
    has the stage's expected `total`, the estimated seconds left may follow as a third integer.
    """

    id: int
    stage: int
    total: int | None = None


class CommandCounts(FromChild, tag=130, frozen=True):
    """Tells how many commands a batch job has, and how many of its results describe failures.

    After the first such message, the peer sends the results of ordered stages as they arrive, and
    the script restores their order. See `grid.api.commands.stage`.
    """

    total: int
    failed: int
    done_max: int
    """The most commands to show as successful. The leader's own count may be higher, because the
    script ignores results that arrive after a failure has stopped the job.
    """
    statuses: tuple[tuple[int, int, int], ...] = ()
    """The runs of a Slurm array that have ended, as in `Description.statuses`."""


class Preview(FromChild, tag=120, frozen=True):
    """Prefetches recorded results for a script that is being rerun, to save a round trip per map.

    It asks for the next `count` recorded maps, at most, that have the function of `stage` and have
    not been replayed. `stage` has sent no `Page` yet. `Reply.text` is a msgpack list of
    `Previewed`, in base64. See `grid.api.stages.previews`.

    A script is rerun (*replayed*) when another peer takes over its job. Calls that the job's log
    has recorded then get their recorded results.
    """

    id: int
    stage: int
    count: int


class Previewed(msgspec.Struct, array_like=True, frozen=True):
    """A recorded map that has one small segment, and a small result for each task."""

    index: int
    """The stage's index in the job."""
    arguments: bytes
    results: list[tuple[int, int, int, bytes]]
    """The `lo`, `hi`, `skip` and body of each `Result` that the peer would send."""


class Repeated(FromChild, tag=121, frozen=True):
    """Reports that `stage` has taken the prefetched results of the recorded stage `index`.

    This ends the stage, which sends no `Page`. See `Preview`.
    """

    stage: int
    fn: int
    index: int


class Need(FromChild, tag=61, frozen=True):
    """Declares that the job has a trait, or uses GPUs. The peer replies once it is prepared."""

    id: int
    feature: str


class MayRetry(Need, FromChild, tag=140, frozen=True):
    """Asks whether a failed command will run again. An error in the reply means that it won't.

    A command's last failure must be sent as a result, which has its output and files. Only the
    leader knows whether another machine can try the command, after SIGILL or because this one lacks
    a shared folder. The question also tells the leader of the failure, which it could otherwise not
    tell from a success.

    As a `Need`, the question is repeated to a new leader.
    """

    feature: str = "orderly"
    stage: int = 0
    index: int = 0
    is_sigill: bool = False
    error: str = ""
    """The failure in one line, for the job's status."""


class Resume(FromChild, tag=45, frozen=True):
    """Reports that the script has called `grid.resume`, which starts a loop with checkpoints.

    If the loop has saved checkpoints, `Reply.path` names a file. That file holds the body of the
    loop's last `Checkpoint` message.
    """

    id: int


class Checkpoint(FromChild, tag=46, frozen=True):
    """Asks the peer to save the script's state, which is the body.

    In the job's log, the state replaces the record of all calls since the last `Resume`. Afterwards
    the driver must send its functions again with `Define`.
    """

    id: int
    blobs: tuple[bytes, ...] = ()
    """The blobs that the saved state refers to."""
    used: tuple[bytes, ...] = ()
    """Other blobs that the running driver may still use, and that must therefore not be deleted."""
    calls: tuple[int, int] = (0, 0)
    """The positions [lo, hi) of the calls that the driver has made to actors since `Resume`."""


class ResumeTask(FromChild, tag=80, frozen=True):
    """Reports the first call of `grid.resume` in a run of task `index` of `stage`.

    If the task has a checkpoint, `Reply.path` names a file with the body of that `SaveTask`, which
    the worker must remove. `Reply.text` is `SAVES` if the task may save checkpoints.
    """

    id: int
    stage: int
    index: int


class SaveTask(FromChild, tag=81, frozen=True):
    """Hands the peer a checkpoint of the running task, in the body or in the file at `path`.

    The peer replies before the checkpoint is copied. `Reply.warning` says why an earlier one was
    not saved.
    """

    id: int
    path: str = ""
    refs: tuple[bytes, ...] = ()
    """The blobs that the task's state refers to."""
    is_piece: bool = False
    """True if a resumable program's file is only a blob for its next checkpoint to name."""


class Returned(FromChild, tag=35, frozen=True):
    """Gives back the unstarted tasks of a bundle, after a `Revoke` or a recall (see `RECALL`).

    If the worker has already reported all earlier tasks of the bundle, this message ends the
    bundle.
    """

    bundle: int
    lo: int = -1
    """The first task that is given back, or -1 for the whole bundle."""


class Same(FromChild, tag=36, frozen=True):
    """The driver's answer to `Compare`, with the ranges [lo, hi) of tasks with equal arguments."""

    id: int
    ranges: tuple[tuple[int, int], ...] = ()
    difference: str = ""
    """The words for the first argument that differs, such as "the argument 'out' of train"."""


class Outdated(FromChild, tag=131, frozen=True):
    """Reports that a worker exits instead of running tasks that need fresh modules.

    Those are the tasks of a new process pool, and the tasks after a pool. They must not see what
    earlier tasks may have changed in this worker's modules. A worker whose folder is an overlay
    also exits once the job needs plain copies.
    """


class Unmapped(FromChild, tag=37, frozen=True):
    """Reports that a worker has finished a bundle whose arguments were in shared memory.

    `clean` is true if the worker has unmapped that memory.
    """

    bundle: int
    clean: bool


class Tainted(FromChild, tag=49, frozen=True):
    """Reports that a worker is exiting because the results of its unreported tasks may be wrong.

    Either a task has changed a shared object from `grid.put`, or a paused call was interrupted or
    refused. The tasks must run again, without `Run.checks_late`.
    """


class Unlink(FromChild, tag=48, frozen=True):
    """Asks the peer to delete the file of a `Result`. There is no reply.

    A sandboxed child cannot delete the file itself, because the folder is read-only there.
    """

    path: str


class ActorCreate(FromChild, tag=94, frozen=True):
    """Asks for an actor, whose task calls the function `fn`. `Reply.text` is its hex identity."""

    id: int
    caller: Caller
    position: int
    """The position of this request among the caller's calls to actors."""
    fn: int
    options: Options
    stateless: bool
    digest: bytes
    """A hash of the request, by which a repetition is compared with the first request."""
    arguments: bytes
    """The segment with the arguments of the actor's task."""
    blobs: tuple[tuple[bytes, int], ...]
    """The hash and the size of each blob that the function and its arguments need."""


class ActorCalls(FromChild, tag=95, frozen=True):
    """Sends consecutive calls to one actor, each as its digest and its arguments.

    `first` is the position of the first of them among the caller's calls to all actors.
    """

    caller: Caller
    actor: bytes
    first: int
    calls: tuple[tuple[bytes, Parcel], ...]
    spare: tuple[int, int] = (0, 0)
    """The positions [lo, hi) whose answers the peer may drop. The caller has read them, and they
    lie after its last `grid.resume`, so a rerun from a checkpoint doesn't need the older ones.
    """


class ActorServe(FromChild, tag=96, frozen=True):
    """Reports that an actor's task has started. The peer answers with `ActorStart`."""

    caller: Caller


class ActorDone(FromChild, tag=97, frozen=True):
    """Sends an actor's answers to its next calls. An answer that the peer has may be left empty."""

    answers: tuple[Parcel, ...]


class ActorSnapshot(FromChild, tag=98, frozen=True):
    """Sends an actor's state after the calls that it has answered, or None if it can't."""

    snapshot: Parcel | None


class ActorFailed(FromChild, tag=99, frozen=True):
    """Fails the job, as when a rebuilt actor has answered differently. `why` is for the user."""

    why: str


def calling_task(message: Message) -> tuple[int, int] | None:
    """Return the stage and number of the task in whose name a message starts work, or None."""
    if isinstance(message, Stage):
        return message.parent_stage, message.parent_index
    if isinstance(message, ActorCalls | ActorCreate | ActorServe):
        return message.caller[:2]
    return None


# Each decoder accepts the union of all message types for its direction, and tells them by `tag`.
to_child_decoder: msgpack.Decoder[ToChild] = msgpack.Decoder(reduce(or_, ToChild.__subclasses__()))
from_child_decoder: msgpack.Decoder[FromChild] = msgpack.Decoder(
    reduce(or_, FromChild.__subclasses__())
)
