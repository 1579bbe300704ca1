"""`grid.windows`: read a batch, aggregate it in tasks, make a checkpoint, hand out what is
complete.

The checkpoint comes before the windows are handed out and has them in it. So nothing that the
script shows depends on what the source would answer a second time.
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
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from grid.api import calls
from grid.api.analysis.loop_state import LoopState
from grid.api.checkpoints import Loop
from grid.api.errors import warn
from grid.api.folders import folder, unsent_messages
from grid.api.session.current import attached
from grid.data.streams import files, kafka, tcp
from grid.data.streams.batch import Batch
from grid.data.streams.windowing import OpenWindows, Rules, Window, aggregate, seconds

CHUNK_RECORDS: Final = 4_000
"""For one task: some tens of milliseconds."""
UNSAVED_BATCHES_WARN: Final = 200
"""Then a stream without checkpoints says that the job's record keeps all of it."""


@dataclass
class _Progress:
    """All that a stream needs to go on. complete: windows that are to be handed out."""

    position: Any = None
    open: OpenWindows = field(default_factory=OpenWindows)
    complete: list[Window] = field(default_factory=list)
    late_told: int = 0


def windows(
    source: str | os.PathLike[str],
    parse: Callable[[Any], tuple[float | datetime, Any, Any] | None],
    *,
    size: float | timedelta,
    slide: float | timedelta | None = None,
    lateness: float | timedelta = 0,
    reduce: Callable[[Any, Any], Any] = operator.add,
    state: dict[Any, Any] | None = None,
    follow: bool = True,
    until: float | datetime = math.inf,
    tags: Iterable[str] = (),
    encoding: str | None = "utf-8",
) -> Iterator[Window]:
    """Yield a `Window` for each key and span of time that has events, once it is complete.

    source: a file, folder or pattern, "tcp://HOST:PORT" or "kafka://HOST:PORT/TOPIC". parse: turns
    a line or message into (time, key, value), or None to skip it; times are seconds or datetimes.
    size, slide: a window is `size` seconds long, and one begins every `slide` (default: `size`).
    lateness: seconds by which events may be out of order; later ones are counted on stderr. reduce:
    combines two values into a new one, and must be associative.

    state: a dict with everything that your loop keeps from one window to the next, `{}` if nothing.
    With it the stream makes checkpoints, and the dict is restored in place after a takeover.
    Without it the job's record keeps the whole stream.

    follow=False ends at the source's present end; `until` ends after the windows up to that time.
    tags: of the peers that can read the source. encoding=None hands bytes to `parse`.

    Raises ValueError for wrong arguments; while it runs, OSError if the source can't be read, and
    what `parse` and `reduce` raise.
    """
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
"""Gives a function that reads from a position on; None is the beginning."""


def _open(source: str, follow: bool, tags: Iterable[str], saved: bool) -> Source:
    read: Callable[[str, bool, Any], Batch] = files.read
    if source.startswith("tcp://"):
        if not saved:
            raise ValueError(
                f"{source} can't be read twice, so its stream needs checkpoints: pass state={{}}"
            )
        return tcp.Socket(source, follow)
    if source.startswith("kafka://"):
        read = kafka.read
    elif "://" in source:
        raise ValueError(
            f"{source} is no source of a stream: give a path, "
            "tcp://HOST:PORT or kafka://HOST:PORT/TOPIC"
        )
    elif (
        not os.path.isabs(source)
        and (session := attached()) is not None
        and unsent_messages.is_session(session.setup)
    ):
        # a notebook's own file
        source, tags = os.path.abspath(source), tuple(tags) or (f"peer:{session.setup.peer[:16]}",)
    elif (
        follow
        and folder.current is not None
        and os.path.abspath(source).startswith(folder.current.copy.root)
    ):
        raise ValueError(
            f"{source} is the job's own copy, which doesn't grow: give an absolute path, "
            "or follow=False"
        )
    once = calls.options(pure=False, tags=tags)
    return contextlib.nullcontext(
        lambda position: once.submit(read, source, follow, position).result()
    )


def _run(
    source: Source, rules: Rules, state: dict[Any, Any] | None, follow: bool, until_s: float
) -> Iterator[Window]:
    progress, loop = _Progress(), None
    if state is not None:
        loop = Loop((progress, state))
        variables = LoopState(sys._getframe(1), state)
        progress, saved = loop.state
        if saved is not state:
            state.clear()
            dict.update(state, saved)
    with source as read:
        for batches in itertools.count():
            yield from (window for window in progress.complete if window.end <= until_s)
            ended = progress.open.watermark_s >= until_s
            _report_late(progress, ended)
            if ended:
                return
            _advance(progress, rules, read(progress.position), follow)
            if loop is not None:
                if _may_save(variables, source):
                    loop.save((progress, state))
            elif batches == UNSAVED_BATCHES_WARN:
                warn(
                    "the job's record keeps all of this stream: "
                    "pass state={...} with what your loop remembers"
                )


def _may_save(variables: LoopState, source: Source) -> bool:
    """Warn of a variable that a checkpoint would lose. A socket needs its checkpoints all the
    same.
    """
    needed = isinstance(source, tcp.Socket)
    if name := variables.forgotten():
        harm = "which a takeover would reset" if needed else "so the stream makes no checkpoints"
        warn(
            f"the loop changes `{name}`, {harm}: write state[{name!r}] in its place",
            about=f"stream {name}",
        )
    return needed or not name


def _advance(progress: _Progress, rules: Rules, batch: Batch, follow: bool) -> None:
    starts = [
        (partition, at)
        for partition, records in batch.records.items()
        for at in range(0, len(records), CHUNK_RECORDS)
    ]
    if chunks := [batch.records[partition][at : at + CHUNK_RECORDS] for partition, at in starts]:
        for (partition, _), found in zip(
            starts, calls.map(partial(aggregate, rules), chunks), strict=True
        ):
            progress.open.add(rules, partition, found)
    progress.position = batch.position
    progress.complete = progress.open.close(
        rules, batch.behind, ended=not follow and not batch.behind
    )


def _report_late(progress: _Progress, ended: bool) -> None:
    """Say how many events were late: at the first, each time they have doubled, and at the end."""
    late = progress.open.late
    if late > progress.late_told and (ended or late >= 2 * progress.late_told):
        progress.late_told = late
        events = "1 event" if late == 1 else f"{late:,} events"
        print(
            f"grid: {events} came too late for a window{'' if ended else ' so far'}: raise lateness=",
            file=sys.stderr,
        )


def _duration(length: float | timedelta) -> float:
    return length.total_seconds() if isinstance(length, timedelta) else length
