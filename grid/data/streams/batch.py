"""What each source of a stream returns."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, Final, NamedTuple

BATCH_BYTES: Final = 4 << 20
"""Read at once, and the longest line: enough that the checkpoint after it costs little."""
WAIT_S: Final = 2.0
"""A read waits so long for something new. Then other tasks get its slot."""


class Batch(NamedTuple):
    """Records that are new. A partition is a part of a source that has an order of its own."""

    records: dict[Hashable, list[bytes]]
    """By partition."""
    behind: list[Hashable]
    """The partitions that have more already."""
    position: Any = None
    """Where the next read begins."""


def lines_of(data: bytes) -> list[bytes]:
    """Return the lines that are not empty, without their ends."""
    return [line for line in data.replace(b"\r\n", b"\n").split(b"\n") if line]
