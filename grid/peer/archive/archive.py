"""The archive: the ended jobs that this peer keeps, and a record of those that it has removed.

Each ended job has a folder on the peer's disk, and the folders are the source of truth. Reading
thousands of folders would slow down the peer's start, so the file `jobs.index` caches a summary of
each one. A starting peer compares each folder's fingerprint (`folders.stamp`) with the index, and
reads only the folders that are new or have changed. A lost or damaged index is therefore rebuilt
from the folders. For the same reason, the index needs no migration when its format changes. A whole
job is loaded into memory only when it is looked up.

A removed job leaves a tombstone in the file `jobs.removed`, so that the peer can tell a user when
and why the job was removed. The tombstone is written before the folder is deleted. A crash or a
restored backup can leave both a tombstone and a folder. In that case the job is kept and the
tombstone is dropped.

A tombstone may include a *notice*, which is either the owner's signed order to forget the job, or
the leader's signed announcement of its end. Notices are passed to the machines that were off at the
time (see `grid.peer.kept.removals`).
"""

from __future__ import annotations

import contextlib
import heapq
import logging
import os
import shutil
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from dht.core.identity import PeerId, short_id
from grid.ipc.answers.jobs import Description, JobRow
from grid.peer.archive import folders
from grid.peer.archive.folders import ArchivedJob
from grid.peer.archive.index import Entry, Index, name_hash
from grid.protocol import answers, codec
from grid.protocol.errors import in_one_line
from grid.protocol.job import JobId, JobSpec, Outcome, SignedSpec
from grid.protocol.messages import Announcement, Notice
from grid.replication import aside
from grid.scheduler.summary import describe, summary

KEEP_S: Final = 30 * 86_400.0
"""The time for which an ended job is kept, unless `grid join --keep` sets another.

Nobody has chosen this default, so it doesn't apply while the grid has the only copy of a job's
files. A time that the machine's owner has set applies to all jobs, even if it is the same.
"""
AFTER_DOWNLOAD_S: Final = 86_400.0
"""A job that has outlived `KEEP_S` stays for this long after its download. It would otherwise
vanish while the user still reads its logs, or downloads it into a better folder.
"""
JUST_ENDED_S: Final = 60.0
"""If a job is archived within this many seconds after it ended, its retention period is counted
from the job's end time. All peers that keep the job then report the same expiry time.
"""
LOADED_MAX: Final = 200
"""The number of ended jobs that stay in memory. The text that a job's tasks printed exists only in
memory, so it is lost when the job is unloaded.
"""
TOMBSTONES_MAX: Final = 100_000
"""The number of tombstones that are kept. Each takes about 400 bytes of memory and 2 kB of disk.

One `grid forget` can remove all kept jobs, so this is no less than `retention.KEPT_JOBS_MAX`.
"""
NOTICE_BYTES_MAX: Final = 8_192
"""A larger notice is not kept. Only a job that has moved between dozens of machines has one."""
BATCH_JOBS: Final = 250
"""The number of jobs that are read or written at once, so that a long list is never in memory as a
whole. The peer sends the `grid jobs` command one row for each job. A batch of these rows fits into
one message, even if every row has the largest possible size.
"""
DELETING_SUFFIX: Final = ".removed"
"""A folder is renamed with this suffix before it is deleted, which makes the removal atomic."""
REMOVED: Final = "removed"
"""The state that `grid jobs` shows for a removed job. A request about such a job fails with the
same word as its error code.
"""
log = logging.getLogger(__name__)

IndexRecord = tuple[Entry, object]
"""A job's entry in an index, and its details. Entries stay in memory. Details stay on disk, and are
`{"row": its row of grid jobs}` for a kept job, or a `Tombstone` for a removed one.
"""


class Tombstone(msgspec.Struct):
    """The details that are kept of a removed job."""

    row: JobRow | None = None
    why: str = ""
    """The reason for the removal."""
    holders: list[str] = []
    """The ids of the peers that may still have the job."""
    notice: str = ""
    """The encoded `Notice`, in hex, for machines that were away (see `grid.peer.kept.removals`)."""


def inputs_of(spec: JobSpec) -> tuple[bytes, ...]:
    """Return the blob ids of a job's code and, if it has one, of its list of input files."""
    return tuple(ref.id for ref in (spec.code, spec.inputs) if ref is not None)


def pins_of(job: bytes) -> str:
    """Return the owner name under which an ended job's files are pinned.

    The peer's file store never evicts a pinned file.
    """
    return f"outcome:{job.hex()}"


class Archive(Mapping[JobId, ArchivedJob]):
    """A mapping from job ids to ended jobs. A lookup may read the disk, but `in` never does."""

    def __init__(
        self,
        folder: Path,
        me: PeerId,
        pin: Callable[[str, Any], None],
        unpin: Callable[[str], None],
        keep_s: float | None = None,
    ) -> None:
        """Create the archive of the job folders below `folder`. Call `load` before using it.

        `pin(owner, blob)` protects a blob from eviction by the blob store, and `unpin(owner)`
        releases all blobs of that owner. `keep_s` is the value of `--keep`, if that was given.
        """
        self.keep_s = keep_s
        self._folder = folder
        self._me = me
        self._pin = pin
        self._unpin = unpin
        self._index = Index(folder.with_name(f"{folder.name}.index"))
        self._tombstones = Index(folder.with_name(f"{folder.name}.removed"))
        # This is an LRU cache, with the least recently used job first.
        self._loaded: OrderedDict[JobId, ArchivedJob] = OrderedDict()

    @property
    def entries(self) -> Mapping[JobId, Entry]:
        """The index entries of all jobs that are kept."""
        return self._index.entries

    def __contains__(self, job: object) -> bool:
        return job in self.entries

    def __iter__(self) -> Iterator[JobId]:
        return iter(self.entries)

    def __len__(self) -> int:
        return len(self.entries)

    def __getitem__(self, job: JobId) -> ArchivedJob:
        ended = self._loaded.get(job)
        if ended is None:
            contents = self._read(self._path(job)) if job in self else None
            if contents is None:
                raise KeyError(job)
            _, spec, outcome, description = contents
            ended = ArchivedJob(job, spec, outcome, self._folder / job.hex(), description)
        self._cache(ended)
        return ended

    # ---- starting ----

    def load(self, recover: Callable[[Path], bool]) -> None:
        """Update the index from the folders, and pin the files of all ended jobs.

        `recover` is called with each folder that lacks the job's spec (its signed description) or
        its outcome. `recover` returns True if the folder holds an ended job afterwards.
        """
        self._index.load()
        self._tombstones.load()
        unmatched_entries = {job.hex(): entry for job, entry in self.entries.items()}
        changed_paths = []
        with os.scandir(self._folder) as listing:
            names = sorted(each.name for each in listing if each.is_dir())
        for name in names:
            path = f"{self._folder}/{name}"
            entry = unmatched_entries.get(name)
            # A folder is half deleted, unchanged, or in need of reading. Its `stamp` is 0 if it
            # lacks the spec or the outcome.
            if name.endswith(DELETING_SUFFIX):
                shutil.rmtree(path, ignore_errors=True)
            elif (stamp := folders.stamp(path)) and _is_current(entry, stamp):
                del unmatched_entries[name]
            elif stamp or recover(Path(path)):
                changed_paths.append(path)
        # The entries that are left belong to folders that have changed or disappeared.
        for entry in unmatched_entries.values():
            self._index.drop(JobId(entry.job))
        for first in range(0, len(changed_paths), BATCH_JOBS):
            reads = map(self._read, changed_paths[first : first + BATCH_JOBS])
            self._index.put(self._record(*read) for read in reads if read is not None)
        for job in self.entries:
            self._tombstones.drop(job)
            self._pin_files(job)
        self._tidy()

    def _read(self, path: str) -> tuple[JobId, JobSpec, Outcome, Description] | None:
        """Return the ended job in a folder, or None if it can't be read. Damage is reported."""
        try:
            return *folders.read_spec(path), *folders.read_end(path, self._me)
        except (codec.CodecError, FileNotFoundError, IsADirectoryError, PermissionError) as error:
            with contextlib.suppress(ValueError):
                self._index.drop(JobId(bytes.fromhex(os.path.basename(path))))
            if os.path.exists(path):
                damaged(Path(path), error)
        # Other errors, such as a lack of file descriptors, may be temporary, so the folder is not
        # treated as damaged.
        except OSError as error:
            log.warning(
                "the folder of job %s can't be read now: %s. "
                "If this persists, fix that cause and restart the peer: grid set --restart",
                os.path.basename(path)[:8],
                error,
            )
        return None

    # ---- adding and updating ----

    def add(self, ended: ArchivedJob) -> None:
        """Add a job or replace its outcome. The job's folder must already be written."""
        self._cache(ended)
        self._tombstones.drop(ended.job)
        self.refresh(ended.job)

    def refresh(self, job: JobId) -> None:
        """Update the index after a job's folder has changed, if the job is archived."""
        if (ended := self.get(job)) is not None:
            # `shown` is the leader's final `Description` of the job.
            self._index.put([self._record(job, ended.spec, ended.outcome, ended.shown)])
            self._pin_files(job)
            self._index.compact()

    def mark_fetched(self, job: JobId, *, is_recent: bool = False) -> None:
        """Record that a job's owner has downloaded its results, even if it isn't archived yet.

        If the download `is_recent`, a job that has waited for it stays for `AFTER_DOWNLOAD_S`.
        """
        folder = self._folder / job.hex()
        entry = self.entries.get(job)
        with contextlib.suppress(OSError):
            if is_recent and entry is not None and self.spares(entry.awaits_download):
                since_s = self.kept_until_s(job) - KEEP_S
                (folder / folders.KEPT).write_bytes(codec.encode(since_s))
            (folder / folders.FETCHED).touch(exist_ok=False)
            self.refresh(job)

    def spares(self, awaits_download: bool) -> bool:
        """Return True if a job can't expire yet, because its files wait to be downloaded."""
        return awaits_download and self.keep_s is None

    @property
    def _period_s(self) -> float:
        return KEEP_S if self.keep_s is None else self.keep_s

    def is_expired(self, age_s: float, awaits_download: bool) -> bool:
        """Return True if this machine keeps no job whose retention period began `age_s` ago."""
        return age_s >= self._period_s and not self.spares(awaits_download)

    def kept_until_s(self, job: JobId, ended_s: float = 0.0) -> float:
        """Return the earliest Unix time at which a job may expire.

        `ended_s` is the job's end time. It is used only if the job has not been archived yet.
        """
        until_s = self._since_s(job, ended_s) + self._period_s
        if job in self and self.spares(self.entries[job].awaits_download):
            return max(until_s, time.time() + AFTER_DOWNLOAD_S)
        return until_s

    def is_fetched(self, job: JobId) -> bool:
        """Return True if a job's owner has downloaded its results, even if it isn't archived."""
        return os.access(f"{self._path(job)}/{folders.FETCHED}", os.F_OK)

    def _since_s(self, job: JobId, ended_s: float) -> float:
        """Return the Unix time from which a job's retention period counts.

        For a job that has no entry yet, that is now, or its end if that is recent (`JUST_ENDED_S`).
        """
        if (entry := self.entries.get(job)) is not None:
            return entry.since_s
        now_s = time.time()
        return ended_s if abs(now_s - ended_s) < JUST_ENDED_S else now_s

    def _record(
        self, job: JobId, spec: JobSpec, outcome: Outcome, description: Description
    ) -> IndexRecord:
        """Build a job's index entry and its row of `grid jobs`. This reads the job's folder."""
        path = self._path(job)
        # `kept_since` returns the time that the folder has recorded, or else records the given one.
        since_s = folders.kept_since(path, self._since_s(job, outcome.ended_s))
        row = summary(describe(job, spec, outcome.state, outcome, description))
        # `blobs` maps ids to sizes, and its order matters. The first `output_blobs` hold output
        # files: those that the outcome names, and this machine's part of those that are spread over
        # the grid (`held_sizes`). The rest are kept only for `--reuse` (`reusable_sizes`). Each of
        # those two is None if the folder has no such list.
        blobs = {file.blob.id: max(0, file.blob.size) for file in outcome.files}
        reusable_sizes = folders.reusable_blobs(path)
        held_sizes = folders.sizes_in(f"{path}/{folders.HELD}")
        blobs |= held_sizes or {}
        output_blobs = len(blobs)
        blobs |= reusable_sizes or {}
        entry = Entry(
            job,
            spec.owner,
            name_hash(row.name),
            spec.created_s,
            since_s,
            stamp=folders.stamp(path),
            folder_bytes=folders.disk_bytes(path),
            blob_bytes=min(sum(blobs.values()), 1 << 62),
            fetched=self.is_fetched(job),
            blobs=tuple(blobs),
            is_reusable=reusable_sizes is not None,
            is_spread=held_sizes is not None,
            output_blobs=output_blobs,
            # True if the folder has the script's whole output, and proves that we keep the job.
            has_record=folders.has_record(path, spec, outcome, self._me),
            inputs=inputs_of(spec),
        )
        # The row contains values from other peers, so it is stored only if it is well formed.
        return entry, {"row": answers.valid_row(row)}

    def _pin_files(self, job: JobId) -> None:
        for blob in self.entries[job].blobs:
            self._pin(pins_of(job), blob)

    def _cache(self, ended: ArchivedJob) -> None:
        """Mark a job as most recently used.

        If too many jobs are loaded, unload the least recently used ones.
        """
        self._loaded[ended.job] = ended
        self._loaded.move_to_end(ended.job)
        if len(self._loaded) > LOADED_MAX:
            # `output.filling` is set while a job's missing output is fetched from other peers.
            # Such a job stays loaded. Otherwise it could be loaded a second time, and two objects
            # would write to its files.
            idle = (
                job
                for job, each in self._loaded.items()
                if each.output.filling is None and each is not ended
            )
            for job in list(islice(idle, len(self._loaded) - LOADED_MAX)):
                del self._loaded[job]

    def _path(self, job: JobId) -> str:
        return f"{self._folder}/{job.hex()}"

    # ---- removing ----

    def remove(self, jobs: Iterable[JobId], why: str, order: Notice | None = None) -> None:
        """Delete jobs with their output and files, and leave a tombstone for each.

        `why` is the reason that users are shown, and `order` is the owner's order to forget the
        job, if there is one. A job is kept if its folder can't be read or renamed. None of the jobs
        may have a Raft replica running here. If a failing disk has left a replica's journal in the
        folder, that is deleted too.
        """
        now_s = time.time()
        records = list[IndexRecord]()
        for job in jobs:
            if (ended := self.get(job)) is not None:
                entry = self.entries[job]
                details = _tombstone(ended.describe(), why, order or self.notice_of_end(job))
                removed = Entry(job, entry.owner, entry.name_hash, entry.submitted_s, now_s)
                # A holder that was off during the download may have yet to learn of it.
                removed.fetched = entry.fetched
                records.append((removed, details))
        self._tombstones.put(records, durable=True)
        for entry, _ in records:
            self.delete(JobId(entry.job))
        self._tidy()

    def end_of(self, job: JobId) -> Announcement | None:
        """Return the signed announcement of a kept job's end, if its folder has that."""
        with contextlib.suppress(OSError, codec.CodecError):
            return folders.decode_end(folders.read(f"{self._path(job)}/{folders.END}"))
        return None

    def notice_of_end(self, job: JobId) -> Notice | None:
        """Return the result of `end_of` as a notice."""
        if (end := self.end_of(job)) is None:
            return None
        # Blank the spec, which may be large and private. The peers that need the notice have it.
        return Notice(job, end=replace(end, spec=SignedSpec(b"", b"", ())))

    def bury_running(
        self, spec: JobSpec, description: Description, why: str, order: Notice | None
    ) -> None:
        """Leave a tombstone for a job that was removed before this peer had archived it."""
        job = bytes.fromhex(description.id)
        entry = Entry(job, spec.owner, name_hash(description.name), spec.created_s, time.time())
        self._tombstones.put([(entry, _tombstone(description, why, order))], durable=True)

    def bury(self, job: JobId, tombstone: Tombstone) -> None:
        """Replace the details of a job's tombstone."""
        self._tombstones.put([(self._tombstones.entries[job], tombstone)], durable=True)

    def drop_reusable(self, job: JobId, trim: Callable[[str, frozenset[bytes]], object]) -> None:
        """Release what a job keeps for `--reuse`. Its output and its files stay.

        `trim(owner, needed)` deletes the blobs of `owner` that are not in `needed`.
        """
        with contextlib.suppress(OSError):
            os.unlink(f"{self._path(job)}/{folders.REUSABLE}")
        self.refresh(job)
        if job in self:
            # Clear the flag even if the file could not be deleted. The next search for disk space
            # then evicts the whole job, instead of trying this again.
            self.entries[job].is_reusable = False
            trim(pins_of(job), frozenset(self.entries[job].blobs))

    def delete(self, job: JobId) -> None:
        """Delete a job with its output and files, without leaving a tombstone."""
        path = self._path(job)
        try:
            with contextlib.suppress(FileNotFoundError):
                os.rename(path, path + DELETING_SUFFIX)
        except OSError as error:
            log.warning(
                "the folder of job %s can't be removed: %s. The job's files stay on this disk. "
                "Check the disk, and the permissions of the peer's home",
                short_id(job),
                error,
            )
            self._tombstones.drop(job)
            return
        shutil.rmtree(path + DELETING_SUFFIX, ignore_errors=True)
        self._index.drop(job)
        if (ended := self._loaded.pop(job, None)) is not None:
            ended.output.filling = None
        self._unpin(pins_of(job))

    def _tidy(self) -> None:
        """Drop the oldest tombstones if there are too many, and compact both index files."""
        tombstones = self._tombstones.entries
        for job in list(islice(tombstones, max(0, len(tombstones) - TOMBSTONES_MAX))):
            self._tombstones.drop(job)
        self._tombstones.compact()
        self._index.compact()

    def was_removed(self, job: JobId) -> bool:
        """Return whether this peer remembers that it has removed the job."""
        return job in self._tombstones.entries

    def tombstone(self, job: JobId) -> Tombstone:
        """Return the details of a removed job. They are empty if there is no tombstone for it."""
        return msgspec.convert(self._tombstones.details([job]).get(job, {}), Tombstone)

    def notices(self, jobs: Iterable[bytes]) -> Iterator[Notice]:
        """Yield the notices of those of `jobs` that were removed and have one."""
        for details in self._tombstones.details(map(JobId, jobs)).values():
            with contextlib.suppress(ValueError, codec.CodecError):
                yield codec.decode(bytes.fromhex(details.get("notice", "")), Notice)

    def entry_of(self, job: JobId) -> Entry | None:
        """Return the entry of a job that is kept or was removed, or None for any other."""
        return self.entries.get(job) or self._tombstones.entries.get(job)

    # ---- listing ----

    def listed(self) -> Iterator[Entry]:
        """Yield the entries of all kept and all removed jobs."""
        yield from self.entries.values()
        yield from self._tombstones.entries.values()

    def count_listed(self, others: Iterable[str] = ()) -> int:
        """Return how many distinct jobs are kept, removed, or in `others` (ids in hex)."""
        ids = (JobId(bytes.fromhex(job)) for job in others)
        return (
            len(self)
            + len(self._tombstones.entries)
            + sum(self.entry_of(job) is None for job in ids)
        )

    def newest(self, count: int) -> list[JobId]:
        """Return the kept or removed jobs that were submitted last, the newest first."""
        return [
            JobId(entry.job)
            for entry in heapq.nlargest(count, self.listed(), key=lambda entry: entry.submitted_s)
        ]

    def matching(self, text: str, count: int) -> list[JobId]:
        """Return the jobs that `text` may refer to, either by name or by a prefix of the id.

        The result has up to `count` matches by name, preferring the newest jobs, and up to `count`
        matches by id. Names are compared by their hashes, so the caller must check the real names.
        """
        text_hash = name_hash(text)
        prefix = text.lower()
        by_name = (entry for entry in self.listed() if entry.name_hash == text_hash)
        by_id = (entry for entry in self.listed() if entry.job.hex().startswith(prefix))
        matches = (
            *heapq.nlargest(count, by_name, key=lambda entry: entry.submitted_s),
            *islice(by_id, count),
        )
        return [JobId(entry.job) for entry in matches]

    def rows(self, jobs: Iterable[JobId]) -> dict[JobId, JobRow]:
        """Return the row of `grid jobs` for each of `jobs` that is kept or has a tombstone."""
        jobs = list(jobs)
        details = self._tombstones.details(jobs) | self._index.details(jobs)
        # If lines of the index were damaged after it was loaded, rebuild them from the folders.
        if lost := [job for job in jobs if job in self and job not in details]:
            for job in lost:
                self.refresh(job)
            details |= self._index.details(lost)
        rows = {
            job: row
            for job in jobs
            if job in details and (row := answers.valid_row(details[job]["row"]))
        }
        for job, row in rows.items():
            if job in self:
                row.kept_until_s = self.kept_until_s(job)
        return rows


def _is_current(entry: Entry | None, stamp: int) -> bool:
    """Return True if the entry matches its folder's fingerprint, and needs no rebuilding."""
    # An entry of an earlier release lacks `output_blobs`, which then defaults to -1.
    return entry is not None and entry.stamp == stamp and entry.output_blobs >= 0


def _tombstone(description: Description, why: str, notice: Notice | None) -> Tombstone:
    row = replace(
        summary(description),
        state=REMOVED,
        ended_as=description.state,
        removed_s=time.time(),
        files=0,
    )
    encoded = codec.encode(notice) if notice is not None else b""
    notice_hex = encoded.hex() if len(encoded) <= NOTICE_BYTES_MAX else ""
    return Tombstone(answers.valid_row(row), why, description.replicas, notice_hex)


def damaged(folder: Path, error: Exception) -> None:
    """Log that a job's folder can't be read, and have `grid.replication.aside` preserve it."""
    log.warning(
        "the folder of job %s is damaged: %s. It is kept but not used. See: grid doctor",
        folder.name[:8],
        in_one_line(error),
    )
    aside.failed(folder)
