"""Implements `grid tasks`, which lists the single tasks that a job's trace has recorded.

The trace is the timeline of what each machine did. It has a row for each running, slow or failed
task, and only counts the short ones.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from cli.display.console import console, stdout_width
from cli.display.text import Cells, Lines, cell_len, fit, fit_line, one_line, short, table_of
from cli.errors import UsageError
from cli.options import JSON, LAST_JOB, open_job
from cli.parameters import option
from cli.records import NotableTasks, TaskList, TaskRun
from cli.trace.reading import JobTrace, TraceReader
from grid.ipc.control_client import Client, ControlError
from grid.ipc.phrases import format_duration, format_size, plural
from grid.ipc.watching import task_notes
from grid.protocol.job import FINAL
from grid.protocol.reports.lane_recorder import FAILURES_MAX, SLOWEST_MAX, TEXT_CHARS_MAX
from grid.protocol.reports.trace import FAILED, RAISED, RETRIED, RUNNING
from grid.protocol.traits import Trait

if TYPE_CHECKING:
    from cli.ui.readers import JobReader

TERMINAL_TASKS_MAX: Final = 40
"""The most tasks that are listed on a terminal. A pipe and `--json` get all of them."""
MACHINE_WIDTH_MAX: Final = 20
"""The width to which machines' names are cut on a terminal, to leave room for the arguments."""
_STYLES: Final = {FAILED: "red", RAISED: "yellow", RETRIED: "yellow", RUNNING: "cyan"}


def tasks(
    job: str = LAST_JOB,
    failed: bool = option(
        help="List the tasks that failed after all retries, or the first of many."
    ),
    running: bool = option(help="List the tasks that are running now."),
    slowest: bool = option(help="List the slowest tasks first."),
    json: bool = JSON,
) -> None:
    """List a job's running, slow and failed tasks, with machine, time, memory and arguments."""
    if failed + running + slowest > 1:
        raise UsageError(
            "--failed, --running and --slowest can't be combined", "choose one of them"
        )
    with open_job(job) as (_, client, job_id):
        trace = TraceReader(job_id).read(client)
    if failed:
        state = FAILED
    elif running:
        state = RUNNING
    else:
        state = ""
    # An empty `state` selects all rows.
    rows = [row for row in trace.tasks() if state in ("", row.state)]
    if slowest:
        rows.sort(key=lambda row: -row.seconds)
    if json:
        console.record(TaskList(job_id, rows, trace.missing()))
        return
    width = stdout_width()
    shown_rows = rows[:TERMINAL_TASKS_MAX] if width else rows
    if shown_rows:
        console.lines(task_lines(shown_rows, width))
    if len(shown_rows) < len(rows):
        console.say(f"and {len(rows) - len(shown_rows):,} more, which --json or a pipe lists")
    # `missing_text` names the machines that worked on the job but are not in the trace.
    for note in filter(None, (_unlisted(trace, state, rows), trace.missing_text())):
        console.say(note, "dim" if rows else "")
    if first_failure := next((row for row in rows if row.state == FAILED), None):
        hint = (
            f"a task's output and traceback: "
            f"grid logs {short(job_id)} --task {task_name(first_failure)}"
        )
        # The job's tasks are shell commands, and not Python functions.
        if Trait.COMMANDS in trace.job.needs:
            hint = f"the commands' output: grid logs {short(job_id)}"
        console.note(f"to see {hint}")


def task_name(row: TaskRun) -> str:
    """Return the name by which `grid logs --task` knows a task."""
    return f"{row.stage}:{row.index}"


def read_notable(client: Client, reader: JobReader) -> NotableTasks:
    """Return a job's running and failed tasks, or none if its trace can't be had."""
    from cli.trace.advice import notable_tasks

    try:
        trace = reader.trace(client)
    except ControlError:
        return NotableTasks([], [], [])
    return notable_tasks(trace)


def task_summary(error: str) -> str:
    """Return what follows a traceback's frames, on one line. A message may have several lines."""
    traceback = task_notes.split(error)[0]
    _, has_frames, tail = traceback.rpartition("\n  File ")
    # `tail` has the last frame and the message. A frame's lines are indented, so the message begins
    # at the first line that is not.
    text = re.split(r"\n(?! )", tail, maxsplit=1)[-1] if has_frames else tail
    return fit(one_line(text), TEXT_CHARS_MAX)


def task_cells(row: TaskRun, width: int) -> Cells:
    memory = format_size(row.peak_bytes) if row.peak_bytes else ""
    return {
        "task": task_name(row),
        "state": (row.state, _STYLES.get(row.state, "")),
        "machine": fit(row.machine, MACHINE_WIDTH_MAX) if width else row.machine,
        "time": format_duration(row.seconds) if row.peer else "",
        "memory": memory,
        "call": one_line(row.function + row.arguments),
    }


def task_lines(rows: list[TaskRun], width: int) -> Lines:
    """Return the table, with each task's error below its row. A `width` of 0 means no limit."""
    titles, *body = table_of([task_cells(row, width) for row in rows])
    lines = [titles]
    for row, line in zip(rows, body, strict=True):
        lines.append(line)
        if error := task_summary(row.error):
            # A line is a list of (text, style) cells. The error starts below the second cell.
            indent = " " * cell_len(line[0][0])
            lines.append([(indent + error, "dim")])
    return [fit_line(line, width) for line in lines] if width else lines


def _unlisted(trace: JobTrace, state: str, rows: list[TaskRun]) -> str:
    """Say which of the tasks in `state` are not in `rows`, or why there are none."""
    job = trace.job
    failed_count = sum(stage.failed for stage in job.stages)
    if state == RUNNING:
        if job.state in FINAL:
            return "no task is running, since the job has ended"
        return "" if rows else f"no task is running. To see why: grid explain {short(job.id)}"
    listed_count = len({row.key for row in rows if row.state != RUNNING})
    if state == FAILED:
        if failed_count <= listed_count:
            return "" if rows else f"no task has failed in {one_line(job.name)}"
        limit_note = (
            f": only the first {FAILURES_MAX} are kept" if failed_count > FAILURES_MAX else ""
        )
        return (
            f"not listed: {failed_count - listed_count:,} of "
            f"{plural(failed_count, 'failed task')}{limit_note}"
        )
    ended_count = failed_count + sum(stage.done for stage in job.stages)
    if ended_count <= listed_count:
        return "" if rows else "the job has not run any task"
    return (
        f"not listed: {plural(ended_count - listed_count, 'task')}. Short tasks are only counted, "
        f"and each machine keeps its {SLOWEST_MAX} slowest and its first {FAILURES_MAX} failures"
    )
