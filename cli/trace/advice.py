"""Says in one sentence where a job's time went, if its trace shows a cause. Nothing here does I/O.

An example is "one task took 40s of 45s: task 0:17, render(17), on laptop".

The input is a trace (`grid.protocol.reports.trace`), which consists of these parts:

- Each machine has a *lane*, its timeline. A *helper* is a machine that runs tasks for the leader.
- A lane consists of *spans*, periods of one kind of activity, such as a download. To bound a lane's
  size, short neighbours are *merged*: one span then stands for `count` activities, which took
  `busy_us` in all, and covers the pauses between them too.
- A *row* (`TaskRun`) is one run of one task. Only slow, failed and running tasks have rows.

Each `_charge_*` function *charges* one possible cause with the time for which the job waited for
it: the script with the time in which it ran alone, a task with the time in which no other task ran,
and a transfer with the time in which it left a machine's workers idle. `_Job` measures such
overlaps. The cause with the most time is named, provided that this time is long both in seconds and
as a share of the job's. Otherwise the job is healthy and gets no advice.

Suppose that a job takes 45 s. Its script runs alone for 3 s, all tasks run for 2 s, and task 0:17
goes on alone for 40 s. The threshold is 40 % of 45 s, or 18 s, and only that task exceeds it. Time
for which nothing is recorded, such as a wait behind another job, is charged to nothing, and so only
makes advice less likely.

Two causes don't show up as waiting, and have their own files. `growth.py` finds growing memory,
which is named first because it can end the job. `speeds.py` finds a slow machine, which is named
last because the other machines take over its tasks.

`notable_tasks` applies the same thresholds to the tasks that are running now.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from decimal import Decimal
from itertools import accumulate, chain, starmap
from typing import Final

from msgspec.structs import replace

from cli.display.text import fit, listed, one_line
from cli.records import Advice, NotableTasks, TaskKey, TaskRun
from cli.trace.growth import growths
from cli.trace.reading import LOST, JobTrace, PlacedLane, PlacedSpan
from cli.trace.speeds import slow_machines
from grid.ipc.phrases import format_duration, format_size, plural
from grid.ipc.wire import ACTOR_PREFIX
from grid.protocol.reports import trace as kinds
from grid.protocol.reports.trace import Span

WAIT_MIN_S: Final = 2.5
SHARE_MIN: Final = 0.4
"""A cause is named only if it took `WAIT_MIN_S`, and this share of the job's time."""
OUTLIER_RATIO: Final = 3.0
"""A task is slow if it took this many times as long as any other. Less is just uneven work."""
SCRIPT_STEP_MIN_S: Final = 0.02
"""Shorter steps of the script between two calls are the ordinary cost of making calls."""
TRANSFER_MIN_S: Final = 0.25
"""Shorter transfers consist mostly of round trips and writes to disk, whatever the link's rate."""
BACKLOG_MIN_S: Final = 1.0
"""Even on a fast link, a helper may always have results under way, since the leader acknowledges
them only when they are logged. They count as a transfer only if they wait this long.
"""
QUEUE_MIN_S: Final = 4.0
"""Results queue up if their transfers follow each other without a pause for this long."""
DENSE_SHARE: Final = 0.9
"""Transfers that fill this share of a period count as one long transfer."""
SLICES: Final = 400
"""The number of equal slices into which the job's time is cut, to find what overlaps."""
CALL_WIDTH_MAX: Final = 80

# A trace has only the text of a task's error, in the format that release 0.11.0 sends and stores.
_OUT_OF_MEMORY: Final = re.compile(rf"^[\w.]*MemoryError\b|{kinds.OUT_OF_MEMORY}", re.MULTILINE)
_Spans = Iterable[PlacedSpan]
_Transfers = list[PlacedSpan]
"""A `PlacedSpan` is a pair (lane, span). The lane is a `PlacedLane`, which wraps the machine's raw
record (`lane.lane`). `lane.period(span)` gives a span's start and end in seconds of the job.
"""
_Charges = Iterator[tuple[float, Advice]]
"""Causes of waiting, each with the seconds for which the job waited for it."""


def advice(trace: JobTrace) -> Advice | None:
    """Return the main reason why a job is slow, or None if its trace shows no such reason."""
    job = _Job(trace)
    main_cause = _memory_advice(job)
    if main_cause is None and job.seconds >= WAIT_MIN_S:
        charges = [
            *_charge_script(job),
            *_charge_slow_task(job),
            *_charge_transfers(job),
            *_charge_install(job),
        ]
        main_cause = (
            max(charges, key=lambda wait: wait[0])[1] if charges else _slow_machine_advice(job)
        )
    return main_cause and replace(main_cause, text=one_line(main_cause.text))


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


class _Job:
    """A trace, with the job's time cut into slices.

    A *profile* has a number for each slice, which says how many activities went on at once during
    that slice, on average.

    For example, with slices of 1 s, a script that runs for the first 3 s has the profile [1, 1, 1,
    0], and a download from 1.5 s to 4 s has [0, 0.5, 1, 1]. The script's time without a download is
    then `total(script, unless=download)`, which is 1 + 0.5 + 0 + 0 seconds. Taking the `min` of two
    profiles in each slice means "both", and the `max` means "either".
    """

    def __init__(self, trace: JobTrace) -> None:
        self.trace = trace
        self.seconds = trace.seconds
        self.tasks = trace.tasks()
        self.name = trace.name
        self._slice_s = max(self.seconds, 1e-3) / SLICES
        self.working = self.profile(trace.spans(*kinds.ROW_KINDS))
        """The profile of running tasks, over all machines. `ROW_KINDS` are the kinds of spans in
        which a worker runs tasks, whether or not those tasks have rows.
        """
        # The job has no leader between two LEAD spans, during a takeover. The time before the first
        # such span counts as led, because an earlier leader's lane may be missing.
        leads = [*trace.spans(kinds.LEAD)]
        first_s = min((lane.period(span)[0] for lane, span in leads), default=self.seconds)
        periods = [(0.0, first_s, 1.0), *((*lane.period(span), 1.0) for lane, span in leads)]
        self.led = [min(1.0, each) for each in self.profile_of(periods)]
        """The share of each slice during which the job had a leader."""
        self.counted_s = self.total(map(max, self.led, self.working))
        """The job's time without the gaps in which it had neither a leader nor a running task."""

    def profile(self, spans: _Spans) -> list[float]:
        """Return the profile of spans. A merged span's activity is spread evenly over it."""
        return self.profile_of(
            (*lane.period(span), span.busy_us / (span.end_us - span.start_us))
            for lane, span in spans
            if span.end_us > span.start_us
        )

    def profile_of(self, periods: Iterable[tuple[float, float, float]]) -> list[float]:
        """Return the profile of periods, which each have a start, an end and a level."""
        # `steps` has the change of level at each slice, so its running sum is the profile. A change
        # within a slice is divided between that slice and the next.
        steps = [0.0] * (SLICES + 2)
        for start_s, end_s, level in periods:
            for at_s, step in (start_s, level), (end_s, -level):
                index, part = divmod(min(at_s / self._slice_s, SLICES), 1)
                steps[int(index)] += step * (1 - part)
                steps[int(index) + 1] += step * part
        return [*accumulate(steps[:SLICES])]

    def total(self, profile: Iterable[float], unless: Iterable[float] = (0.0,) * SLICES) -> float:
        """Return the seconds in which an activity went on while the one in `unless` did not."""
        pairs = zip(profile, unless, strict=True)
        return self._slice_s * sum(min(a, 1) * max(0, 1 - b) for a, b in pairs)

    def matters(self, seconds: float, repeated_s: float = 0.0) -> bool:
        """Return True if a wait of `seconds` is long enough to be named as the cause.

        `repeated_s` is time that takeovers have added, and is left out of the job's time.
        """
        return seconds >= max(WAIT_MIN_S, SHARE_MIN * (self.counted_s - repeated_s))

    def share(self, seconds: float) -> str:
        """Format a part of the job's time, as in "40s of 45s"."""
        times = min(seconds, self.seconds), self.seconds
        return " of ".join(format_duration(each if each < 10 else round(each)) for each in times)

    def call(self, peer: str, task: TaskKey, function: str) -> str:
        """Describe a task, as in "task 0:17, render(17), on laptop"."""
        texts = (row.arguments for row in self.tasks if row.key == task)
        # Some of the task's rows may lack the arguments. `max` prefers any text to an empty one.
        arguments = max(texts, default="")
        call = fit(function + arguments, CALL_WIDTH_MAX)
        return f"task {task[0]}:{task[1]}, {call}, on {self.name(peer)}"


def _charge_script(job: _Job) -> _Charges:
    """Charge the script with the time in which it ran alone and was not downloading anything."""
    # A plain script is meant to run alone.
    if not any(stage.total for stage in job.trace.job.stages):
        return
    seconds_by_leader: dict[str, float] = defaultdict(float)
    for lane in job.trace.lanes:
        # In a SCRIPT span, the script ran while none of its calls was unfinished. Keep the spans
        # whose average step is longer than the ordinary cost of making a call.
        script_spans = [
            (lane, span)
            for _, span in lane.spans(kinds.SCRIPT)
            if span.busy_us >= span.count * SCRIPT_STEP_MIN_S * 1e6
        ]
        if script_spans:
            downloads = lane.spans(kinds.DOWNLOAD)
            seconds_by_leader[lane.peer] += job.total(
                job.profile(script_spans), unless=job.profile(downloads)
            )
    # Each new leader runs the script again. The longest run shows what the script costs by itself,
    # and the others are the cost of the takeovers.
    longest_s = max(seconds_by_leader.values(), default=0.0)
    all_s = sum(seconds_by_leader.values())
    if job.matters(longest_s, repeated_s=all_s - longest_s):
        percent = min(all_s / job.seconds, 1) * 100
        text = (
            f"the script itself ran alone for {percent:.0f} % of the time ({job.share(all_s)}). "
            "To spread that work too, move it into tasks"
        )
        yield (
            longest_s,
            Advice(
                "serial_script", text, max(seconds_by_leader, key=seconds_by_leader.__getitem__)
            ),
        )


def _charge_slow_task(job: _Job) -> _Charges:
    """Charge the longest task with the time in which only it ran, if no other is nearly as long."""
    # 1. Pick one run of each task: one that finished, or else the longest that is not lost. That
    # run sorts last, and so stays in the dictionary. Actors never end, and are left out.
    ranked = sorted(
        (row for row in job.tasks if not row.function.startswith(ACTOR_PREFIX)),
        key=lambda row: (row.state == kinds.DONE, row.state != LOST, row.seconds),
    )
    runs = sorted({row.key: row for row in ranked}.values(), key=lambda row: -row.seconds)
    # 2. The slowest task must be an outlier.
    if not runs or not _has_finished_comparable(job, slowest := runs[0]):
        return
    if len(runs) > 1 and slowest.seconds < OUTLIER_RATIO * runs[1].seconds:
        return
    # 3. Collect all of its runs, including those that were stopped. Subtracting their profile from
    # `job.working` leaves the profile of all other tasks.
    task = slowest.key
    periods = [
        (row.start_s, row.start_s + row.seconds, 1.0) for row in job.tasks if row.key == task
    ]
    # A STOPPED span is a run whose worker was ended, and (`stage`, `first`) names its task. If that
    # counted as a failure, the run also has a row, and is in `periods` already.
    periods += [
        (*lane.period(span), 1.0)
        for lane, span in job.trace.spans(kinds.STOPPED)
        if (span.stage, span.first) == task and not span.failed
    ]
    task_profile = job.profile_of(periods)
    alone_s = job.total(
        task_profile, unless=(max(0, a - b) for a, b in zip(job.working, task_profile, strict=True))
    )
    if job.matters(alone_s):
        took = "has taken" if slowest.state == kinds.RUNNING else "took"
        call = job.call(slowest.peer, task, slowest.function)
        task_s = slowest.seconds
        repeats = ""
        # If the job waited over a second longer than the picked run took, report all runs' time.
        if alone_s > task_s + 1:
            task_s = job.total(task_profile)
            repeats = ", in several runs"
        text = f"one task {took} {job.share(task_s)}{repeats}: {call}"
        yield alone_s, Advice("slow_task", text, slowest.peer, task)


def _has_finished_comparable(job: _Job, row: TaskRun) -> bool:
    """Return True if a task that compares with this one has finished.

    The first of several equal tasks would otherwise count as slow, and so would a job's only task.

    In a stage of several tasks, another task of that stage must have finished. A task that is alone
    in its stage is compared with the tasks of any function.
    """
    if sum(stage.total for stage in job.trace.job.stages) == 1:
        return False
    # The counts of finished tasks include this task if it is done. Comparing a count with `is_done`
    # (0 or 1) therefore asks whether any other task has finished.
    is_done = row.state == kinds.DONE
    stage = next((each for each in job.trace.job.stages if each.index == row.stage), None)
    function_totals = [function for lane in job.trace.lanes for function in lane.lane.functions]
    if stage is not None and stage.total > 1:
        if stage.done <= is_done:
            return False
        function_totals = [
            function for function in function_totals if function.name == row.function
        ]
    return sum(function.tasks for function in function_totals) > is_done


def _charge_transfers(job: _Job) -> _Charges:
    """Charge each kind of transfer with the time for which it left workers idle.

    There are three kinds, and each is grouped by the helper that it concerns:

    - `results`: the leader fetched large results from the helper, as the leader recorded it.
    - `uploads`: the helper waited for the leader to log its results, as the helper recorded it.
    - `downloads`: the helper fetched code, arguments or files.
    """
    results, uploads, downloads = (
        _long_transfers(job.trace, kind) for kind in (kinds.RESULTS, kinds.UPLOAD, kinds.DOWNLOAD)
    )
    # A helper's own record covers small results too, but it includes large results that the leader
    # never fetched. It is therefore used only where the leader has no record.
    uploads = {peer: spans for peer, spans in uploads.items() if peer not in results}
    for by_peer in results, uploads, downloads:
        # `peers` are the helpers that the advice will name, normally those that waited long.
        waits = {peer: _idle_s(job, peer, spans) for peer, spans in by_peer.items()}
        peers = [peer for peer, wait_s in waits.items() if job.matters(wait_s)]
        if not peers:
            # No single machine waited long, but they may have taken turns on one slow link. Judge
            # their transfers together. No lane belongs to the peer "", so `_idle_s` counts the time
            # in which no task ran anywhere.
            peers = [*by_peer]
            waits = {"": _idle_s(job, "", [*chain(*by_peer.values())])}
        if job.matters(wait_s := max(waits.values())):
            yield wait_s, _link_advice(job, peers, [*chain(*(by_peer[peer] for peer in peers))])


def _long_transfers(trace: JobTrace, kind: str) -> dict[str, _Transfers]:
    """Return the transfers that are long, alone or back to back, by the helper that they concern.

    The key is "" if the trace does not say which machine sent a result.
    """
    by_helper: dict[str, _Transfers] = defaultdict(list)
    # An upload's `wait_us` is the longest time for which one batch of results was under way.
    wait_min_us = BACKLOG_MIN_S * 1e6 if kind == kinds.UPLOAD else 0
    spans = ((lane, span) for lane, span in trace.spans(kind) if span.wait_us >= wait_min_us)
    for series in _long_series(spans, TRANSFER_MIN_S):
        lane, span = series[0]
        by_helper[_sender(lane, span) if kind == kinds.RESULTS else lane.peer] += series
    return by_helper


def _long_series(transfers: _Spans, least_s: float) -> Iterator[_Transfers]:
    """Yield the series of transfers that go on for `least_s` without a pause.

    A transfer continues a series if it is between the same machines, and starts exactly when the
    previous one ends. A span's `track` identifies the machine at the other end if the span is a
    transfer, and the worker if it is a span of tasks.
    """
    all_series: list[_Transfers] = []
    previous_end = None
    for lane, span in transfers:
        if previous_end != (lane.peer, span.track, span.start_us):
            all_series.append([])
        all_series[-1].append((lane, span))
        previous_end = lane.peer, span.track, span.end_us
    for series in all_series:
        busy_us = sum(span.busy_us for _, span in series)
        # A merged span may hide pauses. 100 transfers of 10 ms are one long transfer if they fill
        # a second (a dense series), but not if they are spread over a minute. A dense series must
        # therefore last `least_s` as a whole. In any other, the average transfer must.
        (_, first_span), (_, last_span) = series[0], series[-1]
        is_dense = busy_us >= DENSE_SHARE * (last_span.end_us - first_span.start_us)
        if busy_us >= (1 if is_dense else sum(span.count for _, span in series)) * least_s * 1e6:
            yield series


def _sender(lane: PlacedLane, span: Span) -> str:
    """Return the id of the machine that sent a transfer, or "" if that is not known."""
    if span.kind == kinds.UPLOAD:
        return lane.peer
    # `track` is an index into the lane's list of peer ids. An unknown peer has an empty id there,
    # and the slice is empty if the index is out of range.
    return b"".join(lane.lane.peers[span.track : span.track + 1]).hex()


def _idle_s(job: _Job, peer: str, transfers: _Transfers) -> float:
    """Return the time for which a machine's workers were idle during these transfers.

    A transfer of 10 s during which 3 of 4 workers had no task counts as 7.5 s. If the machine has
    no lane, the time counts only while no task ran anywhere.
    """
    # A transfer from a dead leader hangs until the takeover, which is not the link's fault.
    transfer_profile = [*map(min, job.profile(transfers), job.led)]
    lanes = [lane for lane in job.trace.lanes if lane.peer == peer]
    if not lanes:
        return job.total(transfer_profile, unless=job.working)
    task_spans = [each for lane in lanes for each in lane.spans(*kinds.ROW_KINDS)]
    # The `track` of a task's span identifies the worker that ran it.
    worker_count = len({span.track for _, span in task_spans}) or 1
    # Results queue up during a long, unbroken series of several transfers. The link is then the
    # bottleneck, and workers whose results only join that queue are as good as idle.
    queue_profile = job.profile(
        (lane, span)
        for series in _long_series(transfers, QUEUE_MIN_S)
        if sum(span.count for _, span in series) > 1
        for lane, span in series
        if span.kind != kinds.DOWNLOAD
    )
    # In each slice, `busy` workers ran tasks. Their work counts only for the part of the slice in
    # which no results were queuing, which is `1 - queued`.
    levels = zip(job.profile(task_spans), queue_profile, strict=True)
    return job.total(
        transfer_profile, unless=(busy / worker_count * (1 - queued) for busy, queued in levels)
    )


def _link_advice(job: _Job, peers: list[str], spans: _Transfers) -> Advice:
    """Describe the slow transfers `spans` of the helpers `peers`: direction, time and rate."""
    transfer_profile = job.profile(spans)
    # The job may have had several leaders. Name the one that led for most of the transfers' time.
    seconds_by_leader = {
        lane.peer: job.total(map(min, transfer_profile, job.profile([(lane, span)])))
        for lane, span in job.trace.spans(kinds.LEAD)
    }
    leader = max(
        (peer for peer in seconds_by_leader if seconds_by_leader[peer]),
        key=seconds_by_leader.__getitem__,
        default=None,
    )
    # All of `spans` have the same kind. Downloads go to the helpers, and results to the leader.
    _, first_span = spans[0]
    is_download = first_span.kind == kinds.DOWNLOAD
    leaders = [leader] if leader else []
    receivers = peers if is_download else leaders
    senders = [
        peer for peer in dict.fromkeys(starmap(_sender, spans)) if peer not in ("", *receivers)
    ]
    text = "sending arguments and files" if is_download else "sending results"
    for word, machines in ("from", senders), ("to", receivers):
        text += f" {word} {listed([*map(job.name, machines)])}" if machines else ""
    text += f" took {job.share(job.total(transfer_profile))}"
    # The rate counts only finished transfers, because only they have a size. Results that another
    # leader fetched are left out, because they crossed another link. Other traffic may have shared
    # the link, so the text says what it carried "of them".
    complete_spans = [
        (lane, span)
        for lane, span in spans
        if span.size and (span.kind != kinds.RESULTS or lane.peer == leader)
    ]
    if complete_s := job.total(job.profile(complete_spans)):
        moved_bytes = sum(span.size for _, span in complete_spans)
        rate = _rounded(moved_bytes * 8 / 1e6 / complete_s)
        text += f": the link carried {format_size(moved_bytes)} of them at {rate} Mbit/s"
    # If several machines wait, the end that they have in common is the likely cause.
    return Advice("slow_link", text, peers[0] if len(peers) == 1 and peers[0] else leader)


def _charge_install(job: _Job) -> _Charges:
    """Charge the installation of packages with the time in which nothing else went on."""
    if installs := [*job.trace.spans(kinds.INSTALL)]:
        others = job.profile(job.trace.spans(kinds.SCRIPT, kinds.DOWNLOAD))
        busy = [*map(max, job.working, others)]
        wait_s = job.total(job.profile(installs), unless=busy)
        if job.matters(wait_s):
            # Name only the machines for which the job has waited. Another may have taken longer
            # while tasks ran. Rounding drops the overlaps that only the slices' width causes.
            waits_s = Counter[str]()
            for lane, span in installs:
                waits_s[lane.peer] += round(job.total(job.profile([(lane, span)]), unless=busy))
            peers = [peer for peer, seconds in waits_s.most_common() if seconds] or [*waits_s]
            machines = listed([*map(job.name, peers)])
            text = f"installing the job's packages on {machines} took {job.share(wait_s)}"
            yield wait_s, Advice("install", text, peers[0])


def _memory_advice(job: _Job) -> Advice | None:
    """Name the largest growth of memory, or else a task that ran out of memory."""
    out_of_memory = {row.key: row for row in job.tasks if _OUT_OF_MEMORY.search(row.error)}
    stop_reason = "ran out of memory"
    growth = max(growths(job.trace, SHARE_MIN), key=lambda each: each.to_bytes, default=None)
    if growth is not None:
        sizes = f"from {format_size(growth.from_bytes)} to {format_size(growth.to_bytes)}"
        growth_text = f"grew in memory {sizes} within {format_duration(growth.seconds)}"
        if growth.task is None:
            worker = f"a worker on {job.name(growth.peer)}"
            return Advice(
                "memory", f"{worker} {growth_text}, over calls of {growth.function}", growth.peer
            )
        growth_text += f", and {stop_reason}" if growth.task in out_of_memory else ""
        call = job.call(growth.peer, growth.task, growth.function)
        return Advice("memory", f"one task {growth_text}: {call}", growth.peer, growth.task)
    # Name only the first such task.
    for task, row in out_of_memory.items():
        peak = f", at {format_size(row.peak_bytes)}" if row.peak_bytes else ""
        call = job.call(row.peer, task, row.function)
        return Advice("memory", f"a task {stop_reason}{peak}: {call}", row.peer, task)
    return None


def _slow_machine_advice(job: _Job) -> Advice | None:
    """Name the machine that is slowest at a function on which it spent much of the job's time."""
    for slow in sorted(slow_machines(job.trace), key=lambda each: each.others_s / each.task_s):
        if job.matters(job.total(job.profile(slow.spans))):
            text = (
                f"{job.name(slow.peer)} was {slow.task_s / slow.others_s:.1f} times slower than "
                f"the other machines: its {plural(slow.tasks, 'call')} of {slow.function} took "
                f"{_brief(slow.task_s)} each, and theirs {_brief(slow.others_s)}"
            )
            return Advice("slow_machine", text, slow.peer)
    return None


def _brief(seconds: float) -> str:
    return format_duration(seconds) if seconds >= 1 else f"{_rounded(seconds * 1e3)}ms"


def _rounded(number: float) -> str:
    """Format a number with two significant digits, and without an exponent."""
    return f"{Decimal(f'{number:.2g}'):f}"
