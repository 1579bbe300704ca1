"""Tests which failures of scripts and tasks are blamed on this machine's disk."""

from __future__ import annotations

import errno
import shutil
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from grid.storage import disk_health
from grid.storage.blobs.blob import StoreFull
from grid.storage.blobs.store import BlobStore
from grid.storage.disk_health import blame_disk

NO_SPACE = "OSError: [Errno 28] No space left on device"
ROOMY = SimpleNamespace(refusals=[])


@pytest.mark.parametrize(
    ("failure", "free", "is_blamed"),
    [
        (NO_SPACE, 100 << 20, True),
        (NO_SPACE, 100 << 30, False),
        ("RuntimeError: unexpected pos 704 vs 598", 0, True),
        ("ZeroDivisionError: division by zero", 20 << 20, False),
        ("ValueError: no room in the hotel", 100 << 30, False),
    ],
)
def test_the_disk_must_confirm_a_lack_of_space(tmp_path, monkeypatch, failure, free, is_blamed):
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: SimpleNamespace(free=free))
    assert (blame_disk(tmp_path, ROOMY, failure) is not None) == is_blamed


def test_an_io_error_is_blamed_only_on_a_disk_that_still_fails(tmp_path, monkeypatch):
    failure = "OSError: [Errno 5] Input/output error"
    assert blame_disk(tmp_path, ROOMY, failure) is None
    assert not list(tmp_path.iterdir())
    monkeypatch.setattr(disk_health, "write_file", Mock(side_effect=OSError(errno.EIO, "broken")))
    message = str(blame_disk(tmp_path, ROOMY, failure))
    assert message == "the disk can't be written: broken; check it with grid doctor"


async def test_only_the_store_that_has_refused_a_blob_is_blamed(tmp_path):
    full, other = BlobStore(tmp_path / "full", 1 << 16), BlobStore(tmp_path / "other", 1 << 16)
    with pytest.raises(StoreFull) as caught:
        await full.put(bytes(1 << 17))
    failure = f"GridError: {caught.value}"
    assert "too little space" in str(blame_disk(tmp_path, full, failure))
    assert blame_disk(tmp_path, other, failure) is None
    assert blame_disk(tmp_path, full, "ZeroDivisionError: division by zero") is None
