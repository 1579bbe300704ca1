"""Tests how the store takes a file that must stay where it is."""

from __future__ import annotations

from pathlib import Path

import pytest

from grid.storage.blobs.blob import StoreFull, blob_id
from grid.storage.blobs.store import BlobStore

DATA = bytes(range(256)) * 4096


async def test_file_stays_and_is_not_read_a_second_time(tmp_path: Path) -> None:
    store, path, blob = BlobStore(tmp_path / "store", 1 << 30), tmp_path / "file", blob_id(DATA)
    path.write_bytes(DATA)
    await store.copy_in(path, blob, "first")
    assert path.read_bytes() == DATA == await store.read(blob, 0, len(DATA))
    path.unlink()
    await store.copy_in(path, blob, "second")
    assert store.pinned_by("second") == [blob]


async def test_changed_or_oversized_file_is_refused(tmp_path: Path) -> None:
    store, path = BlobStore(tmp_path / "store", 2 * len(DATA)), tmp_path / "file"
    path.write_bytes(DATA)
    with pytest.raises(ValueError, match="its hash is"):
        await store.copy_in(path, blob_id(b"other"), "job")
    assert not store.has(blob_id(b"other"))
    path.write_bytes(3 * DATA)
    with pytest.raises(StoreFull):
        await store.copy_in(path, blob_id(3 * DATA), "job")
