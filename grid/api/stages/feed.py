"""Takes the items of a `grid.map` from its iterables and adds them to the map's `MapStage`.

The stage pickles the items into segments and sends them to the peer. A segment holds the arguments
of consecutive tasks. The input may be endless or may block, so it is read gradually and with
bounded memory:

- Built-in collections and NumPy arrays can't block. The calling thread feeds them for up to
  `CALLER_S`, and a background thread feeds the rest. Any other iterable is fed by a background
  thread from the start.
- An iterator may yield the same object repeatedly and change it in between. Each item is therefore
  pickled before the next is requested. Only numbers, which can't change, are pickled in batches.
- Feeding pauses at the peer's request. Once the caller has begun to read results, feeding also
  pauses if the caller falls more than `AHEAD_TASKS_MAX` tasks behind.
"""

from __future__ import annotations

import contextvars
import time
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from grid.api.call_types import DICTS, Deadline, Iterables
from grid.api.errors import GridError
from grid.api.stages.map_stage import SEGMENT_TASKS_MAX, MapStage
from grid.api.stages.stage import SEGMENT_BYTES

CALLER_S = 0.005
"""The time for which `map` feeds in the calling thread. A short map finishes feeding within this
time, and so avoids the 0.1 ms that starting a thread costs.
"""
AHEAD_TASKS_MAX = 1 << 18
"""The maximum number of outstanding tasks. A task is outstanding from when it is sent until the
caller reads its result. Without a limit, an endless input would fill the peer's disk.
"""
FIRST_BATCH_ITEMS = 1
"""The size of the first batch of numbers from an iterator. It is small so that work starts at once.
Each later batch is `BATCH_GROWTH` times as large, up to half a full segment.
"""
BATCH_GROWTH = 16
GROUP_ITEMS = 64
"""This many items of a sequence share the cost of taking the stage's lock and reading the clock."""
NUMBERS = frozenset({int, float, bool, complex, type(None)})
_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
_SIZED: tuple[type, ...] = (set, frozenset, *DICTS, str, bytes, bytearray, deque, *_VIEWS)
_COPY_ITEMS_MAX = 100_000


def start(stage: MapStage, iterables: Iterables) -> None:
    """Begin to feed `stage` from `iterables`, and leave what remains to a background thread.

    If `iter()` fails for an input, the stage is cancelled and the error is raised. Later errors of
    the input are raised to the caller after the results of the preceding items.
    """
    sequences = [each for each in map(_as_sequence, iterables) if each is not None]
    if len(sequences) == len(iterables):
        stage.expected = min(map(len, sequences))
        try:
            next_position = _feed_sequences(stage, sequences, 0, time.monotonic() + CALLER_S)
        except GridError:
            raise
        except Exception as error:
            # `closed` is an action: it ends the stage's input, with an error or else with None.
            stage.closed(error)
            return
        if next_position < 0:
            return
        work: Any = lambda: _feed_sequences(stage, sequences, next_position, None)  # noqa: E731
    else:
        try:
            iterator = iter(iterables[0]) if len(iterables) == 1 else zip(*iterables, strict=False)
        except BaseException:
            stage.cancel("its input can't be iterated")
            raise
        work = lambda: _feed_iterator(stage, iterator)  # noqa: E731
    feed = partial(contextvars.copy_context().run, _run, stage, work)
    # If Python refuses to start a thread, the calling thread feeds everything.
    if stage.session.start_thread(f"grid-feed-{stage.number}", feed) is None:
        feed()


def _run(stage: MapStage, work: Any) -> None:
    """Run the feeding function `work`, and pass its error on to the reader of the results."""
    try:
        work()
    except GridError as error:
        if stage.session.error is None:
            _close(stage, error)
    except BaseException as error:
        _close(stage, error)


def _close(stage: MapStage, error: BaseException) -> None:
    try:
        stage.closed(error)
    except GridError:
        stage.fail(
            stage.session.error
            or GridError("the grid went away: check this machine with grid doctor")
        )


def _as_sequence(iterable: Any) -> Sequence[Any] | None:
    """Return the input as a sequence, or None if it is unsuitable.

    Slicing the returned sequence never blocks or runs user code.
    """
    kind = type(iterable)
    if kind is list or kind is tuple or kind is range:
        return iterable  # type: ignore[no-any-return]
    if kind in _SIZED and len(iterable) <= _COPY_ITEMS_MAX:
        return tuple(iterable)
    if (
        kind.__module__ == "numpy"
        and kind.__name__ == "ndarray"
        and iterable.ndim
        and not iterable.dtype.hasobject
    ):
        return iterable  # type: ignore[no-any-return]
    return None


def _feed_sequences(
    stage: MapStage, sequences: list[Sequence[Any]], position: int, deadline: Deadline
) -> int:
    """Feed the items from `position` on. Return the position to continue at, or -1 if none is left.

    With a `deadline`, this returns when the time is up or feeding must pause. Without one, it waits
    during pauses.

    The input is taken in chunks, each of which is added in one of three ways:

    - A slice of a range, or of an array with small rows, is pickled whole as one segment
      (`as_slices`). The length that fits is known in advance.
    - A chunk that holds only numbers is pickled whole too. The first length is a guess, and each
      chunk's size corrects it so that the next takes about `SEGMENT_BYTES`.
    - Anything else, including the tuples of several inputs, is added item by item. The stage then
      decides where segments end.
    """
    only_input = sequences[0] if len(sequences) == 1 else None
    as_slices = (
        only_input is not None
        and type(only_input) not in (list, tuple)
        and _has_small_items(only_input)
    )
    default_length = SEGMENT_TASKS_MAX if as_slices else 4096
    if as_slices and not isinstance(only_input, range):
        default_length = max(1, SEGMENT_BYTES * 3 // 4 // _row_bytes(only_input))
    # A stage is `over` once it has finished, failed or been cancelled.
    while not stage.over:
        if not _may_go_on(stage, wait=deadline is None) or (
            deadline is not None and time.monotonic() > deadline
        ):
            return position
        # A rerun of the script must end each segment where the earlier run did. `tasks_until_cut`
        # is the distance to that point, or 0 if there is none to reproduce.
        chunk_length = stage.tasks_until_cut or default_length
        if only_input is not None:
            chunk = only_input[position : position + chunk_length]
        else:
            slices = [sequence[position : position + chunk_length] for sequence in sequences]
            chunk = list(zip(*slices, strict=False))
        if not len(chunk):
            stage.closed(None)
            return -1
        if as_slices or (only_input is not None and _is_batch(stage, chunk)):
            is_last = len(chunk) < chunk_length
            size = stage.add_batch(chunk if type(chunk) is not tuple else list(chunk), is_last)
            if is_last:
                stage.closed(None)
                return -1
            if not as_slices:
                default_length = max(1, min(SEGMENT_TASKS_MAX, SEGMENT_BYTES * len(chunk) // size))
            position += len(chunk)
        else:
            position = _feed_chunk(stage, chunk, position, deadline)
    return -1


def _feed_chunk(stage: MapStage, chunk: Sequence[Any], position: int, deadline: Deadline) -> int:
    """Add items until a pause or the deadline. Return the position to continue at."""
    added = 0
    while added < len(chunk):
        added += stage.add(*chunk[added : added + GROUP_ITEMS])
        # The segment is empty if an item has completed one. Feeding pauses only at such points.
        if stage.is_segment_empty and not _may_go_on(stage, wait=deadline is None):
            break
        if deadline is not None and time.monotonic() > deadline:
            break
    return position + added


def _is_batch(stage: MapStage, chunk: Sequence[Any]) -> bool:
    """Return whether `chunk` can be pickled at once, as a segment of its own.

    The chunk must hold only numbers. Sending it this way ends the current segment early. A script
    that is run again after a failure must reproduce the segments of its earlier run. In such a
    rerun, the chunk can therefore be sent this way only if the current segment is complete
    (`stage.is_segment_empty`).
    """
    return NUMBERS.issuperset(map(type, chunk)) and (
        stage.is_segment_empty or not stage.tasks_until_cut
    )


def _has_small_items(sequence: Any) -> bool:
    """Return whether a range or array has items small enough to be sent in slices."""
    return type(sequence) is range or _row_bytes(sequence) < SEGMENT_BYTES // 2


def _row_bytes(array: Any) -> int:
    return max(1, int(array[:1].nbytes))


def _feed_iterator(stage: MapStage, iterator: Iterator[Any]) -> None:
    """Feed an iterator's leading numbers in batches, and all later items one by one."""
    # The iterator may block while items are still unsent. As long as this flag is set, the
    # session's flusher thread therefore keeps coming back to send them.
    stage.waits_for_input = True
    stage.session.flusher.soon(stage)
    try:
        first_non_number = _feed_numbers(stage, iterator)
        if first_non_number is not _END:
            stage.add(first_non_number)
            stage.send_soon()
            for item in iterator:
                stage.add(item)
                if stage.is_segment_empty and not _may_go_on(stage, wait=True):
                    return
    finally:
        stage.waits_for_input = False
    stage.closed(None)


_END = object()


def _feed_numbers(stage: MapStage, iterator: Iterator[Any]) -> Any:
    """Feed items for as long as they are numbers. Return the first other item, or else `_END`."""
    batch_size = remaining_items = FIRST_BATCH_ITEMS
    append = stage.pending_numbers.append
    for item in iterator:
        if type(item) not in NUMBERS:
            stage.pickle_numbers()
            return item
        append(item)
        remaining_items -= 1
        if not remaining_items:
            stage.pickle_numbers()
            stage.send_soon()
            batch_size = remaining_items = min(batch_size * BATCH_GROWTH, SEGMENT_TASKS_MAX // 2)
            if not _may_go_on(stage, wait=True):
                return _END
    stage.pickle_numbers()
    return _END


def _may_go_on(stage: MapStage, wait: bool) -> bool:
    """Return whether more items may be added.

    If `wait` is true, this blocks during a pause, so False means that the stage has ended.
    """
    if _must_pause(stage):
        if not wait:
            return False
        stage.session.wait(stage.changed, lambda: stage.over or not _must_pause(stage))
    return not stage.over


def _must_pause(stage: MapStage) -> bool:
    """Return True if the peer has asked for a pause, or the caller has fallen too far behind."""
    return stage.held or (stage.reading and stage.sent - stage.delivered > AHEAD_TASKS_MAX)
