"""Sorts jobs and builds their rows for `grid status`, `grid jobs`, `grid top` and `grid ui`.

A terminal gets `job_lines`, which has progress bars and fits the screen:

    JOB             DONE    STATE    WHERE
    fit.py  ██░░░░  12/40   2m left  desk, laptop

A pipe gets `plain_jobs`, which cuts nothing. `cli.display.text` defines lines and cells.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from cli.display.text import (
    BAR_CHARS,
    WIDE,
    Cells,
    Line,
    Lines,
    clean,
    fit,
    format_age,
    short,
    table,
    table_of,
    without,
)
from grid.ipc.answers.jobs import SNAPSHOT_REMARK, Description, Explanation, JobRow, running_s
from grid.ipc.answers.machines import Machine
from grid.ipc.answers.usage import OwnerUsage
from grid.ipc.phrases import bar, format_duration, plural
from grid.ipc.sweeps import folder_name

FAILURE_NEWS_S = 3 * 86400
"""A failed job is listed before the running ones for this long, which covers a weekend."""
FOLDER_SHARE = 7
"""The folder in a table's `grid result` command takes at most a seventh of the screen's width."""
LIVE_STATES = ("running", "pending")
FIRST_SAVE_S = 300
"""A resumable job has this long to save before a table remarks that it has no snapshot."""
REASONS_MAX = 6
"""One screen has room for this many reasons why a job waits."""
PENDING_WORDS = {
    "queued": "queued",
    "awaiting-dependencies": "waiting",
}
"""The word for each phase in which a job has not begun to start."""
STATE_STYLES = {
    "done": "green",
    "failed": "red",
    "stuck": "red",
    "silent": "yellow",
    "cancelled": "yellow",
    "removed": "dim",
}
URGENCIES = {
    "stuck": 1,
    "silent": 1,
    "running": 2,
    "starting": 2,
    "queued": 3,
    "waiting": 4,
    "failed": 5,
}
"""The sort rank of each `state_word` in `by_urgency`. Lower ranks are listed first."""
COMPARED_CHARS = 16
"""Neither a name nor the text of the arguments is cut before this length."""
_ARGUMENT = re.compile(r"-[^ =]+ [^ -]\S*|\S+")
"""Matches an option with its value, or else one word."""


def plain_jobs(jobs: Sequence[JobRow]) -> Lines:
    """Return a table with one untruncated line per job, suitable for `grep` and `awk`."""
    retries = retries_by_job(jobs)
    return table(
        ["job", "id", "state", "done", "failed", "submitted", "by", "where", "arguments"],
        [
            [
                job.name,
                short(job.id),
                job_state(job),
                f"{job.done}/{job.total}" if job.total else "-",
                str(job.failed),
                format_age(job.submitted_s),
                owner_of(job),
                where(job, retry=retries.get(job.id)),
                job.arguments or "",
            ]
            for job in jobs
        ],
    )


def retries_by_job(jobs: Sequence[JobRow]) -> dict[str, JobRow]:
    """Map the id of each job that a later one retries, or reuses, to the newest such job."""
    return {job.reuses: job for job in reversed(in_order(jobs)) if job.reuses}


def in_order(jobs: Sequence[JobRow]) -> list[JobRow]:
    """Return the jobs sorted with unfinished jobs first, and newest first within each group."""
    return sorted(
        jobs,
        key=lambda job: (job.state not in LIVE_STATES, -job.submitted_s),
    )


def recent_failures(jobs: Sequence[JobRow], most: int | None = None) -> list[JobRow]:
    """Return the recent ones among the first `most` failed jobs that nobody has retried."""
    retried_ids = retries_by_job(jobs)
    since_s = time.time() - FAILURE_NEWS_S
    failed = [job for job in jobs if job.state == "failed" and job.id not in retried_ids]
    return [job for job in failed[:most] if (job.ended_s or job.submitted_s) > since_s]


def by_urgency(jobs: Sequence[JobRow], urgent_failures_max: int | None = None) -> list[JobRow]:
    """Return the recently failed jobs, and then the stuck, running, queued and other ones.

    Failed jobs that were retried, or are beyond the newest `urgent_failures_max`, follow the queue.
    """
    newest_first = in_order(jobs)
    urgent_failures = {job.id for job in recent_failures(newest_first, urgent_failures_max)}

    def rank(job: JobRow) -> tuple[int, int]:
        group = 0 if job.id in urgent_failures else URGENCIES.get(state_word(job), len(URGENCIES))
        # `place` is a queued job's position in its owner's queue.
        return group, job.place or 0

    return sorted(newest_first, key=rank)


def job_lines(
    jobs: Sequence[JobRow], width: int, height: int, *, ids: bool = False, known: int = 0
) -> Lines:
    """Return a table of jobs with progress bars, and a count of the jobs that don't fit.

    If `ids` is true, the jobs' ids are shown even on a narrow terminal. `known` is the total number
    of jobs, in case `jobs` holds only some of them.
    """
    known = max(known, len(jobs))
    # The titles take one line. If jobs are left out, their count takes another.
    shown_jobs = drop_common_arguments(jobs if known < height else jobs[: height - 2])
    labels = {_fitted_label(job, width) for job in shown_jobs}
    hidden_columns = {"submitted", "by"} if width < WIDE else set()
    if hidden_columns:
        # Ids take the place of the bars if nothing else tells the jobs apart. The bars' column
        # has the title "".
        hidden_columns.add("" if ids or len(labels) < len(shown_jobs) else "id")
    has_times = width >= WIDE and any(job.started_s for job in shown_jobs)
    retries = retries_by_job(jobs)
    rows = []
    for job in shown_jobs:
        cells = without(job_cells(job, width, retries), hidden_columns)
        if has_times:
            # The last column is the one that shrinks to fit the screen.
            last = cells.pop("where")
            cells |= {"time": time_running(job), "where": last}
        rows.append(cells)
    lines = table_of(rows, width)
    if len(shown_jobs) < known:
        lines.append(
            [(f"and {plural(known - len(shown_jobs), 'more job')}: grid jobs | less", "dim")]
        )
    return lines


def job_cells(job: JobRow, width: int, retries: Mapping[str, JobRow]) -> Cells:
    """Return all cells of a job's row.

    `retries` is the result of `retries_by_job`.
    """
    state = state_and_place(job)
    style = STATE_STYLES.get(state, "cyan")
    done = f"{job.done:,}/{job.total:,}"
    if job.open and job.state in LIVE_STATES:
        done += "+"
    progress = bar(job.done, job.total, BAR_CHARS)
    if state == "done" and job.done >= job.total:
        done = f"{job.done:,}"
        progress = bar(1, 1, BAR_CHARS)
    elif state == "running" and job.left_s:
        state = f"{format_duration(job.left_s)} left"
    return {
        "job": _fitted_label(job, width),
        "id": (short(job.id), "dim"),
        "": (progress if job.total else "", style),
        "done": done if job.total else "",
        "state": (state, style),
        "submitted": format_age(job.submitted_s),
        "by": fit(owner_of(job), width // 8),
        "where": where(job, width, retries.get(job.id)),
    }


def time_running(job: Description | JobRow) -> str:
    """Format the time for which a job has run, without its time in the queue, or return ""."""
    ran_s = running_s(job, time.time())
    return "" if ran_s is None else format_duration(ran_s)


def job_label(job: JobRow) -> str:
    """Return a job's name with its arguments."""
    return clean(" ".join(filter(None, name_and_arguments(job))))


def name_and_arguments(job: JobRow) -> tuple[str, str]:
    """Return the two parts of a job's label, in which no argument stands twice.

    A command's default name, such as `make -j4`, has its arguments already, or their beginning.
    """
    program, _, named = job.name.partition(" ")
    arguments = job.arguments or ""
    # The two are quoted and cut in different ways.
    in_name, given = (re.sub("['\" ]+", " ", f" {each} ") for each in (named, arguments))
    if in_name == given:
        return job.name, ""
    is_repeated = named and given.startswith(in_name[:COMPARED_CHARS])
    return program if is_repeated else job.name, arguments


def _fitted_label(job: JobRow, width: int) -> str:
    return fit(job_label(job), width // 3)


def drop_common_arguments(jobs: Sequence[JobRow]) -> list[JobRow]:
    """Return the jobs without the arguments that all jobs of the same name have in common.

    A narrow column then shows what differs within a parameter sweep. For example, `--data x --lr 1`
    and `--data x --lr 2` become `…--lr 1` and `…--lr 2`. An option stays with its value.
    """
    sweeps: dict[str, set[str]] = {}
    for job in jobs:
        if job.arguments:
            sweeps.setdefault(job.name, set()).add(job.arguments)
    shortened = {}
    for name, sweep in sweeps.items():
        parts = {arguments: _ARGUMENT.findall(arguments) for arguments in sweep}
        # Column n has the n-th part of each job's arguments. It is common if all are equal.
        columns = enumerate(zip(*parts.values(), strict=False))
        if common_indexes := {index for index, column in columns if len(set(column)) == 1}:
            for arguments, words in parts.items():
                if differing_words := [
                    word for index, word in enumerate(words) if index not in common_indexes
                ]:
                    shortened[name, arguments] = "…" + " ".join(differing_words)
    return [
        replace(job, arguments=shortened.get((job.name, job.arguments or ""), job.arguments))
        for job in jobs
    ]


def job_state(job: JobRow) -> str:
    """Return a job's state for `plain_jobs`.

    These are the words of JSON and not those of `state_word`, because scripts search a pipe for
    them. The state is "silent" if the job's leader has not been
    heard from for a while. "two outcomes" is appended if the job continued on both sides of a
    network split and ended on both.
    """
    state = job.state if job.reachable else "silent"
    return f"{state}, two outcomes" if job.conflict else state


def owner_of(row: Description | JobRow | Machine | OwnerUsage) -> str:
    """Return the label of a machine's or job's owner. An old stored job may have none."""
    return clean(row.owner_label or row.owner_name.partition("@")[0] or short(row.owner))


def state_word(job: JobRow) -> str:
    """Return the word for a job's state in a terminal's tables.

    The words say more than `job.state`, which JSON keeps. A "pending" job is "waiting" for other
    jobs, "queued" or "starting", and a "finished" one is "done". A "stuck" job needs somebody to
    act. A job is "silent" if its leader has not been heard from for a while. A shell that is open
    on no machine is "waiting" too.
    """
    if not job.reachable:
        return "silent"
    if job.state not in LIVE_STATES:
        if job.is_idle:
            return "idle"
        return "done" if job.state == "finished" else job.state
    if job.is_stuck or job.phase == "awaiting-machine":
        return "stuck"
    if job.state == "running":
        # A shell's job also runs before the shell is open, and after its machine is lost.
        if job.is_shell and job.wait_reason:
            return "waiting"
        # An interrupted job keeps its state while it waits for another machine.
        return "queued" if job.wait_reason and "restarted" in (job.remarks or ()) else job.state
    return "waiting" if job.waits_for else PENDING_WORDS.get(job.phase or "", "starting")


def state_and_place(job: JobRow) -> str:
    """Return `state_word`, with a queued job's position in its owner's queue, as in "queued #2"."""
    word = state_word(job)
    return f"{word} #{job.place}" if word == "queued" and job.place else word


def state_counts(jobs: Sequence[JobRow]) -> dict[str, int]:
    """Count the running, queued, waiting and stuck jobs. A starting job counts as running."""
    counts = Counter(map(state_word, jobs))
    counts["running"] += counts["starting"]
    return {word: counts[word] for word in ("running", "queued", "waiting", "stuck")}


def where(job: JobRow, width: int = 0, retry: JobRow | None = None) -> str:
    """Return the column "where": `_place`, and remarks, as on restarts, priority and GPUs.

    `width` is that of the screen, or 0 if nothing is cut. `retry` is the job that has repeated this
    one, if any.
    """
    if retry and job.state == "failed":
        return f"retried as {short(retry.id)}"
    # `wait_reason` is the peer's own explanation of why the job makes no progress, if it has one.
    if job.phase in ("awaiting-machine", "interrupted") and not job.wait_reason:
        return f"no machine can run it: grid status {short(job.id)}"
    # A job with `--verify` counts the results on which several machines have agreed. `UNSET` stands
    # for a key that the peer's answer lacks.
    checked = job.verify.checked if job.verify else UNSET
    remarks = [] if checked is UNSET else [f"{checked:,} checked"]
    is_new = (running_s(job, time.time()) or 0) < FIRST_SAVE_S
    codes = [code for code in job.remarks or () if not (is_new and code == "no-snapshot")]
    remarks += [clean(code).replace("-", " ") for code in codes]
    if job.state in LIVE_STATES:
        if priority := job.priority:
            remarks.append(f"priority {priority}")
        if (gpus := job.gpus) and not job.wait_reason:
            remarks.append(f"{plural(gpus, 'GPU')} per task")
    place = _place(job, width)
    if not remarks:
        return place
    remarks_text = f"({', '.join(remarks)})"
    # A colon is followed by a reason, or by a command that users copy. The remarks are part of
    # neither, so they go first. On a narrow screen, they would push these out of sight.
    if ": " in place and (width >= WIDE or not width):
        return f"{remarks_text} {place}"
    return f"{place} {remarks_text}"


def _place(job: JobRow, width: int) -> str:
    """Return the column "where" without its remarks. It is unrelated to `job.place`.

    For a waiting job, the text gives the reason, and for a running job it lists the machines. For
    an ended job, it is a command that shows the error or the files, or else lists the machines too.
    That command has the job's id, since its name may mean a newer job that is not in the table.
    """
    state = job.state
    files = job.files
    machines = ", ".join(job.running_on or job.machines or ())
    if state in LIVE_STATES and job.waits_for:
        return f"waits for {', '.join(map(clean, job.waits_for))}"
    if state in LIVE_STATES and job.wait_reason:
        return job.wait_reason
    if job.phase == "queued":
        return "in the queue"
    if state in LIVE_STATES:
        return machines + (f" ({plural(job.failed, 'task')} failed)" if job.failed else "")
    if state == "removed":
        return f"removed {format_age(job.removed_s or None)}"
    # The job continued on both sides of a network split, and ended on both.
    if job.conflict:
        return f"ended twice: grid show {short(job.id)}"
    if state == "failed":
        # What a shell has printed went to its terminal, and not into its log.
        return f"why: grid {'status' if job.is_shell else 'logs'} {short(job.id)}"
    if not files:
        return machines
    # A command is useless once the table has cut it, so the id alone replaces a long folder name.
    folder = folder_name(job.name, job.id)
    if width and len(folder) > width // FOLDER_SHARE:
        folder = short(job.id)
    # A shell's count includes the edits that were sent into it, which a download leaves out.
    count = "files" if job.is_shell else plural(files, "file")
    return f"{count}: grid result {short(job.id)} -o {folder}"


def remark_lines(job: Description) -> Lines:
    """Return a line for each remark about how the job has run, such as its restarts."""
    return [
        [(clean(remark.text), "" if remark.code == SNAPSHOT_REMARK else "yellow")]
        for remark in job.remarks or ()
    ]


def reason_lines(job: Description, explanation: Explanation) -> Iterator[Line]:
    """Yield the first reasons why a job or its tasks wait, and a count of the others."""
    # A reason without tasks concerns a machine or the whole job, which is the greater surprise.
    reasons = sorted(explanation.reasons, key=lambda reason: reason.tasks > 0)
    yield from ([(reason.text or reason.code, "")] for reason in reasons[:REASONS_MAX])
    if more := reasons[REASONS_MAX:]:
        yield [(f"and {plural(len(more), 'more reason')}: grid explain {short(job.id)}", "dim")]


def is_quarantined(peer: Machine, jobs: Sequence[JobRow]) -> bool:
    """Return True if an unfinished job has barred a machine for a wrong result."""
    return any(
        peer.id in (job.verify.quarantined or ())
        for job in jobs
        if job.verify and job.state in LIVE_STATES
    )
