"""The batch of records that one read of a stream returns. The source may be files, Kafka or TCP."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final, NamedTuple

BATCH_BYTES: Final = 4 << 20
"""The approximate maximum size of a batch, which is also the limit on the length of a line.

The stream's state is saved (checkpointed) after each batch. At this size, saving takes little time
compared with processing the batch.
"""
WAIT_S: Final = 2.0
"""The time for which a read waits for new records. The read then returns, so that it doesn't keep
other tasks from running.
"""


class Batch(NamedTuple):
    """The records that one read found.

    Records are in order within each partition of the source. A partition is, for example, one file
    of a folder or one partition of a Kafka topic.
    """

    records: dict[Hashable, list[bytes]]
    """The new records of each partition."""
    behind: list[Hashable]
    """The partitions that may have further records which this read didn't reach."""
    position: Any = None
    """The position at which the next read starts. Each source defines its own format."""


def lines_of(data: bytes) -> list[bytes]:
    """Return the non-empty lines of `data`, without their line endings."""
    return [line for line in data.replace(b"\r\n", b"\n").split(b"\n") if line]
