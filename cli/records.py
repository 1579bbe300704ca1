"""The keys of `--json` that the command line adds to the peer's answers, or prints on its own.

`console.record` merges several of these structs and of the peer's answers into one object. The
rules of `grid.ipc.answers` apply here too: a field is never removed, renamed or given another type,
and its docstring is the meaning of its key in `docs/reference/json.md`.

A field that holds answers of the peer is given them as they arrived, and not as structs. A struct
would add its defaults to the record of a job that an earlier release has stored.

`UnsetType` in a field's type marks an optional key. Its alias `Later` marks a key that may be unset
at first but is filled in before it is printed, so the manual doesn't call it optional.
"""

from msgspec import UNSET, Struct, UnsetType

from grid.ipc.answers.following import Problem
from grid.ipc.answers.jobs import Forgotten, JobRow
from grid.ipc.answers.machines import Checks
from grid.ipc.answers.values import Later
from grid.ipc.answers.watching import Place

TaskKey = tuple[int, int]
"""A task's stage, and its index in that stage."""


class Failed(Struct):
    """The object of any command that has failed."""

    error: Problem | UnsetType = UNSET
    """The command failed. The object then has only `schema`, `error` and, if the command failed
    for one of many jobs, `job`.
    """


# ---- machines ----


class WaitingToJoin(Struct):
    """The first object of `grid join --wait`."""

    event: str
    """Always `waiting`."""
    reason: str
    """The reason why the invite's addresses didn't work."""
    addresses: list[str]
    """Each `HOST:PORT` at which this machine waits for `grid admit`."""


class Added(Struct):
    """The object that `grid add` prints for each host."""

    host: str
    """The host, as it was named."""
    outcome: str
    """`added`, `upgraded`, `started` (it was a member whose peer was stopped), `changed` (only its
    settings), `current`, `skipped` (it is this machine, or was named before) or `failed`.
    """
    peer: str
    """The host's id in this grid, or `""` if that is unknown."""
    notes: list[str]
    """Warnings for people, such as that the host has no sandbox."""
    problem: Problem | None
    """The reason why the host failed, or null."""


class InviteTerms(Struct):
    """The keys that `grid invite` adds to the invite."""

    uses: int
    """The number of machines that it admits."""
    expires_s: float
    """The number of seconds for which it is valid."""
    role: str
    """The role of the machines that join with it."""


class CodeStep(Struct):
    """The keys that `grid invite --short` adds to the code and to the new machine."""

    event: str
    """`code` in the first object, and `joined` in the second."""
    role: str | Later = UNSET
    """First object: the role of the machine that joins with the code."""


class Left(Struct):
    """The object of `grid leave`."""

    left: bool
    """Always true."""
    forgotten: bool
    """True if the machine also gave up its membership (`--forget`)."""


class KeyFile(Struct):
    """The key that `grid keys export FILE` prints in place of the secret."""

    file: str | Later
    """The file that was written. It is absent if `FILE` is `-`."""


class Imported(Struct):
    """The object of `grid keys import`."""

    grid: str
    """The grid's id."""
    peer: str
    """This machine's id."""
    role: str
    """Always `admin`."""


class PageLink(Struct):
    """The object of `grid ui`."""

    url: str
    """A link to the page, which works once."""


class Diagnosis(Checks):
    """The object of `grid doctor`."""

    ok: bool
    """True if no check failed."""


# ---- jobs ----


class OfJob(Struct):
    """The key with which most objects about one job begin."""

    job: str
    """The job's id."""


class Submitted(OfJob):
    """The object of `grid submit --detach`."""

    can_close: bool | Later
    """True if this machine may be switched off."""


class UnreadableItem(Struct):
    """A file or folder of the home that can't be read."""

    path: str
    """The path of the file or folder."""
    reason: str
    """The reason why it can't be read."""
    hint: str
    """A remedy to try."""


class JobList(Struct):
    """The object of `grid jobs`."""

    jobs: list[JobRow]
    """All known jobs or the selected ones, the newest first."""
    unreadable: list[UnreadableItem]
    """[Stored data that this machine can't read](home.md)."""


class JobState(OfJob):
    """The keys with which the object of `grid explain` begins."""

    state: str
    """The job's state."""


class LogPiece(Struct):
    """One object of `grid logs`."""

    stream: str
    """`stdout` or `stderr`."""
    offset: int | None
    """The position of the piece in that stream, in bytes."""
    text: str
    """The piece. Bytes that aren't UTF-8 appear as lone surrogates, as with Python's
    `surrogateescape`.
    """


class NamedFile(Struct):
    """An output file of a job."""

    name: str
    """The file's path."""
    size: int
    """Its size in bytes."""


class Output(Struct):
    """The keys that `grid result` adds to the job's outcome."""

    files: list[NamedFile]
    """Only for `grid result`: the job's output files."""
    stdout: str
    """Only for `grid result`: the script's output, encoded like `text` in `grid logs`."""
    folder: str | UnsetType = UNSET
    """Only for `grid result -o` with many jobs: this job's folder."""


class Refusal(Problem):
    """The error with which the removal of a job was refused."""

    job: str
    """The job's id."""


class Removals(Struct):
    """The object of `grid forget`."""

    jobs: list[Forgotten]
    """The jobs whose removal was accepted."""
    refused: list[Refusal]
    """Among many jobs, those whose removal was refused. A single job gives an `error` instead."""


class Written(OfJob):
    """The object of `grid report`."""

    path: str
    """The absolute path of the report."""
    size: int
    """Its size in bytes."""


# ---- traces and stacks ----


class Advice(Struct):
    """A sentence for the user, with the machine and the task that it is about, if any."""

    code: str
    """`serial_script`, if the script ran alone for much of the job's time."""
    text: str
    """The sentence, for people."""
    peer: str | None = None
    """The id of the machine that it is about."""
    task: TaskKey | None = None
    """The stage and the index of the task that it is about."""


class Untraced(Struct):
    """A machine that worked on a job, but has no lane in its trace."""

    peer: str
    """The machine's id."""
    name: str
    """The machine's name."""
    tasks: int
    """The number of tasks that it finished."""
    reason: str = "unknown"
    """This is always `unknown`."""


class Findings(Struct):
    """The keys that `grid show` and `grid explain` add from the job's trace."""

    advice: Advice | None
    """Advice on [where the time went](../use/watching.md#find-out-why-a-job-is-slow). It is null if
    the trace shows no cause, or can't be had.
    """
    missing: list[Untraced]
    """The machines that worked on the job, but are missing from its trace."""


class TaskOn(Struct):
    """A task on one machine."""

    stage: int
    """The task's stage, as in `grid logs --task STAGE:INDEX`."""
    index: int
    """Its index in that stage."""
    function: str
    """The name of the task's function."""
    arguments: str
    """A short text of its arguments, in parentheses, or `""` if there is none."""
    peer: str
    """The machine's id. If no machine has recorded the run, it is `""` and the times are 0."""
    machine: str
    """The machine's name, or `""` in that case."""
    seconds: float
    """The time that the run took, or has taken so far."""

    @property
    def key(self) -> TaskKey:
        return self.stage, self.index


class TaskRun(TaskOn):
    """One recorded run of a task."""

    state: str
    """The [state of the run](../use/watching.md#list-a-jobs-tasks): `running`, `done`, `failed`,
    `retried`, `raised` or `lost`.
    """
    row: int | None
    """The number of the worker on that machine, from 0."""
    start_s: float
    """The time at which the run began, in seconds since the job's start."""
    cpu_s: float | None
    """Its CPU time."""
    start_bytes: int | None
    """The worker's memory before the task."""
    peak_bytes: int | None
    """The worker's peak memory during the task."""
    error: str
    """The end of a failed task's traceback, one line for another run that raised, or `""`."""


class TaskList(OfJob):
    """The object of `grid tasks`."""

    tasks: list[TaskRun]
    """The recorded runs of tasks, in order of stage and index. With `--slowest`, the slowest is
    first.
    """
    missing: list[Untraced]
    """The machines that worked on the job, but are missing from its trace."""


class NotableTasks(Struct):
    """The keys that `grid status JOB` adds from the job's trace."""

    tasks: list[TaskRun]
    """The recorded runs that are `running`, `lost` or `failed`, longest first, without actors."""
    slow_tasks: list[TaskKey]
    """The stage and index of each running task that has taken over 2.5 seconds, and three times as
    long as any finished task of its function. One must have finished.
    """
    copied_tasks: list[TaskKey]
    """The stage and index of each running task that has a second copy on another machine."""


class Notified(Struct):
    """The keys that `grid status JOB` adds about the command of `--notify`."""

    notify: str | None
    """`waiting`, `running` or `failed`. It is null if the command has succeeded, or if this machine
    has none for the job.
    """
    notify_failure: str
    """The way in which the command has failed, or `""`."""


class Frame(Struct, frozen=True):
    """A `grid.protocol.reports.stacks.Frame` as an object."""

    file: str
    """The file."""
    line: int
    """The number of the line."""
    function: str
    """The function."""
    source: str
    """The text of the line, or `""` if the file is not the job's own."""


class Thread(Struct):
    """A `grid.protocol.reports.stacks.Thread` as an object."""

    name: str
    """The thread's name, or `""` if it is unknown. The main thread is `MainThread`."""
    frames: list[Frame]
    """The unfinished calls, with the most recent last."""
    waits_for: str
    """A phrase such as `the results of grid.map` if the thread waits for the grid, or `""`."""
    is_cut: bool
    """True if the oldest frames are left out."""
    count: int
    """The number of the process's threads that are at this same place."""


class ScriptStack(Place):
    """The threads of a job's script."""

    threads: list[Thread]
    """Its threads, with the main one first. It is empty if the process did not answer."""


class Process(Struct):
    """A `grid.protocol.reports.stacks.Process` as an object."""

    pid: int
    """The process's id on its machine."""
    name: str
    """The name of its program."""
    state: str
    """Its state, such as `running`, `sleeping` or `stopped`."""


class TaskStack(TaskOn):
    """The threads of a running task."""

    threads: list[Thread]
    """Its threads, in the same form as the script's. A command may have none."""
    processes: list[Process] | None
    """The processes of a command, or null for a task of a Python job."""


class Stacks(Struct):
    """The keys that `grid stack` adds to the peer's answer."""

    script: ScriptStack | None
    """The script, or null if it isn't running, can't be shown, or the job runs commands."""
    tasks: list[TaskStack]
    """The running tasks, with the longest-running first."""
    omitted: int
    """The number of stacks that did not fit into their machine's answer."""
    notes: list[str]
    """Sentences for people about what is not shown."""


# ---- views and files ----


class NamedView(Struct):
    """The object of `grid view NAME`."""

    name: str
    """The name of the view that was defined, shown or listed."""
    query: str
    """Its query."""
    tables: dict[str, list[str]]
    """The paths or URLs of its tables, by the tables' names."""


class ViewList(Struct):
    """The object of `grid view`."""

    views: list[NamedView]
    """Without a `NAME`, instead of the keys above: all views."""


class DroppedView(Struct):
    """The object of `grid view --drop`."""

    dropped: str
    """With `--drop`, instead of the keys above: the name of the removed view."""


class Transferred(Struct):
    """The object of `grid put` and `grid get`."""

    files: int
    """The number of files that were stored or fetched, including unchanged ones."""
    bytes: int
    """Their total size."""
    copies: int | Later
    """Only for `grid put`: the number of copies of the file that has the fewest."""


class Changed(Struct):
    """The object of `grid mv` and `grid rm`."""

    files: int
    """The number of files that were moved or removed."""


class Entry(Struct):
    """A file or a folder of grid://."""

    path: str
    """The whole URL, with `grid://`."""
    type: str
    """`file` or `directory`."""
    size: int
    """The size in bytes, or 0 for a folder."""
    modified_s: float | Later = UNSET
    """The time at which the file was written."""
    copies: int | Later = UNSET
    """The number of machines that are recorded as having a copy."""
    holders: list[str] | Later = UNSET
    """The ids of those machines."""
    blake3: str | Later = UNSET
    """The BLAKE3 hash of the file's content. It is absent if the file is in a pack that has no
    reachable copy.
    """


class Entries(Struct):
    """The object of `grid ls`."""

    files: list[Entry]
    """The files and folders. A folder has only `path`, `type` and `size`."""
