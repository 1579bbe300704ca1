"""The record of a resumable program keeps a usable snapshot, and no more than it needs."""

from grid.ipc import progress
from grid.ipc.progress import Progress, Snapshot


def snapshot(worked_s, generation, is_quiet=True):
    return Snapshot([], {bytes([generation]): 1}, 1, 1, generation, is_quiet, "desk", 0.0, worked_s)


def record_of(*snapshots):
    record = Progress()
    for each in snapshots:
        record.add(each)
    return progress.decode(progress.encode(record))


def test_growing_log_does_not_displace_the_previous_save():
    record = record_of(
        snapshot(1, 1), snapshot(2, 2), snapshot(3, 2), *(snapshot(n, 3) for n in (4, 5, 6))
    )
    assert [each.worked_s for each in record.snapshots()] == [6, 3]
    assert record.blobs() == {b"\2": 1, b"\3": 1}


def test_snapshots_during_saves_do_not_displace_the_last_quiet_one():
    record = record_of(snapshot(1, 1), *(snapshot(n, n, is_quiet=False) for n in (2, 3, 4)))
    assert [each.worked_s for each in record.snapshots()] == [4, 1]


def test_fallbacks_of_the_latest_and_the_first_interruption_are_tried_once_each():
    record = record_of()
    for attempt in range(1, 5):
        record.add(snapshot(10 * attempt, 2 * attempt))
        record.add(snapshot(10 * attempt + 1, 2 * attempt + 1, is_quiet=False))
        record.resume_from(record.newest)
    tried = []
    while record.fallbacks:
        record.fall_back()
        record.resume_from(record.newest)
        tried.append(record.newest.worked_s)
    assert tried == [40, 10]


def test_attempt_from_an_older_snapshot_drops_the_later_ones():
    record = record_of(snapshot(1, 1), snapshot(2, 2))
    record.safe = record.newest
    record.resume_from(record.spare)
    assert [each.worked_s for each in record.snapshots()] == [1]
    record.resume_from(None)
    assert not record.blobs()
