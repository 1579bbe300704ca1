"""Finds the machines in a job's trace that took longer than the others for the same function.

A sample is a span of the trace (see `reading.py`), in which one machine ran one or more tasks.

A higher mean alone proves nothing, since a machine may just have drawn the long tasks. That happens
in two ways, and each has a check:

- By chance. A rank test (Mann and Whitney's) must find the difference too consistent for that.
- By position. Machines take ranges of tasks, and a task's cost often depends on its index. The
  machine must therefore also be slower where its ranges border on those of other machines.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from statistics import median_low
from typing import Final, NamedTuple

from cli.trace.reading import JobTrace, PlacedSpan
from grid.protocol.reports.trace import STOPPED, TASKS, Span

RATIO_MIN: Final = 2.0
"""A machine is slow if its tasks take this many times as long as the others', on average."""
BORDER_RATIO_MIN: Final = 1.5
"""The least ratio at the borders. It is lower, because it is measured on few tasks."""
DEVIATIONS_MIN: Final = 2.7
"""The least result of the rank test, in standard deviations. Chance reaches it once in 300."""


class SlowMachine(NamedTuple):
    """A machine's mean time for a task of one function, beside that of all other machines."""

    peer: str
    function: str
    tasks: int
    task_s: float
    others_s: float
    spans: list[PlacedSpan]


def slow_machines(trace: JobTrace) -> Iterator[SlowMachine]:
    """Yield each machine that is slow, once for each function at which it is."""
    spans_by_function: dict[str, dict[str, list[PlacedSpan]]] = defaultdict(
        lambda: defaultdict(list)
    )
    # Stopped tasks count too, since other machines finish most tasks of a very slow one.
    for lane, span in trace.spans(TASKS, STOPPED):
        if span.busy_us and not span.failed and span.function >= 0:
            spans_by_function[lane.function_of(span)][lane.peer].append((lane, span))
    for function, spans_by_peer in spans_by_function.items():
        sums = {peer: _sums(samples) for peer, samples in spans_by_peer.items()}
        all_tasks, all_s = map(sum, zip(*sums.values(), strict=True))
        suspects = []
        for peer, (tasks, busy_s) in sums.items():
            others_s = (all_s - busy_s) / max(all_tasks - tasks, 1)
            if 0 < RATIO_MIN * others_s <= busy_s / tasks:
                machine_spans = spans_by_peer[peer]
                suspects.append(
                    SlowMachine(peer, function, tasks, busy_s / tasks, others_s, machine_spans)
                )
        if suspects:
            yield from _confirmed(
                suspects,
                [sample for machine_spans in spans_by_peer.values() for sample in machine_spans],
            )


def _sums(samples: list[PlacedSpan]) -> tuple[int, float]:
    """Return the number of tasks in these spans, and their total time in seconds."""
    tasks = sum(span.count or 1 for _, span in samples)
    return tasks, sum(span.busy_us for _, span in samples) / 1e6


def _task_us(span: Span) -> float:
    return span.busy_us / (span.count or 1)


def _confirmed(suspects: list[SlowMachine], samples: list[PlacedSpan]) -> Iterator[SlowMachine]:
    """Yield the suspects that pass both the rank test and the comparison at range borders.

    `samples` holds all machines' spans for one function. A border lies between two spans of a stage
    that are neighbours in the order of tasks, but ran on different machines.
    """
    all_times = sorted(_task_us(span) for _, span in samples)
    border_ratios: dict[str, list[float]] = defaultdict(list)
    samples.sort(key=lambda each: (each[1].stage, each[1].first))
    for (lane, span), (next_lane, next_span) in pairwise(samples):
        if lane.peer != next_lane.peer and span.stage == next_span.stage:
            border_ratios[lane.peer].append(_task_us(span) / _task_us(next_span))
            border_ratios[next_lane.peer].append(_task_us(next_span) / _task_us(span))
    for suspect in suspects:
        suspect_times = sorted(_task_us(span) for _, span in suspect.spans)
        pairs = len(suspect_times) * (len(all_times) - len(suspect_times))
        # This is the U statistic: the pairs of spans in which the suspect's is the slower one.
        slower_pairs = sum(
            bisect_left(all_times, each) - bisect_left(suspect_times, each)
            for each in suspect_times
        )
        deviations = (slower_pairs - pairs / 2) / math.sqrt(pairs * (len(all_times) + 1) / 12)
        border_ratio = median_low(border_ratios[suspect.peer] or [0.0])
        if deviations >= DEVIATIONS_MIN and border_ratio >= BORDER_RATIO_MIN:
            yield suspect
