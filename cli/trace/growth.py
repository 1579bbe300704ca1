"""Finds the tasks and workers in a job's trace whose memory kept growing.

Each machine regularly records the memory of its largest busy worker. That series is cut wherever it
falls, and each piece is searched for a *rise*. Using much memory is healthy, and so is loading data
and then working on it. A rise therefore counts only if it passes through many levels, and lasts for
a good share of the task, or of the piece if it spans many tasks.

For example, a task whose memory climbs steadily from 100 MB to 2 GB is reported. One that jumps to
2 GB in a single allocation and stays there is not.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Final, NamedTuple

from cli.records import TaskKey
from cli.trace.reading import JobTrace, PlacedLane
from grid.protocol.reports.trace import MEMORY, TASKS, Span

GAIN_MIN_BYTES: Final = 100 << 20
RATIO_MIN: Final = 2.0
"""Memory must grow by `GAIN_MIN_BYTES`, and by this factor."""
RISE_MIN_S: Final = 3.0
"""A busy machine may need almost this long to fill a single large allocation."""
FALL_RATIO: Final = 0.75
"""A piece ends when the memory falls below this share of its last value."""
LEVELS_MIN: Final = 6
"""A rise's height is divided into ten levels, of which this many must have a sample. A few large
allocations skip most levels.
"""


class Growth(NamedTuple):
    """A rise of one worker's memory."""

    peer: str
    function: str
    task: TaskKey | None
    """The stage and index of the task that grew, or None if the worker grew from task to task."""
    from_bytes: int
    to_bytes: int
    seconds: float


def growths(trace: JobTrace, share_min: float) -> Iterator[Growth]:
    """Yield the rises that last for at least `share_min` of their task or piece."""
    usual_peaks: dict[str, float] = {}
    for lane in trace.lanes:
        for piece in _pieces(lane):
            if (growth := _rise(lane, piece, share_min)) is None:
                continue
            if growth.task is not None and growth.seconds < share_min * trace.seconds:
                # Many functions build up their result and then free it, in each of their tasks.
                # A rise that is short beside the job therefore needs an unusually high peak.
                if growth.function not in usual_peaks:
                    usual_peaks[growth.function] = _usual_peak(trace, growth.function)
                if growth.to_bytes < RATIO_MIN * usual_peaks[growth.function]:
                    continue
            yield growth


def _pieces(lane: PlacedLane) -> list[list[Span]]:
    """Split the memory samples in a machine's timeline (its lane) wherever the memory falls."""
    pieces: list[list[Span]] = []
    for span in lane.lane.spans:
        if span.kind == MEMORY:
            if not pieces or span.size < FALL_RATIO * pieces[-1][-1].size:
                pieces.append([])
            pieces[-1].append(span)
    return pieces


def _rise(lane: PlacedLane, piece: list[Span], share_min: float) -> Growth | None:
    """Return the growth within one piece of the memory series, or None if it doesn't qualify.

    The range from the lowest to the highest sample is divided into tenths. The rise ends at the
    first sample in the top tenth, and starts at the last earlier sample in the bottom tenth. It is
    attributed to the task that reached the top if that task began in the lower half of the range,
    and otherwise to the worker.
    """
    low = min(span.size for span in piece)
    high = max(span.size for span in piece)
    if high - low < GAIN_MIN_BYTES or high < RATIO_MIN * low:
        return None
    tenths = [min(9, 10 * (span.size - low) // (high - low)) for span in piece]
    end = tenths.index(9)
    start = max((index for index in range(end) if tenths[index] == 0), default=0)
    if len(set(tenths[start : end + 1])) < LEVELS_MIN:
        return None
    top_sample = piece[end]
    # In a memory sample, `stage` and `first` name the task that the worker was running.
    task_samples = [
        span for span in piece if (span.stage, span.first) == (top_sample.stage, top_sample.first)
    ]
    is_one_task = task_samples[0].size - low < (high - low) / 2
    samples = task_samples if is_one_task else piece
    rise_us = top_sample.end_us - piece[start].start_us
    if rise_us < max(RISE_MIN_S * 1e6, share_min * (samples[-1].end_us - samples[0].start_us)):
        return None
    peak = max(samples, key=lambda span: span.size)
    task = (top_sample.stage, top_sample.first) if is_one_task else None
    seconds = (peak.end_us - samples[0].start_us) / 1e6
    return Growth(lane.peer, lane.function_of(top_sample), task, low, peak.size, seconds)


def _usual_peak(trace: JobTrace, function: str) -> float:
    """Return the median peak memory of a function's finished tasks, or 0 if there are few."""
    peaks = [span.size for lane, span in trace.spans(TASKS) if lane.function_of(span) == function]
    return median(peaks) if len(peaks) > 2 else 0
