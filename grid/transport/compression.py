"""Compresses chunks of blobs for links that are slower than compressing is.

The sender decides, by how long its writes to the connection take. A reader can't: it would take a
busy sender for a slow link, and compressing would keep it so. The reader knows how long the chunk
is, so an answer that is shorter is compressed, and none unpacks to more than was asked for.
"""

from __future__ import annotations

import zlib
from typing import Final

from grid.transport.noise import Buffer

SLOW_BYTES_PER_S: Final = 15e6
"""Above Fast Ethernet and most Wi-Fi, and a quarter of what an old core compresses."""
SAMPLE_BYTES: Final = 8 << 10
"""Tried first: photos, archives and noise then cost a fifth of a millisecond for each megabyte."""
RATIO_MAX: Final = 0.9
"""A sample that shrinks less isn't worth the processor's time."""
LEVEL: Final = 1


def compress(data: Buffer) -> Buffer:
    """Return the bytes compressed, or as they are if that would hardly make them shorter."""
    sample = memoryview(data)[max(0, len(data) - SAMPLE_BYTES) // 2 :][:SAMPLE_BYTES]
    if len(zlib.compress(sample, LEVEL)) > RATIO_MAX * len(sample):
        return data
    packed = zlib.compress(data, LEVEL)
    return packed if len(packed) < len(data) else data


def decompress(data: bytes, length: int) -> bytes:
    """Return at most `length` bytes of what was compressed; none if it is nonsense."""
    try:
        return zlib.decompressobj().decompress(data, length)
    except zlib.error:
        return b""
