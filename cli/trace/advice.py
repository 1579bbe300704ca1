"""Finds what a user should know in a job's trace: a script that ran alone, and notable tasks.

A trace (`grid.protocol.reports.trace`) has a *lane* for each machine, which consists of *spans*,
periods of one kind of activity. To bound a lane's size, short neighbours are merged: one span then
stands for `count` activities, which took `busy_us` in all. Only slow, failed and running tasks have
a *row* (`TaskRun`) of their own. Nothing here does I/O.
"""

from __future__ import annotations

import math
from collections import Counter
from typing import Final

from cli.records import Advice, NotableTasks
from cli.trace.reading import LOST, JobTrace, PlacedLane
from grid.ipc.phrases import format_duration
from grid.ipc.wire import ACTOR_PREFIX
from grid.protocol.reports import trace as kinds

WAIT_MIN_S: Final = 2.5
"""Neither a script nor a task is named unless it took this long."""
SHARE_MIN: Final = 0.4
"""A script is named only if it ran alone for this share of the job's time."""
OUTLIER_RATIO: Final = 3.0
"""A task is slow if it took this many times as long as any other. Less is just uneven work."""
SCRIPT_STEP_MIN_US: Final = 20_000
"""Shorter steps of the script between two calls are the ordinary cost of making calls."""


def advice(trace: JobTrace) -> Advice | None:
    """Return advice to move work into tasks, if the script ran alone for much of the job's time."""
    # A plain script is meant to run alone.
    if not (trace.lanes and any(stage.total for stage in trace.job.stages)):
        return None
    # Each new leader runs the script again. The longest run shows what the script costs by itself.
    lane = max(trace.lanes, key=_alone_s)
    alone_s = _alone_s(lane)
    if alone_s < max(WAIT_MIN_S, SHARE_MIN * trace.seconds):
        return None
    text = (
        f"the script itself ran alone for {alone_s / trace.seconds * 100:.0f} % of the time "
        f"({format_duration(alone_s)} of {format_duration(trace.seconds)}). "
        "To spread that work too, move it into tasks"
    )
    return Advice("serial_script", text, lane.peer)


def _alone_s(lane: PlacedLane) -> float:
    """Return the least time for which the script worked here while none of its calls was open."""
    script_us = sum(
        span.busy_us
        for span in lane.spans(kinds.SCRIPT)
        if span.busy_us >= span.count * SCRIPT_STEP_MIN_US
    )
    # The script may merely have waited for these downloads.
    download_us = sum(span.busy_us for span in lane.spans(kinds.DOWNLOAD))
    return (script_us - download_us) / 1e6


def notable_tasks(trace: JobTrace) -> NotableTasks:
    """Return the running, lost and failed tasks, and say which are slow or on several machines."""
    # An actor's task is endless, and not slow.
    rows = [row for row in trace.tasks() if not row.function.startswith(ACTOR_PREFIX)]
    rows.sort(key=lambda row: -row.seconds)
    # The longest finished run of each function. Very short tasks have no row, so each function that
    # has finished any task (`f.tasks` counts them) starts at 0. The rows then overwrite that, the
    # longest last.
    longest_s = {f.name: 0.0 for lane in trace.lanes for f in lane.lane.functions if f.tasks}
    longest_s |= {row.function: row.seconds for row in reversed(rows) if row.state == kinds.DONE}
    running = [row for row in rows if row.state == kinds.RUNNING]
    # `slow` and `copied` are ordered sets. No task is slow until one of its function has finished.
    slow = {
        row.key: None
        for row in running
        if row.seconds > max(WAIT_MIN_S, OUTLIER_RATIO * longest_s.get(row.function, math.inf))
    }
    # A `LOST` task was running when its machine last answered, so that copy may still be running.
    places = {(row.key, row.peer) for row in rows if row.state in (kinds.RUNNING, LOST)}
    machine_counts = Counter(key for key, _ in places)
    copied = {row.key: None for row in running if machine_counts[row.key] > 1}
    notable = [row for row in rows if row.state in (kinds.RUNNING, LOST, kinds.FAILED)]
    return NotableTasks(notable, [*slow], [*copied])
