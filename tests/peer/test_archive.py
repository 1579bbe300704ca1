"""Tests a peer's archive of ended jobs.

The tests cover how long jobs are kept, which are evicted first, and what survives restarts and
damaged files.
"""

from __future__ import annotations

import json
import os
import shutil
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from grid.peer.archive import archive, folders, index, retention
from grid.peer.archive.retention import FRESH_S, Retention, delete_pinned
from grid.peer.job_registry import RECENT_JOBS
from grid.protocol import codec
from grid.protocol.job import FINISHED, BlobRef, Outcome, OutputFile, Step, job_id
from grid.storage.blobs.blob import StoreFull
from grid.storage.blobs.store import RESTART, BlobStore
from tests.doubles.material import LEADER, signed_spec, spec
from tests.doubles.registry import Registry

DAY_S = 86_400
MIB = 1 << 20
SIGNED = signed_spec()


def stored_job(jobs: Path, number: int, owner=LEADER.id, files=(), stdout=b"out"):
    """Write the folder of a job that ended in 1970, like a release that never expired jobs."""
    payload = codec.encode(
        replace(spec(b"%d" % number), owner=owner, name=f"job{number}.py", created_s=float(number))
    )
    job = job_id(payload)
    folder = jobs / job.hex()
    folder.mkdir(parents=True)
    (folder / "spec").write_bytes(codec.encode(replace(SIGNED, payload=payload)))
    (folder / "outcome").write_bytes(
        codec.encode(Outcome(FINISHED, 0, "", number + 1.0, files, len(stdout)))
    )
    (folder / "shown.json").write_text(json.dumps({"leader": LEADER.id.hex(), "epoch": 1}))
    (folder / "stdout").write_bytes(stdout)
    return job


class Machine:
    """A peer's data folder and clock, with the objects of the peer's current run."""

    def __init__(self, home: Path) -> None:
        self.home, self.now_s, self.count = home, 1e9, 0
        (home / "jobs").mkdir()
        self.start()

    def start(self, quota_bytes=1 << 30, free_bytes=1 << 39) -> None:
        self.store = BlobStore(self.home / "blobs", quota_bytes)
        unpin = partial(delete_pinned, self.store)
        self.jobs = Registry(self.home / "jobs", LEADER.id, self.store.pin, unpin)
        self.jobs.load()
        self.store.unpin(RESTART)
        self.archive = self.jobs.archived
        self.retention = Retention(
            self.archive, self.jobs.is_open, self.store, 1 << 40, free_bytes, self.jobs.awaited
        )

    async def ends(self, owner=LEADER.id, content=b""):
        """End a job. If `content` is given, the job has one output file with that content."""
        self.count += 1
        self.now_s += 1
        blob = await self.store.put(content, durable=True) if content else None
        files = (
            (OutputFile("file", BlobRef(bytes(blob), len(content)), size=len(content)),)
            if blob
            else ()
        )
        job = stored_job(self.home / "jobs", self.count, owner, files)
        folder = str(self.folder(job))
        self.jobs.archive(job, folders.read_spec(folder)[1], *folders.read_end(folder, LEADER.id))
        return job

    def after(self, seconds: float) -> list:
        """Let time pass, and return the jobs that are kept then."""
        self.now_s += seconds
        self.retention.sweep()
        return sorted(self.archive, key=lambda job: self.archive.entries[job].submitted_s)

    def folder(self, job) -> Path:
        return self.home / "jobs" / job.hex()


@pytest.fixture
async def machine(tmp_path, monkeypatch):
    machine = Machine(tmp_path)
    monkeypatch.setattr(time, "time", lambda: machine.now_s)
    return machine


async def test_job_does_not_expire_while_another_waits_for_it(machine):
    job = await machine.ends()
    waiting = SimpleNamespace(
        life=SimpleNamespace(state="pending"),
        spec=SimpleNamespace(after=[Step(job, "", must_succeed=True, folder="")]),
    )
    machine.jobs._hosted[b"waiting"] = waiting
    assert machine.after(31 * DAY_S) == [job]
    waiting.life.state = "running"
    assert machine.after(1) == []


async def test_job_stays_for_thirty_days_and_is_then_called_removed(machine):
    job = await machine.ends(content=b"result")
    machine.archive.mark_fetched(job, is_recent=True)
    (blob,) = machine.archive.entries[job].blobs
    assert machine.jobs.describe(job).kept_until_s == machine.now_s + 30 * DAY_S
    assert machine.after(30 * DAY_S - 1) == [job]
    machine.start()
    assert machine.after(1) == []
    assert not machine.store.has(blob)
    assert list((machine.home / "jobs").iterdir()) == []
    machine.start()
    row = machine.jobs.rows.known()[job]
    assert (row.state, row.ended_as, row.name, row.removed_s) == (
        "removed",
        FINISHED,
        "job1.py",
        machine.now_s,
    )


async def test_files_stay_until_a_day_after_their_download(machine):
    job = await machine.ends(content=b"result")
    await machine.ends()
    machine.start()
    assert machine.after(400 * DAY_S) == [job]
    shown = machine.jobs.describe(job)
    assert (shown.kept_until_fetched, shown.kept_until_s) == (True, machine.now_s + DAY_S)
    machine.archive.mark_fetched(job, is_recent=True)
    machine.start()
    assert machine.after(DAY_S - 1) == [job]
    shown = machine.jobs.describe(job)
    assert (shown.kept_until_fetched, shown.kept_until_s) == (False, machine.now_s + 1)
    machine.archive.mark_fetched(job, is_recent=True)
    assert machine.after(1) == []


async def test_thirty_days_that_the_owner_has_set_apply_to_unfetched_files(machine):
    machine.archive.keep_s = 30 * DAY_S
    job = await machine.ends(content=b"result")
    assert not machine.jobs.describe(job).kept_until_fetched
    assert machine.after(30 * DAY_S - 1) == [job]
    assert machine.after(1) == []


async def test_too_many_jobs_cost_no_unfetched_files(machine, monkeypatch):
    monkeypatch.setattr(retention, "KEPT_JOBS_MAX", 3)
    jobs = [await machine.ends(content=content) for content in (b"result", b"", b"")]
    assert machine.after(FRESH_S) == [jobs[0], jobs[2]]


async def test_time_of_an_earlier_releases_job_counts_from_when_it_is_first_seen(machine):
    job = stored_job(machine.home / "jobs", 1)
    before = {path.name: path.read_bytes() for path in machine.folder(job).iterdir()}
    machine.start()
    assert machine.after(29 * DAY_S) == [job]
    assert {name: (machine.folder(job) / name).read_bytes() for name in before} == before
    (machine.home / "jobs.index").unlink()
    machine.start()
    assert machine.after(DAY_S) == []


async def test_store_evicts_no_file_of_a_kept_job_after_a_restart(machine):
    job = await machine.ends(content=os.urandom(MIB))
    machine.start(quota_bytes=3 * MIB // 2)
    with pytest.raises(StoreFull):
        await machine.store.put(os.urandom(MIB), durable=True)
    assert await machine.store.intact(machine.archive[job].outcome.files[0].blob.id)


async def test_spread_output_exceeds_the_share_and_the_quota_until_it_is_fetched(machine):
    large = await machine.ends(content=os.urandom(2 * MIB))
    held = [(blob, 2 * MIB) for blob in machine.archive.entries[large].blobs]
    (machine.folder(large) / folders.HELD).write_bytes(codec.encode(held))
    machine.start(quota_bytes=MIB)
    machine.retention.share_bytes = MIB
    later = await machine.ends(content=b"small")
    assert machine.after(DAY_S) == [large, later]
    machine.archive.mark_fetched(large)
    assert machine.after(1) == [later]
    assert machine.store.quota_bytes == MIB


async def test_owner_who_uses_most_loses_fetched_results_first_then_the_oldest(machine):
    modest = await machine.ends(b"modest", os.urandom(MIB))
    machine.archive.mark_fetched(modest)
    old, middle, fetched, new = [await machine.ends(b"greedy", os.urandom(MIB)) for _ in range(4)]
    machine.archive.mark_fetched(fetched)
    machine.start()
    machine.retention.share_bytes = 9 * MIB // 2
    assert machine.after(FRESH_S) == [modest, old, middle, new]
    machine.retention.share_bytes = 7 * MIB // 2
    assert machine.after(0) == [modest, middle, new]
    assert "disk space" in machine.archive.tombstone(old).why


async def test_results_for_reuse_count_and_go_before_any_output_does(machine):
    jobs, blobs = [await machine.ends(content=os.urandom(MIB)) for _ in range(2)], []
    for job in jobs:
        blobs.append(await machine.store.put(os.urandom(MIB), durable=True))
        (machine.folder(job) / folders.REUSABLE).write_bytes(b"")
        (machine.folder(job) / folders.REUSABLE_BLOBS).write_bytes(codec.encode([(blobs[-1], MIB)]))
    machine.start()
    assert all(map(machine.store.pinned, blobs))
    machine.retention.share_bytes = 7 * MIB // 2
    assert machine.after(FRESH_S) == machine.after(0) == jobs
    assert [machine.store.has(blob) for blob in blobs] == [False, True]
    assert [machine.archive.entries[job].is_reusable for job in jobs] == [False, True]
    machine.retention.share_bytes = 3 * MIB // 2
    assert machine.after(0) == jobs[1:]
    assert not machine.store.has(blobs[1])


async def test_results_for_reuse_that_exceed_the_share_leave_even_the_newest_job(machine):
    job = await machine.ends(content=b"output")
    blob = await machine.store.put(os.urandom(2 * MIB), durable=True)
    (machine.folder(job) / folders.REUSABLE).write_bytes(b"")
    (machine.folder(job) / folders.REUSABLE_BLOBS).write_bytes(codec.encode([(blob, 2 * MIB)]))
    machine.start()
    machine.retention.share_bytes = MIB
    assert machine.after(0) == [job]
    assert not machine.store.has(blob)


async def test_disk_that_something_else_has_filled_costs_no_small_results(machine):
    jobs = [await machine.ends(content=os.urandom(1_000)) for _ in range(5)]
    machine.start(free_bytes=0)
    assert machine.after(DAY_S) == jobs


async def test_fresh_results_wait_and_cost_no_other_owner_anything(machine):
    modest = await machine.ends(b"modest", os.urandom(MIB // 2))
    machine.after(DAY_S)
    first, latest = [await machine.ends(b"greedy", os.urandom(MIB)) for _ in range(2)]
    machine.retention.share_bytes = MIB
    assert machine.after(1) == [modest, first, latest]
    assert machine.after(FRESH_S) == [modest, latest]
    machine.archive.mark_fetched(latest)
    assert machine.after(0) == [modest]


async def test_file_that_several_jobs_left_counts_once_and_stays_for_the_last(machine):
    content = os.urandom(MIB)
    jobs = [await machine.ends(content=content) for _ in range(3)]
    (blob,) = machine.archive.entries[jobs[0]].blobs
    machine.retention.share_bytes = 2 * MIB
    assert machine.after(DAY_S) == jobs
    machine.archive.remove(jobs[:2], "")
    assert machine.store.has(blob)
    machine.archive.remove(jobs[2:], "")
    assert not machine.store.has(blob)


@pytest.mark.slow
async def test_start_reads_no_folder_that_the_index_knows_and_old_jobs_are_found(
    machine, monkeypatch
):
    jobs = [stored_job(machine.home / "jobs", number) for number in range(RECENT_JOBS + 50)]
    machine.start()
    read, real = [], folders.read_end
    monkeypatch.setattr(
        folders, "read_end", lambda *arguments: read.append(arguments) or real(*arguments)
    )
    machine.start()
    assert list(machine.jobs.rows.known()) == jobs[::-1][:RECENT_JOBS]
    assert list(machine.archive.rows(jobs)) == jobs
    assert (
        machine.archive.matching("job0.py", 8)
        == machine.archive.matching(jobs[0].hex()[:9].upper(), 8)
        == [jobs[0]]
    )
    assert read == []
    assert all(machine.archive[job].output.stdout.read(0, 9) == b"out" for job in jobs)
    assert len(machine.archive._loaded) == archive.LOADED_MAX


@pytest.mark.slow
@pytest.mark.parametrize("restart", [True, False])
@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[:-9],
        lambda data: b"\xff" * 99,
        lambda data: data.replace(b"job2", b"job7"),
    ],
)
async def test_damaged_index_loses_nothing(machine, damage, restart):
    for _ in range(3):
        await machine.ends()
    rows, path = machine.jobs.rows.known(), machine.home / "jobs.index"
    path.write_bytes(damage(path.read_bytes()))
    machine.now_s += DAY_S
    if restart:
        machine.start()
    assert machine.jobs.rows.known() == rows


async def test_index_that_cannot_be_written_loses_nothing(machine):
    (machine.home / "jobs.index").mkdir()
    job = await machine.ends()
    machine.start()
    assert machine.jobs.rows.known()[job].state == FINISHED


async def test_folders_that_came_went_or_changed_while_the_peer_was_off(machine):
    gone, changed, restored = [await machine.ends() for _ in range(3)]
    shutil.copytree(machine.folder(restored), machine.home / "backup")
    machine.archive.remove([restored], "")
    (machine.home / "backup").rename(machine.folder(restored))
    # Simulate a peer that was killed while it was removing the job.
    machine.folder(gone).rename(f"{machine.folder(gone)}{archive.DELETING_SUFFIX}")
    (machine.folder(changed) / "outcome").write_bytes(codec.encode(Outcome("failed", 1)))
    came = stored_job(machine.home / "jobs", 9)
    machine.start()
    states = {job: row.state for job, row in machine.jobs.rows.known().items()}
    assert states == {changed: "failed", restored: FINISHED, came: FINISHED}
    assert len(list((machine.home / "jobs").iterdir())) == 3


@pytest.mark.slow
@pytest.mark.parametrize("restart", [True, False])
@pytest.mark.parametrize("name", ["spec", "outcome"])
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"\xff")])
async def test_unreadable_folder_is_set_aside_however_old(machine, damage, name, restart):
    job = await machine.ends()
    machine.start()
    damage(machine.folder(job) / name)
    if restart:
        machine.start()
    assert machine.after(31 * DAY_S) == []
    machine.start()
    assert (machine.home / "aside" / job.hex() / "stdout").read_bytes() == b"out"
    assert not machine.archive.was_removed(job)


def test_forgetting_all_jobs_at_once_leaves_a_tombstone_for_each():
    assert archive.TOMBSTONES_MAX >= retention.KEPT_JOBS_MAX


async def test_tombstones_and_their_files_are_bounded(machine, monkeypatch):
    monkeypatch.setattr(archive, "TOMBSTONES_MAX", 3)
    monkeypatch.setattr(index, "OUTDATED_LINES_MIN", 2)
    jobs = []
    for _ in range(10):
        jobs.append(await machine.ends())
        machine.archive.remove(jobs[-1:], "")
    machine.start()
    assert list(machine.jobs.rows.known()) == jobs[:-4:-1]
    assert all(
        len((machine.home / name).read_bytes().splitlines()) <= 6
        for name in ("jobs.index", "jobs.removed")
    )
