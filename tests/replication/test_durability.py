"""Tests that journals and data that is set aside are synced, and in a safe order."""

import pytest

from grid.replication import aside
from grid.replication.journal.journal import LOG_NAME, MARK_NAME, NEW_NAME, Journal, destroy
from grid.replication.raft.messages import HardState
from grid.storage.blobs.disk import RealDisk
from tests.replication.journal.world import INFO, ME, persist
from tests.storage.syncs import record_syncs


@pytest.fixture
def synced(monkeypatch, tmp_path):
    return record_syncs(monkeypatch, tmp_path)


async def test_journal_is_synced_when_it_is_created_written_and_destroyed(tmp_path, synced):
    place, disk = tmp_path / "job", RealDisk()
    journal = await Journal.create(place, INFO, disk)
    assert synced == [
        (f"job/{NEW_NAME}", (place / LOG_NAME).read_bytes()),
        ("job", sorted([LOG_NAME, MARK_NAME])),
        (".", ["job"]),
    ]
    await journal.write(persist(HardState(1, ME)))
    assert synced[-1] == (f"job/{LOG_NAME}", (place / LOG_NAME).read_bytes())
    await journal.close()
    await destroy(place, disk)
    assert synced[-1] == ("job", [])


def test_file_that_is_set_aside_has_a_durable_name_at_every_moment(tmp_path, synced):
    (tmp_path / "file").touch()
    aside.move(tmp_path, tmp_path / "file", "it is damaged")
    assert [(folder, "file" in names) for folder, names in synced[-3:]] == [
        (".", True),
        (aside.FOLDER, True),
        (".", False),
    ]
    assert aside.FOLDER in synced[-3][1]
