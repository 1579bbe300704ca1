"""Measures how fast the page opens and redraws a job of a million tasks on 100 machines.

The machines are simulated, but their lanes are recorded by the product's own recorder, and each is
full. The time to open counts all from the packed lanes to the first picture: unpacking, the advice,
the JSON, and Chromium's loading of the report, which is the same page as that of `grid ui`.
"""

from __future__ import annotations

import argparse
import random
import statistics
import tempfile
import time
from pathlib import Path

from cli.trace.reading import JobTrace, PlacedLane
from cli.ui.job_view import job_view
from cli.ui.report import report_html
from grid.ipc.answers.jobs import Description
from grid.ipc.control_client import typed
from grid.protocol.reports import trace
from grid.protocol.reports.lane_recorder import SLOWEST_MAX, SPANS_MAX, LaneRecorder
from grid.protocol.reports.trace import PackedLane, Span, Task
from tests.cli.watching.browser import CHROMIUM, NO_CHROMIUM, chromium

FUNCTIONS = ("load", "simulate", "score")
WORKERS = 8
REDRAWS = """() => {
  // Reading a pixel makes the browser finish the painting, which it would otherwise put off.
  const timed = (change) => {
    const began = performance.now();
    change();
    timeline.draw();
    timeline.context.getImageData(0, 0, 1, 1);
    return performance.now() - began;
  };
  const changes = [
    () => (timeline.plot.scrollTop += 150),
    () => timeline.zoom(2),
    () => timeline.pan(0.1),
    () => timeline.zoomToFit(),
  ];
  return Array.from({ length: 40 }, (_, index) => timed(changes[index % changes.length]));
}"""


def full_lane(number: int, tasks: int) -> PackedLane:
    """Return the lane of a machine that has run this many tasks, in the most spans that fit."""
    chance, now_s = random.Random(number), 0.0
    recorder = LaneRecorder(lambda: now_s)
    ends_us, count = [0] * WORKERS, tasks // SPANS_MAX
    for position in range(SPANS_MAX):
        row, stage = position % WORKERS, position * len(FUNCTIONS) // SPANS_MAX
        busy_us, first = int(count * chance.uniform(5e4, 15e4)), number * tasks + position * count
        start_us = ends_us[row] + chance.randrange(50_000)
        ends_us[row] = start_us + busy_us
        span = Span(trace.TASKS, row, start_us, ends_us[row], busy_us, count)
        span.size, span.cpu_us = chance.randrange(40 << 20, 60 << 20), int(0.9 * busy_us)
        span.function, span.stage, span.first = recorder.function(FUNCTIONS[stage]), stage, first
        recorder.add(span)
        if position % (SPANS_MAX // SLOWEST_MAX) == 0:
            task = Task(stage, first, FUNCTIONS[stage], trace.DONE, start_us, busy_us // count)
            task.arguments = f"'part-{first}.parquet', seed={chance.getrandbits(32)}"
            recorder.add_task(task)
    now_s = max(ends_us) / 1e6
    return recorder.pack(number.to_bytes(20), f"node-{number:02}")


def report_of(packed: list[PackedLane], tasks: int) -> str:
    """Return the report of a finished job that has these lanes."""
    lanes = [PlacedLane(each.key[0].hex(), 0.0, trace.unpack(each.data)) for each in packed]
    stage = {"index": 0, "name": "all", "total": tasks, "done": tasks, "failed": 0, "open": False}
    job = {"id": "0" * 40, "name": "million.py", "state": "finished", "owner_name": "you@laptop"}
    job |= {"submitted_s": time.time(), "leader": lanes[0].peer, "peers": {}, "stages": [stage]}
    view = job_view(JobTrace(typed(Description, job), lanes))
    return report_html(view, {"stdout": "", "stderr": ""}, {"files": [], "total": 0})


def main(words: list[str]) -> None:
    """Print the trace's size, and the times to open and to redraw."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks page", description=__doc__)
    parser.add_argument("--machines", type=int, default=100)
    parser.add_argument("--tasks", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--screenshot", type=Path, help="save a picture of the page here")
    arguments = parser.parse_args(words)
    if CHROMIUM is None:
        raise SystemExit(NO_CHROMIUM)
    packed = [
        full_lane(n, arguments.tasks // arguments.machines) for n in range(arguments.machines)
    ]
    print(f"trace   {sum(len(lane.data) for lane in packed) / 1e6:.1f} MB")
    built_s, opened_s, redraws_ms = [], [], []
    with tempfile.TemporaryDirectory() as folder, chromium() as browser:
        path = Path(folder, "report.html")
        for _ in range(arguments.rounds):
            with browser.new_page(viewport={"width": 1920, "height": 1080}) as page:
                began_s = time.perf_counter()
                path.write_text(report_of(packed, arguments.tasks), "utf-8")
                built_s.append(time.perf_counter() - began_s)
                page.goto(path.as_uri())
                page.evaluate("new Promise((end) => requestAnimationFrame(() => setTimeout(end)))")
                opened_s.append(time.perf_counter() - began_s)
                if arguments.screenshot:
                    page.screenshot(path=arguments.screenshot)
                redraws_ms += page.evaluate(REDRAWS)
        print(f"report  {path.stat().st_size / 1e6:.1f} MB")
    median = statistics.median
    print(f"open    {median(opened_s):.2f} s, of which {median(built_s):.2f} s are in Python")
    print(f"redraw  {median(redraws_ms):.0f} ms, and {max(redraws_ms):.0f} ms at most")
