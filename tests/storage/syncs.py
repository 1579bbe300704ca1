"""Records the system calls that decide what survives a power cut, in their order."""

from __future__ import annotations

import fcntl
import os
from pathlib import Path

import pytest


def record_syncs(monkeypatch: pytest.MonkeyPatch, root: Path) -> list[tuple]:
    """Return a list that gets one item for each later fsync of `root` or of anything below it.

    An item is the relative path and what became durable: a file's bytes, or a folder's sorted
    names. A sync that comes before its write or rename therefore shows the old content.
    """
    synced = []

    def fsync(descriptor: int) -> None:
        for path in (root, *root.rglob("*")):
            if os.path.samestat(path.stat(), os.fstat(descriptor)):
                if path.is_dir():
                    content = sorted(each.name for each in path.iterdir())
                else:
                    content = path.read_bytes()
                synced.append((str(path.relative_to(root)), content))

    monkeypatch.delattr(fcntl, "F_FULLFSYNC", raising=False)
    monkeypatch.setattr(os, "fsync", fsync)
    return synced
