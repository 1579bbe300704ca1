"""Re-exports the simulator's in-memory disk, with which the journal's tests simulate power cuts."""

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
