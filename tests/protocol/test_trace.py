"""Tests that a lane of a trace stays small and keeps its sums, and that lanes combine."""

from __future__ import annotations

import random
import zlib
from itertools import pairwise

import pytest

from grid.protocol.codec import CodecError
from grid.protocol.reports import lane_recorder, trace
from grid.protocol.reports.lane_recorder import SPANS_MAX, LaneRecorder
from grid.protocol.reports.trace import PackedLane, Span, Task, Trace

ME = b"m" * 20


class Clock:
    now_s = 1_000.0

    def __call__(self):
        return self.now_s


def lane_of(recorder):
    return trace.unpack(recorder.pack(ME, "desk").data)


def run(recorder, clock, seconds, row=0, size=0):
    start_us = recorder.now_us()
    clock.now_s += seconds
    span = Span(trace.TASKS, row, start_us, recorder.now_us(), count=3, size=size, cpu_us=7)
    span.function = recorder.function("f")
    recorder.add(span)


@pytest.mark.slow
@pytest.mark.parametrize("rows", [1, 8, lane_recorder.ROWS_MAX])
def test_a_long_job_gets_coarser_but_keeps_its_sums_and_its_slow_task(rows):
    clock, rng = Clock(), random.Random(rows)
    recorder = LaneRecorder(clock)
    for number in range(20_000):
        is_slow = number == 5_000
        run(recorder, clock, 900 if is_slow else rng.random() / 10, number % rows, number)
        recorder.mark(trace.STEAL, rng.randbytes(20), 2)
    lane = lane_of(recorder)
    assert len(lane.spans) <= SPANS_MAX
    assert len(recorder.pack(ME, "desk").data) < 50_000
    spans = [span for span in lane.spans if span.kind == trace.TASKS]
    assert sum(span.count for span in spans) == lane.functions[0].tasks == 60_000
    assert sum(span.cpu_us for span in spans) == 140_000
    assert sum(span.busy_us for span in spans) == lane.functions[0].busy_us == lane.until_us
    assert max(span.size for span in spans) == 19_999
    assert sum(span.count for span in lane.spans if span.kind == trace.STEAL) == 40_000
    assert max(spans, key=lambda span: span.busy_us).count == 3
    assert all(a.end_us <= b.start_us for a, b in pairwise(spans) if a.track == b.track)


def test_overlapping_transfers_count_their_time_once_and_a_failed_one_moves_nothing():
    clock = Clock()
    recorder = LaneRecorder(clock)
    with recorder.during(trace.DOWNLOAD, size=100):
        clock.now_s += 1
        with recorder.during(trace.DOWNLOAD, size=20):
            clock.now_s += 1
        clock.now_s += 1
        assert sum(span.busy_us for span in lane_of(recorder).spans) == 3_000_000
    with pytest.raises(OSError, match="gone"), recorder.during(trace.DOWNLOAD, size=5):
        raise OSError("gone")
    spans = lane_of(recorder).spans
    assert (sum(s.busy_us for s in spans), sum(s.size for s in spans)) == (3_000_000, 120)


def test_a_clock_that_is_set_back_gives_no_negative_time():
    clock = Clock()
    recorder = LaneRecorder(clock)
    run(recorder, clock, 2)
    run(recorder, clock, -3_600)
    assert sum(span.busy_us for span in lane_of(recorder).spans) == 2_000_000


def test_the_slowest_tasks_and_the_first_failures_are_kept():
    recorder = LaneRecorder(Clock())
    for index in random.Random(1).sample(range(1_000), 1_000):
        recorder.add_task(Task(0, index, "f", trace.DONE, 0, index, arguments="x" * 10_000))
    for index in range(1_000):
        recorder.add_task(Task(1, index, "f", trace.FAILED, 0, 0, error="at\n" * 9_000 + "Oh"))
    tasks = lane_of(recorder).tasks
    assert sorted(task.index for task in tasks if task.stage == 0) == list(range(900, 1_000))
    assert [task.index for task in tasks if task.error.endswith("Oh")] == list(range(100))
    assert max(len(task.arguments + task.error) for task in tasks) == 2_000


def test_a_lane_gets_a_new_version_only_if_it_has_changed():
    clock = Clock()
    recorder = LaneRecorder(clock)
    first = recorder.pack(ME, "desk")
    clock.now_s += 1
    assert recorder.pack(ME, "desk", first) is first
    recorder.running = lambda: [Task(0, 4, "f", trace.RUNNING, 0, 10, row=0)]
    second = recorder.pack(ME, "desk", first)
    recorder.running = list
    third = recorder.pack(ME, "desk", second)
    assert first.version < second.version < third.version
    assert [len(trace.unpack(each.data).tasks) for each in (first, second, third)] == [0, 1, 0]


def test_a_trace_keeps_the_newest_lanes_that_fit():
    whole = Trace()
    for version in (2, 3, 1):
        whole.take(PackedLane((ME, 0), version, 0.0, b"lane"))
    assert [lane.version for lane in whole.newer_than({(ME, 0): 2})] == [3]
    assert whole.newer_than({(ME, 0): 3}) == []
    for number in range(1, 100):
        whole.take(PackedLane((ME, number), 1, 0.0, bytes(trace.PACKED_BYTES_MAX)))
    size = sum(len(lane.data) for lane in whole.lanes.values())
    assert trace.TRACE_BYTES_MAX - trace.PACKED_BYTES_MAX < size <= trace.TRACE_BYTES_MAX


@pytest.mark.parametrize("data", [b"", b"damaged", zlib.compress(bytes(1 << 24))], ids=len)
def test_an_invalid_lane_is_refused(data):
    with pytest.raises(CodecError):
        trace.unpack(data)


def test_download_that_two_callers_wait_for_counts_once():
    lane = LaneRecorder(lambda: 0.0)
    with (
        lane.during(trace.DOWNLOAD, size=7, blob=b"x"),
        lane.during(trace.DOWNLOAD, size=7, blob=b"x"),
    ):
        pass
    assert sum(span.size for span in trace.unpack(lane.pack(b"", "").data).spans) == 7
