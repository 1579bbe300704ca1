"""Compresses chunks of blobs on connections that are slower than the compressor.

The sender decides whether to compress, based on how long its writes to the connection take. The
receiver cannot decide, because it would mistake a busy sender for a slow network, and compression
would make that sender busier still.

No flag marks a compressed chunk. The receiver knows the length that it requested, so a shorter
answer must be compressed. It never decompresses more than the requested length.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from grid.transport.noise import Buffer

SLOW_BYTES_PER_S: Final = 15e6
"""Data is compressed on connections that are slower than this speed.

Fast Ethernet and most Wi-Fi are below the threshold. Even an old CPU core compresses at four times
this speed, so compression does not become the bottleneck.
"""
SAMPLE_BYTES: Final = 8 << 10
"""Before a chunk is compressed, a sample of this size is compressed as a test. Thanks to this test,
incompressible data wastes only 0.2 ms per MB.
"""
RATIO_MAX: Final = 0.9
"""A chunk is compressed only if its sample shrinks to at most this fraction of its size."""
LEVEL: Final = 1


def compress(data: Buffer) -> Buffer:
    """Return `data` compressed, or unchanged if compression would save little."""
    sample = memoryview(data)[max(0, len(data) - SAMPLE_BYTES) // 2 :][:SAMPLE_BYTES]
    if len(zlib.compress(sample, LEVEL)) > RATIO_MAX * len(sample):
        return data
    packed = zlib.compress(data, LEVEL)
    return packed if len(packed) < len(data) else data


def decompress(data: bytes, length: int) -> bytes:
    """Return at most `length` bytes of decompressed data, or b"" if `data` is invalid."""
    try:
        return zlib.decompressobj().decompress(data, length)
    except zlib.error:
        return b""
