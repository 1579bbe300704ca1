"""Implements `grid status JOB`, which says on one screen how a job is doing.

It shows the most important parts of `grid show`, `grid explain` and `grid tasks`, and ends with the
commands that lead further.

A task is named STAGE:INDEX. It may have several *runs*, such as a retry, or a second copy on
another machine. The runs come from the job's trace, the record of what each machine did.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from msgspec import UNSET

from cli.commands.jobs import findings_of
from cli.commands.results import ending_lines
from cli.commands.watching.tasks import task_lines, task_name
from cli.display.jobs import LIVE_STATES, reason_lines, remark_lines, state_word
from cli.display.overview import upgrade_line
from cli.display.text import (
    Line,
    Lines,
    download_command,
    format_age,
    listed,
    one_line,
    short,
    unfolded,
    wrap_lines,
)
from cli.options import job_rows
from cli.records import NotableTasks, Notified, OfJob, TaskRun
from grid.ipc.answers.jobs import Description, Explanation, time_queued
from grid.ipc.control_client import Client, typed
from grid.ipc.phrases import format_duration, plural
from grid.peer import notification
from grid.peer.home import Home
from grid.protocol.traits import Trait

TASKS_MAX: Final = 3
"""One screen has room for this many runs of tasks plus one failure."""
NOTIFY_STATES: Final = {notification.WAITING: "has not run yet", notification.RUNNING: "is running"}


def job_status(home: Home, client: Client, job: str, width: int) -> tuple[list[Any], Lines]:
    """Return the parts of a job's JSON object, and its lines. A `width` of 0 means no limit."""
    explain_answer = client.call("explain", job=job)
    findings, remarks, tasks = findings_of(client, job)
    show_answer = client.call("show", job=job, reach=True)
    description = typed(Description, show_answer)
    explanation = typed(Explanation, explain_answer)
    lines = state_lines(client, description, explanation, tasks, _shell_state(client, description))
    if advice := upgrade_line(explanation.updates or ()):
        lines.append([(advice, "yellow")])
    lines += remarks
    if description.commit:
        lines.append([(_commit_text(description), "dim")])
    if notify_record := notification.load(home.path / notification.FOLDER / job):
        what = one_line(notify_record.failure) or NOTIFY_STATES.get(notify_record.state)
        lines.append(
            [(f"the command of --notify {what}", "yellow" if notify_record.failure else "dim")]
        )
    if width:
        lines = wrap_lines(unfolded(lines), width - 1)
    runs, failed = _table_rows(tasks)
    if rows := runs + failed:
        lines += [[], *task_lines(rows, width)]
    next_commands = [
        [(f"  {what:<22}", "dim"), (command, "")]
        for what, command in _next_commands(description, runs[:1] + failed[:1])
    ]
    notified = Notified(
        notify_record and notify_record.state, notify_record.failure if notify_record else ""
    )
    json_parts = [OfJob(job), show_answer, explain_answer, findings, tasks, notified]
    return json_parts, [*lines, [], *next_commands]


def _commit_text(job: Description) -> str:
    """Return the line that says from which Git commit a job was submitted."""
    text = one_line(f"commit {job.commit}")
    if job.git_branch:
        text += f" on {one_line(job.git_branch)}"
    if job.is_dirty is UNSET:
        return f"{text} (Git didn't tell in time whether files had changed)"
    return f"{text}, with uncommitted changes" if job.is_dirty else text


def _shell_state(client: Client, job: Description) -> str:
    """Return the tables' word for a running shell job, whose shell may be open on no machine."""
    if job.state != "running" or Trait.SHELLS not in job.needs:
        return ""
    return next((state_word(row) for row in job_rows(client.call("jobs")) if row.id == job.id), "")


def state_lines(
    client: Client,
    description: Description,
    explanation: Explanation,
    tasks: NotableTasks,
    word: str = "",
) -> Lines:
    """Say how far a job is and why it waits, or else how it has ended.

    `description` is the peer's answer to `grid show`. `word` replaces an unfinished job's state.
    """
    if description.state in LIVE_STATES:
        return [*_live_lines(description, explanation, word), *_slow_line(tasks)]
    return ending_lines(client, description.id, description)


def _table_rows(notable: NotableTasks) -> tuple[list[TaskRun], list[TaskRun]]:
    """Return the rows of the table of tasks, as (runs to watch, failed runs).

    The runs to watch are those of the first slow or copied tasks, or else of the longest-running
    task. The first failures fill the remaining room, which is always enough for one.
    """
    # `notable.tasks` has the longest runs first.
    longest = [row.key for row in notable.tasks if row.state == "running"][:1]
    keys = [*dict.fromkeys(notable.slow_tasks + notable.copied_tasks)][:TASKS_MAX] or longest
    runs = [row for key in keys for row in notable.tasks if row.key == key][:TASKS_MAX]
    failed = sorted(
        (row for row in notable.tasks if row.state == "failed"), key=lambda row: row.key
    )
    return runs, failed[: TASKS_MAX - max(len(runs) - 1, 0)]


def _live_lines(job: Description, explanation: Explanation, word: str) -> Iterator[Line]:
    """Yield the progress of a job that has not ended, and the reasons why its tasks wait."""
    since = f"started {format_age(job.started_s)}" if job.started_s else ""
    if queued := time_queued(job):
        since += f" after {queued} in the queue"
    yield [
        (f"{job.name} ({short(job.id)}) is {word or job.state}", "cyan"),
        (f", {since}" if since else f", submitted {format_age(job.submitted_s)}", ""),
        (f": {job.progress}" if job.progress else "", ""),
        (f", {format_duration(round(job.left_s))} left" if job.left_s else "", ""),
    ]
    yield from remark_lines(job)
    yield from reason_lines(job, explanation)


def _slow_line(tasks: NotableTasks) -> Iterator[Line]:
    """Yield a sentence that names the slow tasks, if there are any."""
    if names := [f"{stage}:{index}" for stage, index in tasks.slow_tasks]:
        subject = f"tasks {listed(names)} have" if names[1:] else f"task {names[0]} has"
        yield [(f"{subject} run far longer than any finished task", "yellow")]


def _next_commands(job: Description, rows: list[TaskRun]) -> Iterator[tuple[str, str]]:
    """Yield the commands that the user may want next, each after its purpose."""
    id_ = short(job.id)
    if job.state == "running" and Trait.SHELLS in job.needs:
        yield "return to it", f"grid shell {id_}"
    elif job.state == "running":
        yield "see where it is now", f"grid stack {id_}"
    # A resumable program's output goes only to the job's log. That of other tasks is kept only by
    # the leader, and `kept_on` lists the machines that can be reached.
    is_leader_away = job.kept_on and job.leader not in job.kept_on
    for row in () if Trait.RESUMABLE in job.needs or is_leader_away else rows:
        yield f"output of task {task_name(row)}", f"grid logs {id_} --task {task_name(row)}"
    has_several_tasks = sum(stage.total for stage in job.stages) > 1
    if has_several_tasks and any(stage.failed for stage in job.stages):
        yield "list failed tasks", f"grid tasks {id_} --failed"
    if job.state in LIVE_STATES:
        yield "follow it", f"grid logs -f {id_}"
        return
    # A traceback is on the job's stderr, which `grid result` doesn't print. A job that has failed
    # because of a dependency has never started, and has none.
    is_stopped_by_dependency = job.after and job.error and not job.started_s
    if job.state == "failed" and not is_stopped_by_dependency:
        yield "see its errors", f"grid logs {id_}"
    if job.files:
        yield f"get {plural(job.files, 'file')}", download_command(job.name, job.id)
    elif job.state != "failed":
        yield "get its output", f"grid result {id_}"
