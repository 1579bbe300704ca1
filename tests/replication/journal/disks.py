"""The disk that loses power is the simulated world's."""

from __future__ import annotations

from simulations.doubles.disk import (
    JOURNAL_POINTS,
    SECTOR_BYTES,
    Inode,
    MemoryDisk,
    overlay,
    sectors,
)

__all__ = ["JOURNAL_POINTS", "SECTOR_BYTES", "Inode", "MemoryDisk", "overlay", "sectors"]
