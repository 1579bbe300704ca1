"""Chooses which messages of a Kafka topic go into a batch, when there are more than fit.

A window is complete only once every partition with unread messages has passed its end. If batches
took messages as they arrive, a backlog would be read one partition after another. No window would
be complete before the last partition, and all windows would be in memory until then.

A read doesn't know the events' times, because only the user's `parse` can tell them. It therefore
sorts the fetched messages in two ways, and takes the first ones of both orders:

- By Kafka's timestamps, up to `BATCH_BYTES`. These normally follow the events' times.
- By the fraction of its partition's backlog that precedes a message, up to `EVEN_BYTES`. This keeps
  all partitions moving if the timestamps mislead, as after loading one partition after another. The
  fraction also decides between equal timestamps.

Each partition also gives at least one message beyond these limits. Suppose that a batch reaches
time 100, and that a slow partition has events at 0 and 500. Only the event at 500 shows that this
partition has passed 100.

Fetching more messages can push others out of the batch, but can never bring one back. Once one of a
partition's messages has been pushed out, none of its later ones can fit. The partition is then
*full*, and the read stops fetching it. The next read fetches the dropped messages again.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

from grid.data.streams.batch import BATCH_BYTES, Batch

EVEN_BYTES: Final = BATCH_BYTES // 4
"""The part of a batch that is spread over the partitions in proportion to their backlogs."""
RUN_BYTES: Final = 4 << 10
"""The size at which a `_Run` ends. Sorting runs is much faster than sorting single messages."""
MESSAGE_BYTES: Final = 8
"""The size that a message counts for besides its value, so that empty messages fill a batch too."""

Offsets: TypeAlias = dict[int, int]
"""An offset for each partition."""


@dataclass(slots=True)
class _Run:
    """Consecutive messages of one partition, which go into a batch together or not at all."""

    partition: int
    timestamp: int
    """The timestamp of the first message, or that of the previous run if it is later."""
    fraction: float
    """The fraction of the partition's backlog that precedes the first message."""
    next_offset: int
    size: int = 0
    values: list[bytes] = field(default_factory=list)


class Backlog:
    """The messages that one read has fetched so far.

    `offsets` has the offset at which the read starts in each partition. `end_of` returns the offset
    at which a partition ends, and is called only for partitions that have given a message.
    """

    def __init__(self, offsets: Offsets, end_of: Callable[[int], int]) -> None:
        self.size = 0
        """The number of bytes that the batch would have after the latest `trim`."""
        self.silent = set(offsets)
        """The partitions that have given neither a message nor their end."""
        self._offsets = offsets
        self._end_of = end_of
        self._runs: dict[int, list[_Run]] = {partition: [] for partition in offsets}
        self._spans: dict[int, tuple[int, int]] = {}
        """The first offset and the length of each partition's backlog."""
        self._ends: Offsets = {}
        """The end offsets of the partitions whose messages are all here."""
        self._full: set[int] = set()

    def add(self, message: Any) -> None:
        """Add the next message of a partition, unless the partition is full."""
        partition = message.partition()
        offset = message.offset()
        value = message.value()
        if partition in self._full:
            return
        runs = self._runs[partition]
        if not runs:
            self.silent.discard(partition)
            self._spans[partition] = offset, max(1, self._end_of(partition) - offset)
        # The nth run has at most n messages. `trim` keeps one extra run of each partition, and a
        # long one would take a partition with few messages far ahead of the others in time.
        if not runs or runs[-1].size >= RUN_BYTES or len(runs[-1].values) >= len(runs):
            first, length = self._spans[partition]
            timestamp = message.timestamp()[1]
            fraction = (offset - first) / length
            if runs:
                # Sort keys must not decrease, or sorting would reorder the partition's runs.
                timestamp = max(timestamp, runs[-1].timestamp)
                fraction = max(fraction, runs[-1].fraction)
            runs.append(_Run(partition, timestamp, fraction, offset))
        self._ends.pop(partition, None)
        run = runs[-1]
        run.next_offset = offset + 1
        run.size += MESSAGE_BYTES
        if value is not None:
            run.values.append(value)
            run.size += len(value)

    def reach_end(self, partition: int, offset: int) -> None:
        """Note that `partition` has no further messages, and that it ends at `offset`.

        The next read starts at this offset, and not after the last message. The markers of
        transactions lie between the two. Once retention had deleted those, it would seem as if
        messages were lost. An empty partition needs the offset so that a loss can be noticed.
        """
        self.silent.discard(partition)
        if partition not in self._full:
            self._ends[partition] = offset

    def trim(self) -> list[int]:
        """Drop the messages that don't fit into the batch. Return the newly full partitions."""
        runs = [run for partition_runs in self._runs.values() for run in partition_runs]
        counts_by_time = self._fitting(
            sorted(runs, key=lambda run: (run.timestamp, run.fraction)), BATCH_BYTES
        )
        counts_by_fraction = self._fitting(sorted(runs, key=lambda run: run.fraction), EVEN_BYTES)
        newly_full = []
        for partition, partition_runs in self._runs.items():
            # The extra run shows how far the partition has advanced (see the top of the file).
            keep_count = max(counts_by_time[partition], counts_by_fraction[partition]) + 1
            if len(partition_runs) > keep_count:
                del partition_runs[keep_count:]
                self._ends.pop(partition, None)
                if partition not in self._full:
                    newly_full.append(partition)
        self._full.update(newly_full)
        self.size = sum(
            run.size for partition_runs in self._runs.values() for run in partition_runs
        )
        return newly_full

    def is_complete(self) -> bool:
        """Return whether every partition is full or has reached its end."""
        return len(self._full) + len(self._ends) == len(self._runs)

    def batch(self) -> Batch:
        """Return the messages as a batch, whose position maps partitions to offsets."""
        records: dict[Hashable, list[bytes]] = {}
        offsets = dict(self._offsets)
        for partition, runs in self._runs.items():
            if values := [value for run in runs for value in run.values]:
                records[partition] = values
            if runs:
                offsets[partition] = runs[-1].next_offset
        behind: list[Hashable] = [each for each in offsets if each not in self._ends]
        return Batch(records, behind, offsets | self._ends)

    def _fitting(self, runs: list[_Run], room: int) -> dict[int, int]:
        """Return how many runs each partition has among the first `room` bytes of `runs`."""
        counts = dict.fromkeys(self._runs, 0)
        for run in runs:
            if room <= 0:
                break
            room -= run.size
            counts[run.partition] += 1
        return counts
