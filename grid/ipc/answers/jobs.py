"""The answers that describe a job, list jobs, and say why a job's tasks wait.

Descriptions and rows are also stored on disk and sent to other peers, of earlier releases too.
"""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from grid.ipc.answers.machines import Update
from grid.ipc.answers.values import Count, Hash, Hex, Later, Name, Named, Time, Unprinted
from grid.ipc.phrases import format_duration, plural

QUEUED_S_MIN = 3.0
"""A shorter time before a job's start is not shown, because every submission takes a moment."""


class Stage(Struct, kw_only=True):
    """The progress of one stage."""

    index: Count
    """The stage's number, as in `grid logs --task STAGE:INDEX`."""
    name: str
    """The name of the stage's function."""
    total: Count
    """The number of tasks that the stage has so far."""
    open: bool = False
    """True if the script may still add tasks."""
    done: Count
    """The number of its tasks that have a result."""
    failed: Count
    """The number of its tasks that have failed after all retries."""
    left_s: Time | UnsetType = UNSET
    """The estimated time until its last task has ended, once that can be told."""


class Tally(Struct):
    """The work that one machine did for a job."""

    done: Count
    """The tasks that got their result from that machine."""
    executed: Count = 0
    """The runs that it reported to the current leader, including failed and duplicate ones. If a
    replica answers for a running job, this equals `done`.
    """
    stolen: Count = 0
    """The tasks that it took from the current leader or, as that leader, took back."""


class Failing(Struct):
    """A machine on which tasks failed that succeeded on other machines."""

    peer: Hex
    """The machine's id."""
    tasks: Count
    """The number of those tasks."""
    error: Name
    """The first error, in one line of at most 200 bytes."""


class Verification(Struct):
    """The statistics of a job that runs with `--verify`."""

    mode: Annotated[str, Meta(max_length=32)] = ""
    """The value of `--verify`."""
    checked: Count | UnsetType = UNSET
    """The results on which a quorum agreed."""
    trusted: Count | UnsetType = UNSET
    """The results of trusted machines that were used without a check."""
    own: Count | UnsetType = UNSET
    """The results that could not be compared, and were computed on the leader or on the owner's
    machines.
    """
    varying: Count | UnsetType = UNSET
    """The results that differed between runs, and were used unverified."""
    outvoted: Count | UnsetType = UNSET
    """The checked results for which some machine reported a different one."""
    runs: Count | UnsetType = UNSET
    """The reported runs of tasks, including checks and failures."""
    quarantined: list[Hex] | UnsetType = UNSET
    """The ids of the machines that were quarantined."""
    failing: list[Failing] | UnsetType = UNSET
    """The machines on which tasks failed that succeeded elsewhere: at most 8, with the most
    failures first.
    """


class Conflict(Struct):
    """The outcome of one branch of a job that ended on several."""

    branch: Name = ""
    """The id of the branch."""
    state: Name = ""
    """The state in which the job ended on that branch."""
    leader: Name = ""
    """The id of the branch's leader."""


class EarlierJob(Struct):
    """A job that another one waits for, or takes files from."""

    id: Hash
    """That job's id."""
    name: Name
    """That job's name."""
    must_succeed: bool
    """True if the later job fails unless that job succeeds."""
    folder: str
    """That job's working folder, relative to the later job's."""


SNAPSHOT_REMARK = "snapshot"
"""The code of the only remark that is good news."""
ONE_MACHINE_REMARK = "one-machine"
"""The code of the remark that says why a job with `--as-is` has left machines idle."""
IDLE_REMARK = "idle"
"""The code of the remark on a shell that its idle limit has cancelled."""


class Remark(Struct):
    """A fact about how a job has run, which its user should know."""

    code: Name
    """`restarted`, `without-resources`, `without-shared-folders`, `failed-once`, `snapshot`,
    `no-snapshot`, `one-machine` or `idle`.
    """
    text: str
    """The fact, for people."""


class Description(Struct):
    """The answer to "show", and the final description that an ended job stores.

    Every field has a default, so that a stored description opens whichever keys it lacks.
    """

    id: Hex = ""
    """The job's id."""
    name: str = ""
    """The job's name."""
    owner: str = ""
    """The id of the job's owner."""
    owner_name: str = ""
    """The submitter, as `user@host`."""
    owner_label: str | Later = UNSET
    """The job's owner, spelled as all commands show it, such as `ada`."""
    state: str = ""
    """`pending`, `running`, `finished`, `failed` or `cancelled`."""
    epoch: Count = 1
    """The job's current term of leadership, which each election raises."""
    leader: Hex = ""
    """The id of the job's current or last leader, or `""` while there is none."""
    replicas: list[Hex] = []
    """The ids of the machines that keep the job's log."""
    recovered: bool = False
    """True if the job continued on a branch, after most of its replicas were lost."""
    needs: list[Name] = []
    """The facts that change how machines treat the job, such as `commands` or `actors`."""
    stages: list[Stage] = []
    """The job's stages. In a long job, the first entry sums up the old finished stages. Its name
    is `(checkpointed)` if the script has saved a checkpoint, and `(earlier stages)` otherwise.
    """
    peers: dict[Hex, Tally] = {}
    """The work of each machine, by its id."""
    exit_code: int | None = None
    """The script's exit status, as in `grid wait`."""
    error: str = ""
    """The error with which the grid ended the job, or `""`. An exception of the script is in the
    job's stderr instead.
    """
    submitted_s: Time = 0.0
    """The time at which the job was submitted."""
    ended_s: Time | None = None
    """The time at which the job ended, if that is known."""
    files: Count = 0
    """The number of output files that the job left."""
    verify: Verification | UnsetType = UNSET
    """The statistics of the checks, for a job with `--verify`."""
    priority: int | UnsetType = UNSET
    """The job's `--priority`, unless it is 0."""
    gpus: float | UnsetType = UNSET
    """The job's `--gpus`, unless it is 0."""
    in_place: str | UnsetType = UNSET
    """The folder in which a job with `--in-place` works."""
    left_out: dict[Hex, str] | UnsetType = UNSET
    """Why up to 64 machines take no part in a job with `--in-place`, by their ids."""
    after: list[EarlierJob] | UnsetType = UNSET
    """The jobs of `--after` and `--dependency`, and the earlier jobs whose files they pass on."""
    waits_for: list[Name] | UnsetType = UNSET
    """The name and the short id of up to eight of those jobs that have yet to end."""
    phase: Name | UnsetType = UNSET
    """The phase of a job that has not ended. A pending job is `awaiting-dependencies`, `queued`,
    `awaiting-machine` or `starting`, and a running one is `running`, `interrupted` or `finishing`.
    """
    branch: Hex | UnsetType = UNSET
    """The id of the branch on which a recovered job continued."""
    uncopied_bytes: Count | UnsetType = UNSET
    """The bytes of a running job that still wait to be copied, if there are any."""
    paused: str | UnsetType = UNSET
    """Why a running job is paused, if its machines have no room for more output files."""
    kept_until_s: Time | UnsetType = UNSET
    """The time until which an ended job is kept at least, if there is room. This is the date of
    this machine if it keeps the job, and otherwise of one that does.
    """
    kept_until_fetched: bool | UnsetType = UNSET
    """True if that machine keeps the job beyond that time, until its files have been downloaded."""
    failed_alone: bool | UnsetType = UNSET
    """True if the job has failed without most of its replicas. It may still run on those. The key
    is absent if the only missing replica is the machine that detached the job.
    """
    kept_on: list[Hex] | UnsetType = UNSET
    """The ids of the reachable machines that have some of an ended job's results."""
    unreachable_files: Count | UnsetType = UNSET
    """The number of an ended job's output files that no reachable machine has."""
    conflicts: list[Conflict] | UnsetType = UNSET
    """The other outcomes of a job that ended on more than one branch."""
    reuses: Hex | UnsetType = UNSET
    """The id of the job that this one repeats with `--reuse` or `grid retry`."""
    errors: dict[str, str] | Unprinted = UNSET
    """The tracebacks of up to 100 failed tasks, by `STAGE:INDEX`. A stored description has them,
    and so may that of a trace. The answer to "show" does not.
    """
    names: dict[Hex, Name] | Later = UNSET
    """The names of the job's machines, by their ids."""
    arguments: Name | UnsetType = UNSET
    """The job's arguments as a shell would quote them, perhaps shortened."""
    left_s: Time | UnsetType = UNSET
    """The estimated time until its tasks have ended, once that can be told."""
    remarks: list[Remark] | UnsetType = UNSET
    """Notable facts about how the job has run, such as its restarts."""
    started_s: Time | UnsetType = UNSET
    """The time at which the job first left the queue, if it has started and that is known."""
    variant: Hex | UnsetType = UNSET
    """A code that two jobs share only if they have the same arguments, variables and seed."""
    is_fetched: bool | UnsetType = UNSET
    """True if the job's owner has downloaded its results."""
    commit: Name | UnsetType = UNSET
    """The Git commit that was checked out when the job was submitted."""
    git_branch: Name | UnsetType = UNSET
    """The Git branch of that commit, unless HEAD was detached."""
    is_dirty: bool | UnsetType = UNSET
    """True if tracked files differed from that commit. The key is absent if that is unknown."""
    array: str | UnsetType = UNSET
    """The value of `#SBATCH --array`, for an array of up to 4,000 runs."""
    statuses: list[tuple[Count, Count, int]] | UnsetType = UNSET
    """The runs of that array that have ended. Each entry has the first place of a range of runs,
    the place after its last, and their exit status. The lowest index has the place 0.
    """

    @property
    def is_idle(self) -> bool:
        """True for a shell that has ended because nobody used it."""
        return any(remark.code == IDLE_REMARK for remark in self.remarks or ())

    @property
    def progress(self) -> str:
        """A phrase such as "7 of 10 tasks done, 1 failed", or "" for a job without tasks."""
        total = sum(s.total for s in self.stages)
        done = sum(s.done for s in self.stages)
        failed = sum(stage.failed for stage in self.stages)
        text = f"{done:,} of {plural(total, 'task')} done"
        if failed > 0:
            text += f", {failed:,} failed"
        return text if total else ""


class Held(Struct):
    """The slots, GPUs and declared memory that a job holds on all machines together."""

    slots: Count = 0
    gpus: float = 0.0
    memory_bytes: Count = 0


class JobRow(Struct, kw_only=True):
    """A job in a list. The answer to "jobs" is a list of these."""

    id: Hash
    """The job's id."""
    name: Name
    """The job's name."""
    owner: str = ""
    """The id of the job's owner."""
    owner_name: Name = ""
    """The submitter, as `user@host`."""
    owner_label: str | Later = UNSET
    """The job's owner, spelled as all commands show it, such as `ada`."""
    state: Name
    """`pending`, `running`, `finished`, `failed`, `cancelled` or `removed`."""
    leader: Hex
    """The id of the job's current or last leader, or `""` while there is none."""
    epoch: Count = 1
    """The job's current term of leadership, which each election raises."""
    submitted_s: Time
    """The time at which the job was submitted."""
    ended_s: Time | None = None
    """The time at which the job ended, if that is known."""
    files: Count = 0
    """The number of output files that the job left."""
    replicas: Count = 0
    """The number of machines that keep the job's log."""
    conflict: bool | Later = UNSET
    """True if the job ended on more than one branch."""
    total: Count = 0
    """The number of tasks that the job has so far."""
    done: Count = 0
    """The number of those tasks that have a result."""
    failed: Count = 0
    """The number of those tasks that have failed after all retries."""
    open: bool = False
    """True if a stage may still get more tasks."""
    peers: dict[Hex, Count] = {}
    """The finished tasks of the eight machines that did most, by the machines' ids."""
    machines: list[str] | Later = UNSET
    """The names of the leader and of those machines, without those that are gone."""
    reachable: bool = True
    """False if an unfinished job's leader seems lost, as after 20 seconds of silence."""
    verify: Verification | UnsetType = UNSET
    """The statistics of the checks, for a job with `--verify`."""
    priority: int | UnsetType = UNSET
    """The job's `--priority`, unless it is 0."""
    gpus: float | UnsetType = UNSET
    """The job's `--gpus`, unless it is 0."""
    waits_for: list[Name] | UnsetType = UNSET
    """The name and the short id of up to eight jobs that must end before this one starts."""
    phase: Name | UnsetType = UNSET
    """The phase of a job that has not ended, as in `grid show`."""
    kept_until_s: Time | UnsetType = UNSET
    """The time until which an ended job is kept at least, if there is room."""
    removed_s: Time | UnsetType = UNSET
    """The time of the job's removal."""
    ended_as: str | UnsetType = UNSET
    """The state of a removed job before its removal."""
    arguments: Name | UnsetType = UNSET
    """The job's arguments as a shell would quote them, perhaps shortened."""
    reuses: Hash | UnsetType = UNSET
    """The id of the job that this one retries, or whose results it reuses."""
    place: Count | UnsetType = UNSET
    """The place of a queued job among those of its owner that the answering machine keeps, from 1.
    """
    wait_reason: Name | UnsetType = UNSET
    """Why the job or some of its tasks make no progress, for people."""
    is_stuck: bool | UnsetType = UNSET
    """True if the job or some of its tasks wait for somebody to act, such as by adding a machine.
    """
    left_s: Time | UnsetType = UNSET
    """The estimated time until its tasks have ended, once that can be told."""
    remarks: list[Name] | UnsetType = UNSET
    """The codes of the job's `remarks`, as in `grid show`."""
    started_s: Time | UnsetType = UNSET
    """The time at which the job first left the queue, if it has started and that is known."""
    held: Held | Unprinted = UNSET
    """The resources that the job holds, if any. Only the rows of a "pulse" have this key."""
    running_on: list[Name] | UnsetType = UNSET
    """The names of up to eight machines that have a job's unfinished commands."""
    is_shell: bool | UnsetType = UNSET
    """True for a job of `grid shell`."""
    exit_code: int | UnsetType = UNSET
    """The exit status of a job that has failed, if it has one."""
    in_place: str | UnsetType = UNSET
    """The folder in which a job with `--in-place` works."""
    array: str | UnsetType = UNSET
    """The job's Slurm array, as in `grid show`."""
    statuses: list[tuple[Count, Count, int]] | UnsetType = UNSET
    """The exit statuses of its runs, as in `grid show`."""

    @property
    def is_idle(self) -> bool:
        """True for a shell that has ended because nobody used it."""
        return self.state == "cancelled" and IDLE_REMARK in (self.remarks or ())


def running_s(job: Description | JobRow, now_s: float) -> float | None:
    """Return the time from a job's start to its end or to `now_s`, or None if that is unknown."""
    until_s = now_s if job.state in ("pending", "running") else job.ended_s
    # The two times may come from the clocks of different machines.
    return max(until_s - job.started_s, 0.0) if job.started_s and until_s else None


def time_queued(job: Description | JobRow) -> str:
    """Format the time from a job's submission to its start, or return "" if short or unknown."""
    queued_s = job.started_s - job.submitted_s if job.started_s else 0.0
    return format_duration(queued_s) if queued_s >= QUEUED_S_MIN else ""


def time_taken(job: Description | JobRow) -> str:
    """Format an ended job's running time, as in "4.0s (plus 2m 31s in the queue)", or return "".

    If the job has never started, or an earlier release has started it, this is the time from its
    submission to its end.
    """
    if not (job.ended_s and job.submitted_s):
        return ""
    if (ran_s := running_s(job, job.ended_s)) is None:
        return format_duration(job.ended_s - job.submitted_s)
    queued = time_queued(job)
    return format_duration(ran_s) + (f" (plus {queued} in the queue)" if queued else "")


class JobBatch(Struct):
    """The event "jobs", with rows that don't fit into the answer to "jobs"."""

    jobs: list[JobRow]


class Resolved(Struct):
    """The answer to "resolve": the full id of the job that a name or a prefix stands for."""

    id: str
    warning: str = ""
    """A sentence for the user if the name may have been meant for another job."""
    passed_over: list[str] = []
    """The ids of the other jobs in the sweep of which a name has selected the newest."""
    is_own: bool = True
    """False if a name has selected a colleague's job."""


class Retryable(Struct):
    """The answer to "retryable", with what a user must know before `grid retry`."""

    variables: list[str]
    """The names of the job's `--env` variables, whose values are not kept."""
    edited: list[str]
    """The job's files that have changed in its folder on this machine."""
    changed: str = ""
    """One of the files for which a job with `--in-place` needs `--keep-finished`, if any. It is
    looked for only if the request has a time limit.
    """
    inherited: dict[str, str] = {}
    """The job's other variables, which a retry gets again."""


class Cancelled(Struct):
    """The answer to "cancel"."""

    state: str
    """The job's state afterwards. A job that had already ended keeps its state."""


IS_UNREACHABLE = "it can't be reached"
"""The reason of a `Holder` that is probably off, and will remove the job when it is back."""


class Holder(Named):
    """A machine that has not deleted its copy of a job."""

    reason: str
    """Why it still has the copy."""


class Forgotten(Struct):
    """The answer to "forget"."""

    job: str
    """The job's id."""
    removed_from: list[Named]
    """The machines that deleted their copy."""
    kept_on: list[Holder]
    """The machines that still have a copy, or may have one and can't be reached."""
    waiting: list[Named] = []
    """The jobs that were waiting for this one's files, and now fail."""


class Holding(Struct):
    """The resources that one job holds."""

    job: str
    """The id of that job."""
    owner: str
    """The id of its owner."""
    slots: int
    """The slots that it has reserved or runs tasks in."""
    gpus: float
    """Their GPUs."""
    memory_bytes: int
    """Their declared memory."""
    since_s: float
    """The time since which the longest-held of these slots has been busy."""


class Started(Struct):
    """The answer to "start"."""

    job: Hex
    """The job's id."""
    was_held: bool
    """True if the job was waiting to hear from its other machines, and no longer does."""
    is_started: bool = False
    """True if no working machine fitted the job, and it now starts without waiting for one."""


class Reason(Struct):
    """One reason why a job or some of its tasks wait."""

    code: str = ""
    """The kind of reason, such as those in the table below."""
    text: str = ""
    """The reason, for people."""
    tasks: int = 0
    """The number of tasks to which it applies, or 0 if it counts none."""
    holder: Holding | UnsetType = UNSET
    """In a `busy` reason about one other job, what that job holds on the machines that could run
    the waiting tasks.
    """


class Explanation(Struct):
    """The answer to "explain"."""

    reasons: list[Reason]
    """Why the job or its tasks wait. The list is empty once the job has ended."""
    updates: list[Update] | Later = UNSET
    """The machines that should be updated."""
