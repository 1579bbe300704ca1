"""Fixtures for an in-memory disk and a journal on that disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.replication.journal.disks import MemoryDisk
from tests.replication.journal.world import World


@pytest.fixture
def disk() -> MemoryDisk:
    return MemoryDisk()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "journal"


@pytest.fixture
def world(folder: Path, disk: MemoryDisk) -> World:
    return World(folder, disk)
