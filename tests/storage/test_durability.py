"""Tests that a file is synced before it gets its name, and its folder afterwards."""

import pytest
from blake3 import blake3

from grid.storage.blobs.disk import RealDisk, copy_file, replace_file, take_file
from grid.storage.blobs.export import PARTIAL, Export
from grid.storage.disk import sync_folder, write_file
from tests.storage.syncs import record_syncs


@pytest.fixture
def synced(monkeypatch, tmp_path):
    return record_syncs(monkeypatch, tmp_path)


@pytest.fixture
def source(tmp_path):
    (tmp_path / "source").write_bytes(b"data")
    return tmp_path / "source"


def test_small_file_is_synced_under_a_temporary_name(tmp_path, synced):
    write_file(tmp_path / "key", b"data")
    sync_folder(tmp_path)
    (name, content), folder = synced
    assert name != "key"
    assert (content, folder) == (b"data", (".", ["key"]))


def test_replaced_file_is_synced_before_the_rename_and_its_folder_after(tmp_path, source, synced):
    replace_file(RealDisk(), source, b"new")
    assert synced == [("source.new", b"new"), (".", ["source"])]


@pytest.mark.parametrize("move", [False, True])
def test_file_taken_into_the_store_is_synced(tmp_path, source, synced, move):
    take_file(RealDisk(), source, tmp_path / "temp", 4, None, move=move, sync=True)
    assert synced == [("temp", b"data")]


def test_file_copied_into_the_store_is_synced(tmp_path, source, synced):
    copy_file(RealDisk(), source, tmp_path / "temp", 4)
    assert synced == [("temp", b"data")]


async def test_exported_file_is_synced_before_it_gets_its_name(tmp_path, source, synced):
    export = Export(RealDisk(), tmp_path / "result", blake3(b"data").digest(), 4)
    await export.copy(source)
    export.close()
    assert synced == [(f"result{PARTIAL}", b"data")]
    assert (tmp_path / "result").read_bytes() == b"data"
