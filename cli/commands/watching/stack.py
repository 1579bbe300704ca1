"""Implements `grid stack`, which prints where a job's script and its running tasks are now.

The peer sends one answer for each machine that responded, and its final reply names the others. An
answer has the stack traces of the job's processes on that machine. Each process runs one task, or
else the script itself. The script of a batch job is the grid's own, and is not shown. Such a job's
tasks come with their commands' processes, and have threads only for a single Python program.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from cli.display.console import console
from cli.display.text import Line, Lines, listed, short
from cli.options import JSON, LAST_JOB, open_job
from cli.records import OfJob, Process, ScriptStack, Stacks, TaskStack, Thread
from grid.ipc.answers.watching import Place, Stacked
from grid.ipc.control_client import typed
from grid.ipc.phrases import format_duration, plural
from grid.protocol import codec
from grid.protocol.job import FINAL, PENDING
from grid.protocol.messages import MachineStacks
from grid.protocol.reports import stacks

TASKS_NAMED_MAX: Final = 5
"""The number of tasks that are named above a stack that they share. `--json` lists them all."""


def stack(job: str = LAST_JOB, json: bool = JSON) -> None:
    """Print where a job's script and its running tasks are now.

    Tasks that are at the same place are shown together. Commands are shown with their processes.
    The job keeps running.
    """
    with open_job(job) as (_, client, job_id):
        stream = client.stream("stack", job=job_id)
        answers = [
            (typed(Place, header), codec.decode(body, MachineStacks)) for _, header, body in stream
        ]
    omitted = sum(answer.omitted for _, answer in answers)
    job_stacks = Stacks(script=None, tasks=[], omitted=omitted, notes=[])
    is_batch = any(each.processes is not None for _, answer in answers for each in answer.stacks)
    for place, answer in answers:
        for process in answer.stacks:
            threads = msgspec.convert(process.threads, list[Thread], from_attributes=True)
            if (task := process.task) is None:
                job_stacks.script = ScriptStack(place.peer, place.machine, threads)
                continue
            call = task.stage, task.index, task.function, task.arguments
            seconds = task.elapsed_us / 1e6
            programs = msgspec.convert(
                process.processes, list[Process] | None, from_attributes=True
            )
            job_stacks.tasks.append(
                TaskStack(*call, place.peer, place.machine, seconds, threads, programs)
            )
    job_stacks.tasks.sort(key=lambda task: -task.seconds)
    attached_machines = [place.machine for place, answer in answers if answer.is_attached]
    job_stacks.notes += _notes(
        short(job_id), typed(Stacked, stream.result), job_stacks, attached_machines
    )
    if is_batch:
        job_stacks.script = None
    if json:
        console.record(OfJob(job_id), stream.result, job_stacks)
        return
    # A blank line separates the entries.
    if lines := [line for entry in _entries(job_stacks) for line in ([], *entry)][1:]:
        console.lines(lines)
    for note in job_stacks.notes:
        console.say_line([(note, "yellow" if lines else "")])


def _notes(job: str, answer: Stacked, job_stacks: Stacks, attached: list[str]) -> Iterator[str]:
    """Yield a sentence about each thing that can't be shown. `job` is the job's short id.

    `job_stacks` has the stacks that arrived. `attached` names the machine, if any, on which the
    script is the user's own process (`grid.connect()`).
    """
    state = answer.state
    missing = answer.missing
    if state in FINAL:
        yield f"job {job} has ended ({state}), so nothing of it runs. See: grid show {job}"
        return
    if state == PENDING and not job_stacks.script and not job_stacks.tasks and not attached:
        yield f"job {job} has not started yet. To see why, type: grid explain {job}"
        return
    if attached:
        yield (
            f"the script is not shown: it is a process of your own on {attached[0]}, which has "
            "called grid.connect()"
        )
    # The script runs on the job's leader. If that machine is missing, the loop below says so.
    elif not job_stacks.script and not any(each.leads for each in missing):
        yield f"the script is not running at the moment. To see why, type: grid explain {job}"
    if missing:
        what = "the script and the tasks" if any(each.leads for each in missing) else "the tasks"
        machines = listed([each.machine for each in missing], 10)
        yield f"{what} on {machines} are not shown: there was no answer"
    if job_stacks.omitted:
        yield f"the stacks of {plural(job_stacks.omitted, 'task')} are too large to be shown"
    elif not job_stacks.tasks and not missing:
        yield "no task is running"


def _entries(job_stacks: Stacks) -> Iterator[Lines]:
    """Yield the lines for the script, and then for each group of tasks with the same stack."""
    if script := job_stacks.script:
        yield [[(f"The script, on {script.machine}", "bold")], *_threads(script.threads)]
    groups: dict[object, list[TaskStack]] = {}
    for row in job_stacks.tasks:
        places = tuple((*thread.frames, thread.waits_for) for thread in row.threads)
        # The processes of two commands are never the same.
        command = row.index if row.processes else None
        groups.setdefault((row.function, places, command), []).append(row)
    for rows in groups.values():
        lines: Lines = [_heading(row) for row in rows[:TASKS_NAMED_MAX]]
        if unnamed_rows := rows[TASKS_NAMED_MAX:]:
            machines = listed(list(dict.fromkeys(row.machine for row in unnamed_rows)))
            lines.append(
                [(f"and {plural(len(unnamed_rows), 'more task')}", "bold"), (f" on {machines}", "")]
            )
        first = rows[0]
        if first.threads or first.processes is None:
            lines += _threads(first.threads)
        if first.processes == []:
            lines.append([("  No process runs. The command is about to start, or has ended.", "")])
        for process in first.processes or ():
            lines.append([(f"  Process {process.pid}: {process.name}, {process.state}", "")])
        yield lines


def _heading(row: TaskStack) -> Line:
    call = row.function + row.arguments
    where = f" on {row.machine}, running for {format_duration(row.seconds)}"
    return [(f"Task {row.stage}:{row.index}", "bold"), (f" {call}", "cyan"), (where, "")]


def _threads(threads: list[Thread]) -> Iterator[Line]:
    if not threads:
        yield [
            ("  The process did not answer. It may be suspended, or stuck in the kernel.", "yellow")
        ]
    for thread in msgspec.convert(threads, list[stacks.Thread], from_attributes=True):
        indent = "" if thread.name == stacks.MAIN else "  "
        if indent:
            yield [(f"  {thread.title}:", "dim")]
        yield from ([(indent + line, "")] for line in thread.lines())
