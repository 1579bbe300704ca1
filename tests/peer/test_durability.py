"""Tests that what a peer records in its home is synced, and in a safe order."""

from unittest.mock import ANY, Mock

import pytest

from grid.peer import notification
from grid.peer.home import Home
from grid.peer.jobs.hosted_jobs import HostedJobs
from grid.peer.migration import durable
from grid.storage.blobs.disk import RealDisk
from grid.storage.job_output import JobOutput
from tests.storage.syncs import record_syncs


@pytest.fixture
def synced(monkeypatch, tmp_path):
    return record_syncs(monkeypatch, tmp_path)


@pytest.fixture
def held(tmp_path):
    """Return a hosted job whose output has not been synced."""
    output = JobOutput(tmp_path)
    output.stdout.write_at(0, b"out")
    output.stderr.write_at(0, b"err")
    return Mock(output=output, life=Mock(outcome=None), history=b"")


def test_format_of_the_home_survives_a_power_cut(tmp_path, synced):
    home = Home(tmp_path)
    home.write_format(2)
    assert synced == [(ANY, b"2\n"), (".", [home.format.name])]


def test_notification_survives_a_power_cut(tmp_path, synced):
    notification.store(tmp_path / "job", notification.Notification("job", "waiting"))
    assert synced[-2:] == [(ANY, (tmp_path / "job").read_bytes()), (".", ["job"])]


def test_migration_syncs_the_new_place_of_a_file_before_the_old_one(tmp_path, synced):
    (tmp_path / "file").touch()
    durable.move(RealDisk(), tmp_path / "file", tmp_path / "new")
    assert synced == [(".", ["file", "new"]), ("new", ["file"]), (".", ["new"])]


def test_file_that_a_migration_removed_does_not_come_back(tmp_path, synced):
    (tmp_path / "file").touch()
    durable.remove(RealDisk(), tmp_path / "file")
    assert synced == [(".", [])]


def test_output_is_synced_before_a_snapshot_replaces_its_events(held, synced):
    hosted = Mock(jobs=Mock(hosted_job={b"job": held}.get))
    HostedJobs.compacting(hosted, Mock(job=b"job"))
    assert synced == [("stdout", b"out"), ("stderr", b"err")]


def test_output_is_synced_before_the_outcome_is_saved(held, synced):
    hosted, outcome = Mock(), Mock(stdout_bytes=3, stderr_bytes=3, files=())
    hosted.jobs.folders.save_outcome = lambda job, saved: synced.append(saved)
    HostedJobs._ended(hosted, held, Mock(), outcome, b"")
    assert synced == [("stdout", b"out"), ("stderr", b"err"), outcome]
