"""Turns a job's trace into the JSON from which the page draws that job.

A trace has a lane (a timeline) for each machine, which consists of spans (periods of activity).
It may have 100,000 spans, and an open page asks for it every second. Spans are therefore passed on
as they were recorded, and `page/trace.js` arranges them in the browser.
"""

from __future__ import annotations

from typing import Final

import msgspec

from cli.display.jobs import reason_lines, remark_lines
from cli.records import TaskRun
from cli.trace.advice import advice
from cli.trace.reading import STALE_S, JobTrace, PlacedLane
from cli.ui.grid_view import JsonObject, job_row
from grid.ipc.answers.jobs import Explanation, JobRow
from grid.protocol.reports.trace import DONE
from grid.scheduler.summary import summary

TASKS_MAX: Final = 100
"""The most tasks in each state that the page lists. A trace may hold that many for each machine."""


def job_view(
    trace: JobTrace,
    row: JobRow | None = None,
    explanation: Explanation | None = None,
    retry: JobRow | None = None,
) -> JsonObject:
    """Return all that the page shows about a job, apart from its output and its files.

    `row` and `explanation` say whether and why an unfinished job waits, which its trace doesn't.
    `retry` is the job that has repeated it, if any.
    """
    lines = [*remark_lines(trace.job), *reason_lines(trace.job, explanation or Explanation([]))]
    job_advice = advice(trace)
    by_state: dict[str, list[TaskRun]] = {}
    for task in trace.tasks():
        by_state.setdefault(task.state, []).append(task)
    by_state.get(DONE, []).sort(key=lambda task: -task.seconds)
    shown_tasks = [task for tasks in by_state.values() for task in tasks[:TASKS_MAX]]
    styled_texts = [{"text": text, "style": style} for line in lines for text, style in line]
    task_counts = {state: len(tasks) for state, tasks in by_state.items()}
    return {
        "job": msgspec.to_builtins(trace.job),
        "row": job_row(row or summary(trace.job)),
        "retry": retry and retry.id,
        "lines": styled_texts,
        "advice": job_advice.text if job_advice else "",
        "missing": trace.missing_text(),
        "seconds": trace.seconds,
        "stale_s": STALE_S,
        "lanes": [_lane(each, trace) for each in trace.lanes],
        "tasks": [
            msgspec.to_builtins(task) | {"start_s": task.start_s - trace.queued_s}
            for task in shown_tasks
        ],
        "task_counts": task_counts,
    }


def _lane(placed: PlacedLane, trace: JobTrace) -> JsonObject:
    peers = [peer.hex() for peer in placed.lane.peers]
    return {
        "peer": placed.peer,
        "name": trace.name(placed.peer),
        "offset_s": placed.offset_s,
        "until_s": placed.until_s,
        "peers": [{"id": peer, "name": trace.name(peer)} for peer in peers],
        # These structs become arrays, with their fields in the order of `reports/trace.py`.
        "functions": msgspec.to_builtins(placed.lane.functions),
        "spans": msgspec.to_builtins(placed.lane.spans),
    }
