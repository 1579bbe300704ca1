"""`grid.windows` and its main loop, which runs in the user's script.

Each round of the loop has four steps:

1. Read a batch of records from the source.
2. Parse and aggregate the records in parallel tasks.
3. Save a checkpoint, from which another machine can continue if this one fails (a takeover).
4. Yield the windows that are complete.

A source may return different records when it is read a second time. The checkpoint therefore
contains the windows that the latest batch completed, and is saved before they are yielded. After a
takeover, the script sees exactly the same windows again.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import operator
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

import grid
from grid.api.extension import (
    Forgotten,
    Loop,
    LoopState,
    attached,
    is_session,
    job_copy_root,
    plural,
    tell,
    warn,
)
from grid.data.streams import files, kafka, tcp
from grid.data.streams.batch import Batch
from grid.data.streams.windowing import NO_LAG, Lag, OpenWindows, Rules, Window, aggregate, seconds

CHUNK_RECORDS: Final = 4_000
"""The number of records that one task aggregates, which takes some tens of milliseconds."""
UNSAVED_BATCHES_WARN: Final = 200
"""The number of batches after which a stream without checkpoints prints a warning. Without
checkpoints, the job's log (its record of all calls and results) grows without limit.
"""
PLAUSIBLE_LAG_S: Final = 86_400
"""If events are out of order by more than this, beyond a window's size and lateness, one of their
times is probably wrong. A lateness that covered them would hold back every window for as long.
"""


@dataclass
class _Progress:
    """The state of a stream, as it is saved in a checkpoint."""

    position: Any = None
    open: OpenWindows = field(default_factory=OpenWindows)
    complete: list[Window] = field(default_factory=list)
    """The windows that the latest batch completed. They are yielded after the checkpoint."""
    late_told: int = 0
    """The number of late events that the latest warning reported."""


def windows(
    source: str | os.PathLike[str],
    parse: Callable[[Any], tuple[float | datetime, Any, Any] | None],
    *,
    size: float | timedelta,
    slide: float | timedelta | None = None,
    lateness: float | timedelta | None = None,
    reduce: Callable[[Any, Any], Any] = operator.add,
    state: dict[Any, Any] | None = None,
    follow: bool = True,
    until: float | datetime = math.inf,
    tags: Iterable[str] = (),
    encoding: str | None = "utf-8",
) -> Iterator[Window]:
    """Aggregate a stream of events, and yield a `Window` for each key and time window.

        for window in grid.windows("/var/log/app.log", parse, size=60, state={}):
            print(window.start, window.key, window.count, window.value)

    A window is yielded once an event arrives whose time is at least `lateness` past the window's
    end. Windows without events are never yielded.

    - `source` is the path of a file or folder, a glob pattern, `"tcp://HOST:PORT"` or
      `"kafka://HOST:PORT/TOPIC"`.
    - `parse` turns one line or message into `(time, key, value)`, or returns None to skip it. The
      time is a number of seconds since 1970 or a `datetime`. A `datetime` without a time zone is
      taken as UTC.
    - `size` is the length of a window, in seconds or as a `timedelta`.
    - `slide` is the time from the start of one window to the start of the next. It defaults to
      `size`, and a smaller value makes windows overlap.
    - `lateness` is the time by which events may be out of order. An event that arrives too late for
      a window is left out of it, and stderr reports the number of such events. The default is 0.
      With `follow=False` it is unlimited, so every event counts and all windows come at the end.
    - `reduce` combines two values into a new one, and must be associative. The default adds them.
    - `state` is a dict that holds everything your loop keeps from one window to the next. Pass `{}`
      if it keeps nothing. With `state`, the stream saves checkpoints, and the dict is restored in
      place when another machine takes the job over. Without `state`, the job's log (its record of
      all calls and results) keeps the whole stream. A TCP source requires `state`.
    - `follow` makes the stream wait for new events. With `follow=False`, the stream stops at the
      source's current end and yields all remaining windows.
    - `until` is an event time. The stream stops after the last window that ends at or before it.
    - `tags` are labels of machines. Only a machine that has all of them may read a file source or a
      Kafka source.
    - `encoding` is used to decode each record for `parse`, and invalid bytes are replaced. With
      `encoding=None`, `parse` receives bytes.

    The call raises ValueError for invalid arguments. Iterating raises OSError if the source can't
    be read, and any exception that `parse` or `reduce` raises.
    """
    if lateness is None:
        lateness = 0 if follow else math.inf
    rules = Rules(
        _duration(size),
        _duration(size if slide is None else slide),
        _duration(lateness),
        parse,
        reduce,
        encoding,
    )
    if not 0 < rules.slide_s <= rules.size_s < math.inf or not rules.lateness_s >= 0:
        raise ValueError("windows need 0 < slide <= size, and a lateness of 0 seconds or more")
    if state is not None and not isinstance(state, dict):
        raise ValueError(f"a stream's state must be a dict, not {type(state).__name__}")
    return _run(
        _open(os.fspath(source), follow, tags, state is not None),
        rules,
        state,
        follow,
        seconds(until),
    )


Source = contextlib.AbstractContextManager[Callable[[Any], Batch]]
"""A context manager whose value is a function. The function takes a position in the source and
returns the next batch.

The position None means the beginning of the source.
"""


def _open(source: str, follow: bool, tags: Iterable[str], has_checkpoints: bool) -> Source:
    """Return the reader for `source`. `has_checkpoints` says whether the stream is saved."""
    read: Callable[[str, bool, Any], Batch] = files.read
    if source.startswith("tcp://"):
        if not has_checkpoints:
            raise ValueError(
                f"{source} can't be read twice, so its stream needs checkpoints: pass state={{}}"
            )
        return tcp.Socket(source, follow)
    if source.startswith("kafka://"):
        read = kafka.read
    elif "://" in source:
        raise ValueError(
            f"{source} is not a supported stream source: give a path, "
            "tcp://HOST:PORT or kafka://HOST:PORT/TOPIC"
        )
    elif (
        not os.path.isabs(source)
        and (session := attached()) is not None
        and is_session(session.setup)
    ):
        # After `grid.connect`, a relative path names a file on the user's machine, so by default
        # only that machine's peer reads it.
        source = os.path.abspath(source)
        tags = tuple(tags) or (f"peer:{session.setup.peer[:16]}",)
    elif (
        follow
        and (copy_root := job_copy_root()) is not None
        and os.path.abspath(source).startswith(copy_root)
    ):
        raise ValueError(
            f"{source} names the job's own copy of the file, which doesn't grow: "
            "give an absolute path, or pass follow=False"
        )
    # `pure=False` keeps the grid from starting a second copy of a slow read.
    read_options = grid.options(pure=False, tags=tags)
    return contextlib.nullcontext(
        lambda position: read_options.submit(read, source, follow, position).result()
    )


def _run(
    source: Source, rules: Rules, state: dict[Any, Any] | None, follow: bool, until_s: float
) -> Iterator[Window]:
    """Run the stream's main loop. If there is a checkpoint, restore it and continue from there."""
    progress = _Progress()
    loop = None
    if state is not None:
        # A `Loop` saves checkpoints. Its `state` is the latest one, or else the value given here.
        loop = Loop((progress, state))
        # The calling frame runs the user's loop. `forgotten` will list those of its variables that
        # a checkpoint of `state` would not restore (see `_may_save`).
        loop_variables = LoopState(sys._getframe(1), state, state, is_stream=True)
        progress, saved_state = loop.state
        # A different object means that a checkpoint was restored.
        if saved_state is not state:
            state.clear()
            dict.update(state, saved_state)
    with source as read:
        for batch_number in itertools.count():
            yield from (window for window in progress.complete if window.end <= until_s)
            # The watermark is the event time up to which all windows are complete. It becomes
            # infinite when the source ends.
            ended = progress.open.watermark_s >= until_s
            _report_late(progress, rules, ended, follow)
            if ended:
                return
            _advance(progress, rules, read(progress.position), follow)
            if loop is not None:
                if _may_save(loop_variables.forgotten(state), source):
                    loop.save((progress, state))
            elif batch_number == UNSAVED_BATCHES_WARN:
                warn(
                    "this stream makes no checkpoints, so the job's log keeps all of its data: "
                    "pass state={...} with the values that your loop keeps between windows"
                )


def _may_save(forgotten: list[Forgotten], source: Source) -> bool:
    """Return whether to save a checkpoint. Warn if the user's loop changes a variable that is not
    stored in `state`.

    A takeover from a checkpoint would reset such a variable. Without a checkpoint, the loop runs
    again from its start and recomputes the variable. If the stream finds such a variable, it
    therefore saves no checkpoints. A TCP source is the exception: it can't be read again, so it
    always needs checkpoints.
    """
    needs_checkpoints = isinstance(source, tcp.Socket)
    for name, _, refers_to_state in forgotten:
        verb = "uses" if refers_to_state else "changes"
        # Example: "the loop changes `total`, which is reset if …: use state[...] instead".
        harm = (
            "which is reset if the script has to restart"
            if needs_checkpoints
            else "so the stream makes no checkpoints"
        )
        warn(
            f"the loop {verb} `{name}`, {harm}: use state[{name!r}] instead",
            about=f"stream {name}",
        )
    return needs_checkpoints or not forgotten


def _advance(progress: _Progress, rules: Rules, batch: Batch, follow: bool) -> None:
    """Aggregate `batch` in tasks, and update the position and the windows in `progress`."""
    starts = [
        (partition, start)
        for partition, records in batch.records.items()
        for start in range(0, len(records), CHUNK_RECORDS)
    ]
    if chunks := [
        batch.records[partition][start : start + CHUNK_RECORDS] for partition, start in starts
    ]:
        for (partition, _), chunk_result in zip(
            starts, grid.map(partial(aggregate, rules), chunks), strict=True
        ):
            progress.open.add(rules, partition, chunk_result)
    progress.position = batch.position
    # `behind` lists the source's partitions that may still have unread records. Windows stay open
    # until those have caught up.
    progress.complete = progress.open.close(
        rules, batch.behind, ended=not follow and not batch.behind
    )


def _report_late(progress: _Progress, rules: Rules, ended: bool, follow: bool) -> None:
    """Print the number of late events when a report is due. A report is due after the first late
    event, whenever the number has doubled, and when the stream ends.

    Without `follow`, raises ValueError instead if an event's time is implausible.
    """
    late = progress.open.late
    if late > progress.late_told and (ended or late >= 2 * progress.late_told):
        progress.late_told = late
        so_far = "" if ended else " so far"
        events = plural(late, "event")
        lag = progress.open.worst_lag
        report = f"{events} came too late for a window{so_far}{_cause(lag, rules)}"
        if not follow and _is_implausible(lag, rules):
            raise ValueError(report)
        tell(report)


def _is_implausible(lag: Lag, rules: Rules) -> bool:
    return lag[0] > PLAUSIBLE_LAG_S + rules.size_s + rules.lateness_s


def _cause(lag: Lag, rules: Rules) -> str:
    """Return the end of the report of late events: the event that was ahead, and what to do."""
    if lag == NO_LAG:
        return ""
    lag_s, clock_s = lag
    advice = "If both times are right, increase the lateness argument"
    if _is_implausible(lag, rules):
        advice = "If either time is wrong, let your parse function correct it or return None"
    return (
        f": an event at {_moment(clock_s)} had moved the stream's clock {lag_s:,.10g} s ahead of "
        f"the window that ends at {_moment(clock_s - lag_s)}. {advice}"
    )


def _moment(time_s: float) -> str:
    """Return an event time as a number and as a date, because a record may have either."""
    try:
        date = f"{datetime.fromtimestamp(time_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (ValueError, OverflowError, OSError):
        date = "not a date, if it counts seconds"
    return f"{time_s:.15g} ({date})"


def _duration(length: float | timedelta) -> float:
    return length.total_seconds() if isinstance(length, timedelta) else length
